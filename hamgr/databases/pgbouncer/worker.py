"""The entry point of a pooler's worker process, which decides when the pooler is paused."""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct

from hamgr.adapters.process.worker_server import Handler
from hamgr.databases.pgbouncer.configuration import PoolerFiles
from hamgr.databases.pgbouncer.messages import (
    Pause,
    PingPooler,
    PoolerReply,
    PoolerRequest,
    Resume,
    StartPooler,
)
from hamgr.databases.pgbouncer.server import PoolerServer
from hamgr.model.types import SECOND, Epoch
from hamgr.ports import DetailValue, ServiceDetails

log = logging.getLogger(__name__)

REPORT_INTERVAL_S = 1.0
LOGIN_INTERVAL_S = 5.0
WAIT_MAX_S = 5
"""A client that waits for a server connection for longer makes the cluster degraded."""
_UNCHECKED = "no login through the pooler has been tested yet"


class PgbouncerHandler(Handler):
    """Pauses a pooler on request and while the database is down, and reports its state."""

    request_type = PoolerRequest
    _server: PoolerServer

    def __init__(self, push: Callable[[Struct], None]) -> None:
        super().__init__(push)
        self._reporter: asyncio.Task[None] | None = None
        self._pause_lock = asyncio.Lock()
        self._files_lock = asyncio.Lock()
        self._epoch: Epoch | None = None
        self._paused_at = 0.0
        self._deadline: asyncio.TimerHandle | None = None
        """Exists while the pooler is paused."""
        self._login_problem = _UNCHECKED
        self._login_due = 0.0
        self._session_due = 0.0

    async def handle(self, request: PoolerRequest) -> PoolerReply:
        """Follow the database, and perform the action. Raises OSError."""
        if self._reporter is None:
            self._server = PoolerServer(PoolerFiles(request.setup))
            self._server.resume()  # The previous worker may have left a pause.
            self._reporter = asyncio.create_task(self._keep_reporting())
        elif request.setup != self._server.configuration.setup:
            self._server.configuration = PoolerFiles(request.setup)
            self._login_due = 0.0
        async with self._pause_lock:
            await self._follow(request.epoch)
            if isinstance(request.action, Pause):
                await self._pause(is_planned=True)
            elif isinstance(request.action, Resume | StartPooler):
                self._resume()
        if isinstance(request.action, StartPooler):
            async with self._pause_lock, self._files_lock:
                self._login_problem = _UNCHECKED
                self._login_due = 0.0
                self.push(ServiceDetails(warning=_UNCHECKED))
                await self._server.start()
        elif isinstance(request.action, PingPooler):
            await self._ping()
        elif isinstance(request.action, Pause) and (
            count := await self._server.wait_drained(request.action.within_s)
        ):
            return PoolerReply(
                f"{count} of its transactions have not ended; end them, or raise drain_timeout"
            )
        return PoolerReply()

    async def _ping(self) -> None:
        """Ask until the pooler answers or the request's deadline has passed. Raises OSError.

        Only the monitor's timeout may declare a pooler hung (rule 12.13). The shorter limit of one
        command also passes on an overloaded node, where a restart would fail all requests.
        """
        while True:
            with suppress(TimeoutError):
                await self._server.command("SHOW VERSION")
                if time.monotonic() >= self._session_due:
                    await self._server.check_new_session()
                    self._session_due = time.monotonic() + LOGIN_INTERVAL_S
                return

    async def _follow(self, epoch: Epoch | None) -> None:
        if epoch is None or epoch == self._epoch:
            return
        before, self._epoch = self._epoch, epoch
        server = self._server
        if not server.processes:
            return
        try:
            if before and not epoch and self._deadline is None:
                await self._pause(is_planned=False)
            async with self._files_lock:
                await server.follow()
            if epoch:
                await server.close_former()
            if before and epoch and self._deadline is None:
                await server.command("RECONNECT")  # No pause has closed the connections.
        except OSError as error:
            log.warning("the pooler cannot follow the failover, so queries may fail: %r", error)
        if epoch and before is not None:
            self._resume()

    async def _pause(self, *, is_planned: bool) -> None:
        limit_s = self._server.configuration.settings.pause_timeout / SECOND
        try:
            await self._server.pause(limit_s, awaits_logins=is_planned)
        except BaseException:
            self._resume()  # An earlier pause may have lost the unit that ends it.
            raise
        if self._deadline is not None:
            self._deadline.cancel()
        self._paused_at = time.monotonic()
        self._deadline = asyncio.get_running_loop().call_later(limit_s, self._resume)

    def _resume(self) -> None:
        if self._deadline is not None:
            self._server.resume()
            self._deadline.cancel()
            self._deadline = None
            log.info("the pooler was paused for %.3f s", time.monotonic() - self._paused_at)

    async def _keep_reporting(self) -> None:
        while True:
            try:
                if self._server.processes:
                    self.push(await self._examine())
            except Exception as error:  # The last report must not remain in place.
                self.push(ServiceDetails(problem=f"cannot examine the pooler: {error}"))
            await asyncio.sleep(REPORT_INTERVAL_S)

    async def _examine(self) -> ServiceDetails:
        server = self._server
        setup = self._server.configuration.setup
        warning = ""
        has_host = setup.host != ""
        try:
            async with self._files_lock:
                if setup.host:
                    await server.follow()  # An earlier attempt may have failed.
                if has_host and self._deadline is None and not setup.in_maintenance:
                    await server.reconfigure()
        except OSError as error:
            warning = f"the former settings remain in use: {error}"
        if has_host and self._deadline is None and time.monotonic() >= self._login_due:
            await self._check_logins()
        pools = [
            row for row in await server.command("SHOW POOLS") if row["database"] != "pgbouncer"
        ]
        if any(int(row["maxwait"]) >= WAIT_MAX_S for row in pools):
            warning = warning or (
                f"clients have waited for the database for over {WAIT_MAX_S} s; if it is up, end "
                "long transactions or raise pool_size"
            )
        values: dict[str, DetailValue] = {
            "paused": self._deadline is not None,
            "clients": sum(int(row["cl_active"]) + int(row["cl_waiting"]) for row in pools),
            "waiting": sum(int(row["cl_waiting"]) for row in pools),
        }
        problem = self._login_problem
        return ServiceDetails(
            values=values,
            problem=problem,
            warning=warning,
            fails_requests=problem not in ("", _UNCHECKED),
        )

    async def _check_logins(self) -> None:
        began = time.monotonic()
        problem = ""
        files = self._server.configuration
        for role, password in files.setup.passwords.items():
            with suppress(OSError):  # A single failure can result from a move.
                await self._server.check_login(role, password)
                continue
            await asyncio.sleep(REPORT_INTERVAL_S)
            try:
                await self._server.check_login(role, password)
            except OSError as error:
                problem = (
                    f"the pooler cannot log in to database {files.settings.check_database} as role "
                    f"{role}: {error}; if the database works and is reachable, check the password, "
                    "pg_hba and check_database"
                )
                break
        if not problem or self._paused_at < began:
            self._login_problem = problem
        self._login_due = 0.0 if problem else began + LOGIN_INTERVAL_S
