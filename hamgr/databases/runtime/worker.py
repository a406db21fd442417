"""The worker process of a replicated service: connects a `Member` to its server, disk and peers."""

import asyncio
import logging
import time
from pathlib import Path
from typing import Protocol

from msgspec.structs import replace

from hamgr.adapters.process.worker_server import abandonable, run_blocking
from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.databases.promotion import actions, scoring
from hamgr.databases.promotion.actions import Result
from hamgr.databases.promotion.election import is_superseded
from hamgr.databases.promotion.local import REPORT_INTERVAL, without_offsets
from hamgr.databases.promotion.member import SAVE_INTERVAL, Member
from hamgr.databases.promotion.model import (
    Action,
    Data,
    PromotionObservation,
    PromotionReport,
    Stop,
    Stored,
    describe,
)
from hamgr.databases.promotion.stages import Goal
from hamgr.databases.promotion.summarize import summarize
from hamgr.databases.runtime.backup_tasks import Backups, PromotionTasks
from hamgr.databases.runtime.disk_check import DiskCheck
from hamgr.databases.runtime.messages import Configure, Status
from hamgr.databases.runtime.runtime import BaseRuntime, RuntimeHandler, exit_worker
from hamgr.databases.runtime.server_thread import ServerThread
from hamgr.databases.runtime.store import PositionFile, StateFile
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.state import State
from hamgr.model.database.summary import BLOCKED, OPERATION
from hamgr.model.effects import RunService
from hamgr.model.types import HANDOVER_ACTIONS, SECOND, NodeName, ObservedState, ServiceAction

log = logging.getLogger(__name__)


# Bounds of the time between observations, which is a tenth of the time since the last change.
POLL_MIN_S = 0.004
POLL_MAX_S = REPORT_INTERVAL / SECOND

REPEAT_MIN_S = 0.03
"""The time after which a changed report is first repeated, in case it was lost."""

COPY_CHECK_S = 5.0
REOPEN_S = 30.0
"""The time after which a worker without its state file exits. Only root can open the file."""
_UNSAVED = (
    "%s: cannot save the log position, so a restore of older data may go unnoticed: %s; check the "
    "disk of the state directory"
)


class Server(Protocol):
    """A database server. Calls of `observe` and `perform` never overlap.

    The coroutines run in the `ServerThread`. The other methods run in the worker's event loop, and
    must not touch the data disk.
    """

    disk_check: DiskCheck

    def kill(self) -> bool:
        """Kill the server without waiting. Return whether it is certain never to run again."""

    def avoid(self, addresses: frozenset[str]) -> None:
        """Move replication away from these addresses of peers, because their ring has failed."""

    def configure(self, configure: Configure) -> None:
        """Use a new configuration."""

    def receive(self, report: PromotionReport, key: bytes) -> None:
        """Take note of a peer's report, and of the key with which the peer signs."""

    async def observe(self) -> PromotionObservation:
        """Return the current state within a few seconds, even if the server hangs."""

    async def perform(self, action: Action) -> None:
        """Perform an action. Raises ServerError or OSError. May be cancelled."""

    async def prepare_handover(self, target: NodeName, within_s: float, leaving: bool) -> None:
        """Make the primary's move to `target` quick. Raises ServerError if it would not be."""

    async def check_copy(self, source: NodeName) -> None:
        """Raise ServerError or OSError if a copy of `source` cannot replace the data."""

    def details(self) -> dict[str, str]:
        """Return further values for `hamgr status`."""

    def certificates(self) -> dict[str, str]:
        """Return the value for `ServiceDetails.certificates`."""


class ReplicatedHandler(RuntimeHandler[Server]):
    """Serves the requests of one replicated service."""

    backups: Backups | None = None
    """Set by `open_server` if the driver supports backups."""

    def open_runtime(self, configure: Configure) -> "PromotionRuntime":
        """Return the runtime of the replication protocol."""
        return PromotionRuntime(configure, self)


