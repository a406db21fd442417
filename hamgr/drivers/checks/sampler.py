"""Takes single samples of health checks, in child processes of the agent."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Mapping

from hamgr.adapters.process.client import CommandResult, CommandRunner
from hamgr.adapters.process.worker import Worker, WorkerError, WorkerTimeoutError
from hamgr.drivers.checks.settings import (
    Check,
    CheckSample,
    Probe,
    ProbeAnswer,
    ProbeBatch,
    QueriedDatabase,
    QueryProbe,
    ServerQuery,
)
from hamgr.model.types import SECOND, GroupName, NodeName

HANDLER = "hamgr.drivers.checks.probes:ProbeHandler"
GRACE_S = 2.0
"""How long after a sample's timeout the worker's answer is overdue."""
STARTUP_S = 15.0
"""How long the first samples wait for the worker, so that its startup is not a failure."""
HANG_TIMEOUT_S = 6.0


class CheckSampler:
    """Runs commands through a command runner, and all other checks in a worker process."""

    def __init__(self, node: NodeName, runner: CommandRunner | None = None) -> None:
        self._node = node
        self._runner = runner or CommandRunner()
        self._runner.share_modules(HANDLER.partition(":")[0])
        self._worker = Worker(self._runner, "health check", HANDLER, hang_timeout_s=HANG_TIMEOUT_S)
        self._startup_ends: float | None = None
        self.lacks_database: Callable[[GroupName, str], bool] = lambda group, service: False
        """Returns whether a database of a service, or with "" of a group, is unavailable."""
        self._unanswered: dict[tuple[GroupName, str, str], CheckSample] = {}
        """The checks whose last sample has timed out."""

    def prepare(self, checks: Iterable[Check]) -> None:
        """Start the worker now if these checks need it, so that a failover does not wait for it."""
        if self._startup_ends is None and any(not check.command for check in checks):
            self._startup_ends = time.monotonic() + STARTUP_S
            self._worker.start()

    async def sample(
        self, check: Check, environment: Mapping[str, str], group: GroupName = "", service: str = ""
    ) -> CheckSample:
        """Run a check once. `environment` applies to a command. Raises no exception.

        A check that has timed out is not repeated while the database of its `group` is unavailable.
        """
        key = (group, service, repr(check))
        timeout_s = check.limit_s
        # Each further request would occupy a process of the application until the database is back.
        if key in self._unanswered and self.lacks_database(group, service):
            return self._unanswered[key]
        self._unanswered.pop(key, None)
        sample = await self._sample(check, environment, timeout_s)
        if sample.error and (sample.latency_s or 0) >= timeout_s:
            self._unanswered[key] = sample
        return sample

    async def _sample(
        self, check: Check, environment: Mapping[str, str], timeout_s: float
    ) -> CheckSample:
        if check.command:
            return await self._run_command(check.command, environment, timeout_s)
        return await self._call(check, probe_of(check, self._node))

    async def query(self, check: Check, database: QueriedDatabase, node: NodeName) -> CheckSample:
        """Run a `query` once, on the primary on `node`. Raises no exception."""
        request = QueryProbe(
            driver=database.driver,
            host=database.hosts.get(node, node),
            port=database.port,
            binds_channel=database.binds_channel,
            query=check.query,
            database=check.database,
            user=check.user,
            password_file=check.password_file,
            ca_file=check.ca_file,
            max_age_s=check.max_age / SECOND,
            timeout_s=check.timeout / SECOND,
        )
        return await self._call(check, request)

    async def _call(self, check: Check, request: Probe | QueryProbe) -> CheckSample:
        self.prepare([check])
        with contextlib.suppress(WorkerTimeoutError):
            await self._worker.wait_ready((self._startup_ends or 0) - time.monotonic())
        try:
            return await self._worker.call(request, CheckSample, request.timeout_s + GRACE_S)
        except WorkerError as error:
            return CheckSample(f"the check could not be run: {error}")

    async def ask(self, request: ProbeBatch | ServerQuery) -> list[ProbeAnswer]:
        """Have the worker send the agent's own probes. Raises WorkerError."""
        return await self._worker.call(request, list[ProbeAnswer], STARTUP_S)

    async def close(self) -> None:
        """End the child processes."""
        await self._worker.close()
        await self._runner.close()

    async def _run_command(
        self, command: tuple[str, ...], environment: Mapping[str, str], timeout_s: float
    ) -> CheckSample:
        finished: asyncio.Future[CommandResult] = asyncio.get_running_loop().create_future()
        started = time.monotonic()
        number = self._runner.start(
            command, environment, timeout_s, finished.set_result, kill_children=True
        )
        try:
            result = await asyncio.shield(finished)
        finally:
            self._runner.cancel(number)
        elapsed_s = time.monotonic() - started
        if result.code is None and elapsed_s < timeout_s:
            return CheckSample(f"the check could not be run: {result.reason}")
        return CheckSample("" if result.ok else result.reason, elapsed_s)


def probe_of(check: Check, node: NodeName) -> Probe:
    """Return the worker's request for a check that is neither a command nor a query."""
    return Probe(
        kind=check.kind,
        target=getattr(check, check.kind),
        timeout_s=check.limit_s,
        interface=check.interface.on(node) or "",
        status=check.status,
        body=check.body,
        host=check.host,
        headers=check.headers,
        secret_file=check.secret_file,
        ca_file=check.ca_file,
        verify=check.verify,
    )
