"""The driver's worker process, which adds the writer's role and the arbitrator to the runtime."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.bootstrap.membership import WORKING, BootstrapReport, ServerPhase
from hamgr.databases.mariadb.arbitrator import Arbitrator
from hamgr.databases.mariadb.settings import MariadbSettings, arbitrator_node, parse
from hamgr.databases.runtime.messages import Configure, Status
from hamgr.databases.runtime.system import ServerError
from hamgr.databases.self_electing.server import SelfElectingServer
from hamgr.databases.self_electing.worker import POLL_S, SelfElectingHandler, SelfElectingRuntime
from hamgr.model.database.summary import ERROR, WARNING
from hamgr.model.types import SECOND, NodeName

if TYPE_CHECKING:
    from hamgr.databases.mariadb.backup.tasks import MariadbBackups
    from hamgr.databases.mariadb.server import MariadbServer

log = logging.getLogger(__name__)

_EVICTION_KEPT_S = 5.0
"""In this time, an evicted server tries to reconnect, is refused, and gives up."""


class MariadbHandler(SelfElectingHandler):
    """Serves the requests of one service."""

    preload = ("hamgr.databases.mariadb.backup.tasks",)

    def load(self, configure: Configure) -> tuple[MariadbSettings, type[SelfElectingServer]]:
        """Return the settings and the class of the server. Raises ImportError."""
        from hamgr.databases.mariadb.server import MariadbServer

        return parse(configure.settings), MariadbServer

    def open_runtime(self, configure: Configure) -> SelfElectingRuntime:
        """Return the runtime of the member or the witness."""
        return GaleraRuntime(configure, self)


class GaleraRuntime(SelfElectingRuntime):
    """Runs one member, or the arbitrator."""

    def __init__(self, configure: Configure, handler: SelfElectingHandler) -> None:
        super().__init__(configure, handler)
        self._member.joins_in_turn = True
        self._reporting: Mapping[NodeName, BootstrapReport] = {}
        """A copy of the peers' reports for other threads."""
        self._backups: MariadbBackups | None = None
        self._arbitrator = Arbitrator(lambda: self._config, self._member)
        self._spawn(self._arbitrator.supervise())

    def configure(self, configure: Configure) -> None:
        """Apply a configuration, and tell the server's guard about maintenance."""
        self._member.pinned_to = configure.policy.pinned_to
        super().configure(configure)
        if server := cast("MariadbServer | None", self._server):
            server.guard.set_paused(configure.paused)

    def _open_server(self) -> SelfElectingServer | None:
        if (server := cast("MariadbServer | None", super()._open_server())) is None:
            return None

        def stops_writer() -> bool:
            return server.is_stalled and server.state.holds_back

        def lists_evicted() -> bool:
            return server.state.lists_evicted

        def has_wrong_timeout() -> bool:
            return not self._member.report.action and server.suspicion.is_due(server.state)

        def has_lock_wait_expired() -> bool:
            return server.lock_wait.seconds * SECOND >= self._member.stall.commit_timeout

        def end_lock_wait() -> None:
            reason = "a schema change has waited for a table lock for commit_timeout"
            log.warning("%s: killing the server, because %s", self._config.name, reason)
            server.lock_wait.end()
            server.kill()

        server.role.is_reporting = lambda node: node in self._reporting
        self._spawn(self._correct(lambda: server.role.is_due(server.state), server.role.correct))
        self._spawn(self._correct(lists_evicted, server.role.forget_evictions, _EVICTION_KEPT_S))
        self._spawn(self._correct(stops_writer, server.role.unblock_applier))
        self._spawn(self._correct(has_lock_wait_expired, end_lock_wait))
        self._spawn(self._correct(has_wrong_timeout, lambda: server.suspicion.adjust(server.state)))
        self._spawn(self._correct(lambda: self._member.may_end_wait, server.end_wait_for_copy))
        from hamgr.databases.mariadb.backup.tasks import MariadbBackups  # It needs PyMySQL.

        self._backups = backups = MariadbBackups(server, self._member, self._acting)
        self._handle_task = backups.handle
        self._spawn(self._update_backups(backups))
        self._spawn(backups.keep_space_free())
        return server

    async def _update_backups(self, backups: "MariadbBackups") -> None:
        role: tuple[object, bool, bool] = None, False, False
        while True:
            await self._until(lambda: backups.role() != role or None)  # noqa: B023
            role = backups.role()
            await backups.update(*role[1:])

    def _on_report(
        self, report: BootstrapReport, before: BootstrapReport | None, key: bytes
    ) -> None:
        if server := cast("MariadbServer | None", self._server):
            server.suspicion.reported(report.node, is_working=report.server.phase in WORKING)
            server.role.reported(report.node, report.server)
        super()._on_report(report, before, key)

    async def _correct(
        self, is_due: Callable[[], bool], correct: Callable[[], None], delay_s: float = 0.0
    ) -> None:
        """Call a blocking function after each observation that needs it, except in maintenance."""
        member = self._member
        logged = ""

        def may_correct() -> bool:
            return not member.paused and member.report.server.phase is not ServerPhase.STOPPED

        while True:
            await self._until(lambda: (may_correct() and is_due()) or None)
            if delay_s:
                await asyncio.sleep(delay_s)
                if not (may_correct() and is_due()):
                    continue
            try:
                await run_blocking(correct)
                logged = ""
            except (ServerError, OSError) as error:
                if str(error) != logged:
                    log.warning("%s: cannot adjust the server: %s", self._config.name, error)
                logged = str(error)
            await asyncio.sleep(POLL_S)

    def _current_status(self, now: int) -> Status:
        status = super()._current_status(now)
        policy = self._config.policy
        self._reporting = peers = self._member.peers(now)
        server = cast("MariadbServer | None", self._server)
        summary = replace(
            status.summary,
            needs_peers=server is None or server.state.votes <= len(server.state.component),
            arbitrator=arbitrator_node(policy.members, policy.voters),
            has_arbitrator=any(
                r.server.has_arbitrator for r in (self._member.report, *peers.values())
            ),
        )
        return replace(status, summary=summary)

    def _details(self) -> dict[str, str]:
        details = super()._details()
        if server := cast("MariadbServer | None", self._server):
            details |= server.transfer_details()
        policy = self._config.policy
        own = self._member.report.server
        node = arbitrator_node(policy.members, policy.voters)
        if node == self._config.node:
            details[ERROR] = self._arbitrator.error
        elif node and own.phase is ServerPhase.PRIMARY and not own.has_arbitrator:
            cause = self._envelopes[node].details.get(ERROR) if node in self._envelopes else ""
            details[WARNING] = (
                f"the arbitrator on {node} is not in the cluster, so the failure of a member can "
                f"stop the database: {cause or 'check that node'}"
            )
        return (self._backups.details() if self._backups else {}) | details