class PromotionRuntime(BaseRuntime[PromotionReport, Server]):
    """Runs one member. Every change goes through `_publish`, which first writes it to disk."""

    def __init__(self, configure: Configure, handler: ReplicatedHandler) -> None:
        self._file: StateFile | None = None
        stored = Stored(data=Data.VALID)
        disk_error = ""
        try:
            self._file = StateFile(Path(configure.state_file))
            stored = self._file.stored
        except BlockingIOError:
            raise
        except OSError as error:  # A stop must work without the state disk.
            disk_error = f"cannot use {configure.state_file}: {error}"
            asyncio.get_running_loop().call_later(REOPEN_S, exit_worker, disk_error)
        super().__init__(configure, PromotionReport, handler)
        self._member = Member(configure.node, configure.policy, stored)
        self._member.disk_error = disk_error or None
        self._last_published: object = None
        self._logged: tuple[object, ...] = (None, "", None)
        self._changed_at = time.monotonic()
        self._wake = asyncio.Event()
        """Set when the next observation is due."""
        self._is_report_due = False
        """The report is sent after the next observation, so that it has the latest offsets."""
        self._thread = ServerThread()
        self._last_flush = 0
        self._opener = handler
        self._spawn(self._keep_time())
        try:
            positions = PositionFile(Path(f"{configure.state_file}.position"))
        except OSError as error:
            log.warning(_UNSAVED, configure.name, error)
        else:
            self._member.local.recall(positions.reached)
            self._spawn(self._save_positions(positions))

    def configure(self, configure: Configure) -> None:
        """Apply a configuration, and open the server if that is possible."""
        member = self._member
        member.local.policy = configure.policy
        member.paused = configure.paused
        super().configure(configure)
        if self._server is not None:
            self._server.configure(configure)
        elif configure.node in configure.policy.members or member.stored.history:
            if (server := self._open_server()) is None:
                member.error = self._unavailable
            else:
                member.error = None
                if (backups := self._opener.backups) is not None:
                    tasks = PromotionTasks(backups, member, self._thread, self._note_command)
                    self._handle_task = tasks.handle
                self._spawn(self._control(server))
                self._spawn(self._check_disk(server.disk_check))

    async def act(self, run: RunService) -> Result:
        """Perform a service action."""
        if run.action in HANDOVER_ACTIONS:
            return await self._prepare_handover(run)
        member = self._member
        if self._server is None:
            # A server that hamgr has never started needs no stop.
            is_harmless = not member.stored.history
            if is_harmless and run.action not in (ServiceAction.START, ServiceAction.PROMOTE):
                return Result(run.action is not ServiceAction.MONITOR, ObservedState.STOPPED)
            return Result(ok=False, state=ObservedState.ABSENT, reason=self._unavailable)
        actions.begin(member, run, time.monotonic_ns())
        if run.action not in (ServiceAction.PROBE, ServiceAction.MONITOR):
            self._observe_soon()
        try:
            self._publish()
            while (result := actions.poll(member, run, time.monotonic_ns())) is None:
                await self._next_change()
            return result
        except asyncio.CancelledError:
            actions.abort(member, run)
            self._observe_soon()
            raise
        finally:
            self._publish()

    async def _prepare_handover(self, run: RunService) -> Result:
        # An operator must be able to move a primary that cannot commit.
        is_serving = self._member.is_primary and not self._member.flush.is_stalled
        if run.action is ServiceAction.PREPARE and self._server and is_serving:
            try:
                # The obstacle must reach the agent before the action times out.
                within_s = 0.9 * run.timeout / SECOND
                await self._thread.run(
                    self._server.prepare_handover(run.target, within_s, run.leaving)
                )
            except ServerError as error:
                return Result(ok=False, state=ObservedState.UNKNOWN, reason=str(error))
        return Result(ok=True, state=ObservedState.UNKNOWN)

    def _is_reachable(self, node: NodeName) -> bool:
        return any(peer.node == node for peer in self._member.local.peers(time.monotonic_ns()))

    async def _execute(self, operation: MemberOperation) -> str:
        member = self._member
        now = time.monotonic_ns()
        refusal = ""
        if self._server is None:
            return self._unavailable
        if member.paused:
            return "the group is in maintenance"
        match operation:
            case MemberOperation.ACCEPT_LOSS:
                refusal = member.accept_loss(now) or ""
            case MemberOperation.REINITIALIZE:
                refusal = await self._reinitialize(self._server)
            case MemberOperation.RESTART:
                refusal = member.restart() or ""
        if not refusal:
            log.info("%s: an operator requested %s", self._config.name, operation)
        self._observe_soon()
        self._publish()
        return refusal

    async def _reinitialize(self, server: Server) -> str:
        """Request a copy, unless it is certain to fail. Return the refusal, or ""."""
        primary = self._member.local.primary(time.monotonic_ns())
        if primary is not None and primary.serves_copies:
            try:
                async with asyncio.timeout(COPY_CHECK_S):
                    await abandonable(self._thread.run(server.check_copy(primary.node)))
            except TimeoutError:
                pass  # The copy repeats the check.
            except (ServerError, OSError) as error:
                return str(error)
        return self._member.reinitialize(time.monotonic_ns()) or ""

    def _note_command(self) -> None:
        self._observe_soon()
        self._publish()

    def _observe_soon(self) -> None:
        self._changed_at = time.monotonic()
        self._wake.set()

    def _pause_s(self, minimum_s: float) -> float:
        return min(max((time.monotonic() - self._changed_at) / 10, minimum_s), POLL_MAX_S)

    async def _control(self, server: Server) -> None:
        """Observe the server and perform the member's actions, one at a time."""
        while True:
            self._wake.clear()
            seen = await self._thread.run(server.observe())
            action = self._member.decide(seen, time.monotonic_ns())
            self._publish(periodic=self._is_report_due)
            if action is None:
                if (pause_s := self._pause_s(POLL_MIN_S)) < POLL_MAX_S:
                    timer = asyncio.get_running_loop().call_later(pause_s, self._wake.set)
                    await self._wake.wait()
                    timer.cancel()
                await self._wake.wait()  # At the latest, `_keep_time` sets it.
                continue
            began = time.monotonic()
            error = await self._perform(server, action)
            took = f"{self._config.name}: {describe(action)} took {time.monotonic() - began:.3f} s"
            if not error or error != self._member.error:
                log.info("%s", f"{took} and failed: {error}" if error else took)
            self._member.completed(error or None, time.monotonic_ns())
            self._observe_soon()
            self._publish()

    async def _perform(self, server: Server, action: Action) -> str:
        """Perform an action unless it becomes obsolete. Return its error, or ""."""
        if self._member.disk_error and not isinstance(action, Stop):
            return self._member.disk_error
        task = asyncio.create_task(self._thread.run(server.perform(action)))
        task.add_done_callback(lambda _: self._wake_waiters())
        while not task.done() and not self._member.is_obsolete(action, time.monotonic_ns()):
            await self._next_change()
        task.cancel()
        await asyncio.wait([task])
        try:
            task.result()
        except asyncio.CancelledError:
            return "interrupted"
        except (ServerError, OSError) as error:
            return str(error) or repr(error)
        return ""

    async def _check_disk(self, check: DiskCheck) -> None:
        """Run one disk check at a time. It also hangs if the server's thread is blocked."""
        member = self._member
        await check.repeat(member.flush, lambda: member.local.seen.running, self._thread.run)

    def _supervise(self, server: Server) -> None:
        """Do the work that must not wait for an observation or an action."""
        member = self._member
        if member.can_commit:
            self._last_flush = int(time.time())
        if member.supervise(time.monotonic_ns()) and server.kill():
            log.warning("%s: killed the server, because it did not stop", self._config.name)
            member.killed()
            self._publish()
        server.avoid(self._transport.unreachable_addresses())

    async def _keep_time(self) -> None:
        """Supervise, observe and report in one wake-up, which costs more than each of them."""
        while True:
            pause_s = self._pause_s(REPEAT_MIN_S)
            await asyncio.sleep(pause_s if pause_s < POLL_MAX_S else until_next_period(pause_s))
            if self._server is not None:
                self._supervise(self._server)
            if self._is_report_due or pause_s < POLL_MAX_S:  # No observation may hold up reports.
                self._publish(periodic=True)
            if pause_s == POLL_MAX_S:
                self._is_report_due = True
            self._wake.set()

    async def _save_positions(self, file: PositionFile) -> None:
        """Save positions in a thread, so that a slow or failing disk does not stop a primary."""
        local = self._member.local
        has_failed = False
        while True:
            try:
                if local.reached != file.reached:
                    await run_blocking(lambda: file.write(local.reached))
                has_failed = False
            except OSError as error:
                if not has_failed:
                    log.warning(_UNSAVED, self._config.name, error)
                has_failed = True
            await asyncio.sleep(until_next_period(SAVE_INTERVAL / SECOND))

    def _on_report(
        self, report: PromotionReport, before: PromotionReport | None, key: bytes
    ) -> None:
        self._member.receive(report, time.monotonic_ns())
        if self._server is not None and not is_superseded(report, self._member.stored.promised):
            self._server.receive(report, key)
        if before is None or without_offsets(before) != without_offsets(report):
            self._observe_soon()
        self._publish()

    def _publish(self, periodic: bool = False) -> None:
        """Store the member's state, and then let the peers, the agent and waiters know of it."""
        member = self._member
        now = time.monotonic_ns()
        try:
            if self._file is not None:
                self._file.write(member.stored)
                member.disk_error = None
        except OSError as error:
            member.disk_error = f"cannot write {self._config.state_file}: {error}"
        report = member.report(now)
        is_changed = without_offsets(report) != self._last_published
        if is_changed:
            self._last_published = without_offsets(report)
            self._changed_at = time.monotonic()
            self._log_changes(report)
        if is_changed or periodic:
            self._is_report_due = False
            self._send()
        score = scoring.score(member, now)
        status = Status(
            score=score.value,
            score_reason=score.reason or "",
            is_primary=member.is_primary,
            failure=member.failure or "",
            is_suspended=member.is_suspended,
            admits_clients=member.admits_clients,
            replica_connections=member.local.seen.replica_connections,
            progress=member.recovery.progress,
            has_role=member.goal is not Goal.UNKNOWN,
            is_settled=member.local.final,
            observed=actions.observed_state(member),
            serves_reads=actions.serves_reads(member, now),
            last_flush=self._last_flush,
            certificates=self._server.certificates() if self._server is not None else {},
            summary=self._status.summary
            if self._status
            else summarize(member.local.policy, {}, {}),
        )
        if is_changed or periodic:
            reports = {each.node: each for each in (*member.local.peers(now), report)}
            details = {node: envelope.details for node, envelope in self._envelopes.items()}
            details[report.node] = self._details()
            summary = summarize(member.local.policy, reports, details)
            status = replace(status, summary=summary.with_traffic(self._transport.traffic()))
        self._push_status(status)
        self._wake_waiters()

    def _details(self) -> dict[str, str]:
        details = self._server.details() if self._server is not None else {}
        if self._member.is_restarting or self._member.is_reinitializing:
            details[OPERATION] = "restart" if self._member.is_restarting else "reinit"
        member = self._member
        if member.is_primary and (member.flush.is_stalled or not member.is_ready_to_commit):
            details[BLOCKED] = "yes"
        return details | self._order_details

    def _send(self) -> None:
        if self._file is None or self._file.stored != self._member.stored:
            return  # A report must not promise what a restart would forget.
        self._send_report(self._member.report(time.monotonic_ns()), self._details())

    def _log_changes(self, report: PromotionReport) -> None:
        name = self._config.name
        members = report.sync_set.members if report.sync_set else ()
        state, problem, logged_members = self._logged
        self._logged = report.state, report.problem, members
        if report.state != state and report.state is not State.WITNESS:
            log.info("%s: the database is %s (timeline %d)", name, report.state, report.timeline)
        if report.problem and report.problem != problem:
            log.error("%s: %s", name, report.problem)
        if reason := self._member.suspension_failure:
            self._member.suspension_failure = None
            log.warning("%s: the primary stops instead of resuming: %s", name, reason)
        if members and members != logged_members:
            log.info("%s: the sync set is %s", name, ", ".join(members))
