"""The worker process of a self-electing database: connects a member to its server and peers."""

import asyncio
import contextlib
import logging
import pwd
import secrets
import shutil
import time
from abc import abstractmethod
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from hamgr.adapters.process.worker_server import abandonable, run_blocking
from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.databases.bootstrap.data_record import Comparison, DataRecord
from hamgr.databases.bootstrap.membership import (
    REPORT_TTL,
    WORKING,
    Action,
    BootstrapObservation,
    BootstrapReport,
    BootstrapStep,
    SelfElectingMember,
    ServerPhase,
    display_state,
    summarize,
)
from hamgr.databases.promotion.actions import Result
from hamgr.databases.promotion.member import SAVE_INTERVAL
from hamgr.databases.runtime.adoption import examine
from hamgr.databases.runtime.disk_check import DiskCheck
from hamgr.databases.runtime.inspection import NodeAssessment
from hamgr.databases.runtime.messages import Configure, Status
from hamgr.databases.runtime.runtime import BaseRuntime, RuntimeHandler, exit_if_failed
from hamgr.databases.runtime.store import SlotFile
from hamgr.databases.runtime.system import ServerError, change_user
from hamgr.databases.self_electing.evidence import Evidence
from hamgr.databases.self_electing.server import QUERY_S, SelfElectingServer
from hamgr.databases.self_electing.settings import ServerSettings, prerequisites
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.summary import BLOCKED, ERROR, OPERATION, WARNING
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, NodeName, ObservedState, ServiceAction

log = logging.getLogger(__name__)

POLL_S = 0.1
"""The time between observations. It adds to the time until the VIP follows an election."""
REPORT_S = 0.5
IDLE_AFTER_S = 5.0
"""The time without a change of any member after which a cheap test replaces most observations."""
MAINTAIN_S = 1.0
ADOPTION_CHECK_S = 15.0
SILENT_S = 1.5
"""An observation that fails after this time has timed out. A refusal comes at once."""
DISK_CHECK_FILE = ".hamgr-disk-check"
FREE_BYTES_MIN = 1 << 20
FREE_BYTES_TO_START = 32 << 20
"""The free space needed to start a server. A server frees its temporary files when it stops, so a
lower limit would restart it on a disk that is still full."""
HANDOVER_S = 4.0
"""How long the stop of a primary waits for the next holder to take the role over."""
PROMOTION_S = 5.0
"""How long a member may take to become writable after the database has switched over."""
RECORD_BYTES = 32768
"""The space for the record. A report has two transaction sets, so a larger one cannot be sent."""


class SelfElectingHandler(RuntimeHandler[SelfElectingServer]):
    """Runs as root until it opens the server, and as the database's user from then on."""

    @abstractmethod
    def load(self, configure: Configure) -> tuple[ServerSettings, type[SelfElectingServer]]:
        """Return the settings, and import the class of the server. Raises ImportError."""

    def open_runtime(self, configure: Configure) -> "SelfElectingRuntime":
        """Return the runtime of the member."""
        return SelfElectingRuntime(configure, self)

    def open_server(self, configure: Configure) -> SelfElectingServer:
        """Change to the database's user and return the server. Raises ServerError or OSError."""
        try:
            settings, server_type = self.load(configure)
        except ImportError as error:
            raise ServerError(f"{error}", "install hamgr with the extra of this driver") from None
        # Under hamgr.service, root cannot read files that are private to the database's user.
        with contextlib.suppress(KeyError):
            change_user(pwd.getpwnam(settings.user))
        for _, message, remedy in prerequisites(settings):
            raise ServerError(f"{message}", f"{remedy}")
        return server_type(configure, self.unit)


class SelfElectingRuntime(BaseRuntime[BootstrapReport, SelfElectingServer]):
    """Runs one member."""

    def __init__(self, configure: Configure, handler: SelfElectingHandler) -> None:
        file = None
        open_error = None
        try:
            file = SlotFile(Path(configure.state_file), DataRecord(), RECORD_BYTES)
        except BlockingIOError:
            raise
        except OSError as error:  # The other nodes also have the record.
            open_error = error
        super().__init__(configure, BootstrapReport, handler)
        members = configure.policy.members
        self._member = SelfElectingMember(
            configure.node, members, secrets.token_hex(8), time.monotonic_ns()
        )
        self._observing = asyncio.Lock()
        """Keeps an earlier observation from replacing a later one."""
        self._is_observed = False
        self._action: asyncio.Task[str] | None = None
        """The step in progress, unless it has been interrupted."""
        self._acting = asyncio.Lock()
        """Held by a step until its last blocking call has returned, even after an interruption."""
        self._measured: dict[str, str] = {}
        """The latest result of the server's `measure`, and the error of the background work."""
        self._evidence = Evidence()
        self._sent: BootstrapReport | None = None
        self._changed_at = time.monotonic()
        """When a member last changed in more than its transactions."""
        self._heard_at: dict[NodeName, float] = {}
        self._logged: tuple[object, str] = (None, "")
        self._save_error = self._adoption_error = ""
        self._spawn(self._report_periodically())
        if file is None:
            self._note_unsaved(f"{open_error}; repair the state directory, and restart hamgr")
        else:
            self._member.keeper.recall(file.stored)
            self._spawn(self._save_record(file))

    def configure(self, configure: Configure) -> None:
        """Apply a configuration, and open the server if that is possible."""
        self._member.members = configure.policy.members
        self._member.paused = configure.paused
        self._member.voters = configure.policy.voters
        self._member.stall.timeout = configure.policy.flush_timeout
        self._member.stall.commit_timeout = configure.policy.commit_timeout
        if configure.should_run and self._member.wanted is None:
            self._member.wanted = True
        super().configure(configure)
        is_member = configure.node in configure.policy.members
        if self._server is not None:
            self._server.configure(configure)
        elif is_member and (server := self._open_server()) is not None:
            self._is_observed = False
            self._spawn(self._watch(server))
            self._spawn(self._maintain(server))
            self._spawn(self._evidence.prove_commits(server.prove_commit, self._may_write))
            self._spawn(self._evidence.prove_logins(server.log_in, self._is_working))
            self._spawn(self._supervise(server))
            self._spawn(self._supervise_starts(server))
            self._spawn(self._check_adoption(server))
        else:
            self._is_observed = True
            problem = self._unavailable if is_member else ""
            self._member.observe(BootstrapObservation(phase=ServerPhase.STOPPED, problem=problem))

    async def act(self, run: RunService) -> Result:
        """Perform a service action. The member repairs its server, so a monitor does not fail."""
        member = self._member
        server = self._server
        if server is None:
            if run.action is ServiceAction.STOP:
                member.wanted = False  # The server may be installed later.
            if run.action in (ServiceAction.PROBE, ServiceAction.DEMOTE, ServiceAction.STOP):
                return Result(ok=True, state=ObservedState.STOPPED)
            return Result(ok=False, state=ObservedState.ABSENT, reason=self._unavailable)
        if run.action is ServiceAction.STOP:
            return await self._stop(server)
        if run.action is ServiceAction.DEMOTE:
            return Result(ok=True, state=ObservedState.STARTED)
        await self._until(lambda: self._is_observed or None)  # The score must precede the result.
        if run.action is ServiceAction.PROBE:
            pid = await run_blocking(server.pid)
            return Result(ok=True, state=ObservedState.STARTED if pid else ObservedState.STOPPED)
        member.wanted = True
        self._publish()
        if run.action is ServiceAction.PROMOTE:
            return await self._promote(server, run.switchover)
        return Result(ok=True, state=ObservedState.STARTED)

    def _is_primary(self) -> bool:
        return self._member.report.is_valid_primary

    def _is_working(self) -> bool:
        return self._member.report.server.phase in WORKING

    def _may_write(self) -> bool:
        return self._member.score(time.monotonic_ns())[0] > 0

    async def _promote(self, server: SelfElectingServer, switchover: bool) -> Result:
        error = ""
        self._changed_at = time.monotonic()
        if switchover and not self._is_primary():
            error = await self._switch_over(server)
        if self._is_primary():
            return Result(ok=True, state=ObservedState.PROMOTED)
        return Result(
            ok=False, state=ObservedState.STARTED, reason=error or "the member is not the primary"
        )

    async def _switch_over(self, server: SelfElectingServer) -> str:
        """Request the primary role. Return the error, or "", as soon as any member is elected."""

        def primaries() -> set[NodeName]:
            reports = (self._member.report, *self._member.peers(time.monotonic_ns()).values())
            return {report.node for report in reports if report.server.phase is ServerPhase.PRIMARY}

        async def request() -> str:
            try:
                await run_blocking(server.switch_over)
            except (ServerError, OSError) as error:
                return str(error)
            await self._observe(server)
            await asyncio.sleep(PROMOTION_S)
            return ""

        before = primaries()
        task = asyncio.create_task(request())
        task.add_done_callback(lambda _: self._wake_waiters())
        try:
            await self._until(lambda: task.done() or primaries() - before or None)
            return task.result() if task.done() else "the database has elected another member"
        finally:
            task.cancel()

    async def _stop(self, server: SelfElectingServer) -> Result:
        member = self._member
        peers = member.peers(time.monotonic_ns()).values()
        if any(peer.server.phase is ServerPhase.REPLICA for peer in peers):
            await self._wait(lambda: not self._is_primary(), HANDOVER_S)
        member.wanted = False
        self._publish()
        try:
            await server.stop()
        except OSError as error:
            return Result(
                ok=False, state=ObservedState.FAILED, reason=f"cannot stop the server: {error}"
            )
        return Result(ok=True, state=ObservedState.STOPPED)

    async def _wait(self, condition: Callable[[], bool], within_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._until(lambda: condition() or None), within_s)

    async def _execute(self, operation: MemberOperation) -> str:
        member = self._member
        now = time.monotonic_ns()
        refusal = None
        if self._server is None:
            return self._unavailable
        if member.paused:
            return "the group is in maintenance"
        if operation is MemberOperation.ACCEPT_LOSS:
            refusal = member.accept_loss(now)
        elif operation is MemberOperation.REINITIALIZE:
            refusal = await _lack_of_space(self._server) or member.reinitialize(time.monotonic_ns())
        elif not member.report.may_restart:
            refusal = self._adoption_error or "the adoption check is running; try again"
        else:
            member.operation = member.operation or Action.STOP
        if not refusal:
            log.info("%s: an operator requested %s", self._config.name, operation)
        self._publish()
        return refusal or ""

    async def _watch(self, server: SelfElectingServer) -> None:
        member = self._member
        is_idle = False
        while True:
            await self._observe(server, awaits_change=is_idle)
            seen = member.report.server
            must_abstain = None
            if seen.phase in (*WORKING, ServerPhase.RECOVERING):
                must_abstain = member.must_abstain(time.monotonic_ns())
            elif seen.phase is ServerPhase.OUTSIDE:
                must_abstain = True
            with contextlib.suppress(ServerError, OSError):  # The next round tries again.
                if must_abstain is not None:
                    await server.abstain(must_abstain)
                elif seen.is_outside_unit or (
                    seen.phase is ServerPhase.STOPPED and not member.report.action
                ):
                    await server.unblock_peers()
            is_idle = server.has_change_test and self._is_idle()
            if not is_idle:
                await asyncio.sleep(POLL_S)

    def _is_idle(self) -> bool:
        """Return whether the member works, and no decision is about to become due.

        A peer's silence starts the timeouts of several rules, which are evaluated at each
        observation. It therefore ends the idle state. Any thread may call this.
        """
        now = time.monotonic()
        report = self._member.report
        if report.action or report.problem or report.server.phase not in WORKING:
            return False
        silences = [now - at for at in self._heard_at.copy().values()]
        is_overdue = any(REPORT_S + POLL_S < each < IDLE_AFTER_S for each in silences)
        return not is_overdue and now - self._changed_at > IDLE_AFTER_S

    def _await_change(self, server: SelfElectingServer) -> None:
        """Block until the server or a peer has changed, or the next report needs an observation."""
        deadline = time.monotonic() + (until_next_period(REPORT_S) - POLL_S) % REPORT_S
        while True:
            time.sleep(until_next_period(POLL_S))
            if time.monotonic() > deadline - POLL_S / 2 or not self._is_idle():
                return
            if shutil.disk_usage(server.settings.data_directory).free < FREE_BYTES_MIN:
                return
            if not server.is_unchanged():
                return

    async def _supervise(self, server: SelfElectingServer) -> None:
        """Kill a hung server. This waits for no observation, action or disk.

        A commit does not prove the local disk, because the replicas alone can be its majority.
        """
        stall = self._member.stall
        check = DiskCheck(lambda: [path / DISK_CHECK_FILE for path in server.volumes()])
        self._spawn(check.repeat(stall.flush, lambda: stall.is_in_group))
        while True:
            is_waiting = self._evidence.is_waiting()
            stall.is_blocked = (
                not server.pauses_for_schema_changes if is_waiting else self._evidence.was_blocked
            )
            if reason := self._member.supervise(time.monotonic_ns()):
                log.warning("%s: killing the server, because %s", self._config.name, reason)
                server.kill()
                self._publish()
            await asyncio.sleep(until_next_period(REPORT_S / 2))

    async def _supervise_starts(self, server: SelfElectingServer) -> None:
        """Kill a server that hangs while it starts (rule M26). The member then starts it again."""
        member = self._member
        while True:
            await self._until(lambda: server.is_starting or None)
            if member.paused or member.awaited_copies(time.monotonic_ns()):
                server.start_progress.reset()
            elif reason := await run_blocking(server.kill_if_start_hangs):
                log.warning("%s: %s", self._config.name, reason)
            await asyncio.sleep(until_next_period(MAINTAIN_S))

    async def _check_adoption(self, server: SelfElectingServer) -> None:
        """Repeat the check of `config apply`, which may be outdated or may have been skipped."""
        member = self._member

        def is_due() -> bool:
            return member.report.server.is_outside_unit and not member.paused

        while True:
            if not is_due():
                member.is_adoptable = False
                self._adoption_error = ""
                await self._until(lambda: is_due() or None)
            # A vendor's unit that starts a member's data at boot must not keep it from its group.
            assessment = NodeAssessment()
            member.is_adopted = await run_blocking(server.is_adopted)
            if not member.is_adopted:
                assessment = await run_blocking(partial(examine, server, server.settings.port))
            member.is_adoptable = not assessment.obstacles
            causes = (str(each.finding) for each in assessment.obstacles)
            self._adoption_error = "hamgr has not started this server, and " + next(
                (f"cannot restart it: {cause}" for cause in causes),
                "restarts it when the other members are ready",
            )
            await self._wait(lambda: not is_due(), ADOPTION_CHECK_S)

    async def _save_record(self, file: SlotFile[DataRecord]) -> None:
        """Save the record in a thread, so that a slow or failing disk does not stop a primary."""
        while True:
            try:
                if (record := self._member.keeper.record) != file.stored:
                    await run_blocking(partial(file.write, record))
                self._save_error = ""
            except OSError as error:
                self._note_unsaved(f"{error}; check the disk of the state directory")
            await asyncio.sleep(until_next_period(SAVE_INTERVAL / SECOND))

    def _note_unsaved(self, cause: str) -> None:
        message = f"cannot save the position of the data, so a restore may go unnoticed: {cause}"
        if not self._save_error:
            log.warning("%s: %s", self._config.name, message)
        self._save_error = message

    async def _observe(
        self,
        server: SelfElectingServer,
        completed: str | None = None,
        *,
        awaits_change: bool = False,
    ) -> None:
        """Observe the server. `completed` is the error of an action that has just ended, or ""."""
        async with self._observing:
            record = self._member.keeper.record
            wait = partial(self._await_change, server) if awaits_change else None
            observation, comparison = await run_blocking(partial(_compare, server, record, wait))
            if observation.phase is ServerPhase.STOPPED and not observation.is_disk_full:
                # A query that the exit has interrupted says nothing about its cause.
                problem = await server.exit_error() or observation.problem
                observation = replace(observation, problem=problem)
            self._evidence.observed(
                is_working=observation.phase in WORKING,
                has_exited=observation.phase is ServerPhase.STOPPED and bool(observation.problem),
            )
            observation = replace(
                observation,
                fails_logins=self._evidence.fails_logins,
                stop_progress=server.stop_progress,
            )
            if completed is None:
                self._member.observe(observation, comparison)
            else:
                self._member.completed(
                    completed or None, observation, time.monotonic_ns(), comparison
                )
        self._is_observed = True
        self._publish()

    async def _maintain(self, server: SelfElectingServer) -> None:
        while True:
            await asyncio.sleep(until_next_period(MAINTAIN_S))
            self._measured = await run_blocking(partial(self._maintain_once, server))

    def _maintain_once(self, server: SelfElectingServer) -> dict[str, str]:
        """Keep the server's settings current, and return its details. This blocks."""
        details = {}
        if (phase := self._member.report.server.phase) in (*WORKING, ServerPhase.RECOVERING):
            try:
                if phase in WORKING and not self._member.paused:
                    server.maintain()
                    server.record_adoption()
                details = server.measure()
            except (ServerError, OSError) as error:
                details = {ERROR: str(error)}
        # The cluster key can also change in maintenance, and before the member has joined.
        if phase in (*WORKING, ServerPhase.RECOVERING, ServerPhase.OUTSIDE):
            try:
                server.renew_certificates()
            except (ServerError, OSError) as error:
                details.setdefault(ERROR, f"cannot renew the certificate: {error}")
        return details

    async def _run_step(self, server: SelfElectingServer, step: BootstrapStep) -> None:
        began = time.monotonic()

        async def perform() -> str:
            # The stop must not wait, because it ends the statement of an interrupted join or copy.
            async with contextlib.nullcontext() if step.action is Action.STOP else self._acting:
                return await _perform(server, step)

        task = self._action = asyncio.create_task(perform())
        task.add_done_callback(exit_if_failed)
        task.add_done_callback(lambda _: self._wake_waiters())
        await self._until(lambda: task.done() or self._action is None or None)
        has_result = task.done() and not task.cancelled()
        error = task.result() if has_result else "interrupted"
        self._action = None
        took = f"{self._config.name}: {step.action} took {time.monotonic() - began:.3f} s"
        log.info("%s", f"{took} and failed: {error}" if error else took)
        await self._observe(server, error)

    async def _report_periodically(self) -> None:
        while True:
            await asyncio.sleep(until_next_period(REPORT_S))
            self._publish(periodic=True)

    def _is_reachable(self, node: NodeName) -> bool:
        return node in self._member.peers(time.monotonic_ns())

    def _on_report(
        self, report: BootstrapReport, before: BootstrapReport | None, key: bytes
    ) -> None:
        self._member.receive(report, time.monotonic_ns())
        now = time.monotonic()
        was_absent = now - self._heard_at.get(report.node, now) >= REPORT_TTL / SECOND
        self._heard_at[report.node] = now
        if was_absent or before is None or _without_offsets(before) != _without_offsets(report):
            self._changed_at = now
        if not self._is_idle():
            self._publish()

    def _publish(self, periodic: bool = False) -> None:
        """Begin the member's next step, and let the peers, the agent and waiters know its state."""
        if not self._is_observed:
            return
        member = self._member
        now = time.monotonic_ns()
        if (step := member.decide(now)) and self._server is not None:
            self._spawn(self._run_step(self._server, step))
        if member.must_interrupt and self._action is not None:
            self._action.cancel()
            self._action = None
        without_offsets = _without_offsets(member.report)
        is_changed = without_offsets != self._sent
        self._sent = without_offsets
        if is_changed:
            self._changed_at = time.monotonic()
            self._log_changes()
        if is_changed or periodic:
            self._send()
            self._push_status(self._current_status(now))
        self._wake_waiters()

    def _current_status(self, now: int) -> Status:
        member = self._member
        details = {node: envelope.details for node, envelope in self._envelopes.items()}
        details[self._config.node] = self._details()
        score, reason = member.score(now)
        return Status(
            score=score,
            score_reason=reason or "",
            is_primary=score > 0,
            failure="",
            summary=summarize(member, details, now).with_traffic(self._transport.traffic()),
            primary_term=member.report.server.term if score > 0 else 0,
            observed=self._observed_state(),
            stop_progress=self._server.stop_progress if self._server else 0,
            is_starting=self._server is not None and self._server.is_starting,
            last_flush=self._evidence.last_flush,
            crash_times=self._evidence.crash_times(),
        )

    def _observed_state(self) -> ObservedState:
        if not self._is_observed:
            return ObservedState.UNKNOWN
        return {
            ServerPhase.STOPPED: ObservedState.STOPPED,
            ServerPhase.REPLICA: ObservedState.STARTED,
            ServerPhase.PRIMARY: ObservedState.PROMOTED,
        }.get(self._member.report.server.phase, ObservedState.FAILED)

    def _details(self) -> dict[str, str]:
        details = dict(self._measured)
        if error := self._evidence.login_error or self._evidence.error():
            # A schema change explains why the test commit waits.
            details[ERROR] = details.pop(WARNING) if BLOCKED in details else error
            if self._is_primary():
                details[BLOCKED] = "yes"
        elif self._adoption_error:
            details[ERROR] = self._adoption_error
        if warning := self._evidence.login_refusal or self._evidence.warning():
            details.setdefault(WARNING, warning)
        if self._save_error:
            details.setdefault(ERROR, self._save_error)
        own = self._member.report.server.client_settings
        for peer in self._member.peers(time.monotonic_ns()).values():
            other = peer.server.client_settings if peer.is_valid_primary else {}
            if names := [name for name, value in own.items() if other.get(name, value) != value]:
                details[WARNING] = (
                    f"the primary has another {', '.join(names)}, so clients could fail after a "
                    "failover; make the option files equal, "
                    "and run `hamgr group restart --database`"
                )
        if self._member.operation:
            details[OPERATION] = "restart" if self._member.operation is Action.STOP else "reinit"
        return details | self._order_details

    def _send(self) -> None:
        if self._is_observed:
            self._send_report(self._member.report, self._details())

    def _log_changes(self) -> None:
        report = self._member.report
        name = self._config.name
        (state, problem), self._logged = self._logged, (display_state(report), report.problem)
        if display_state(report) != state and self._server is not None:
            log.info("%s: the database is %s", name, display_state(report))
        if report.problem and report.problem != problem:
            log.warning("%s: %s", name, report.problem)


def _without_offsets(report: BootstrapReport) -> BootstrapReport:
    """Omit the transactions, which change constantly and can wait for the next report."""
    return replace(
        report,
        server=replace(report.server, transactions="", purged="", size_mb=0, stop_progress=0),
        record=DataRecord(report.record.generation),
        progress=(),
    )


def _compare(
    server: SelfElectingServer, record: DataRecord, wait: Callable[[], None] | None
) -> tuple[BootstrapObservation, Comparison | None]:
    """Observe the server, and compare its data with a record that is older than the observation."""
    seen = _observe(server, wait)
    if seen.phase not in (*WORKING, ServerPhase.OUTSIDE, ServerPhase.ISOLATED):
        return seen, None
    try:
        return seen, server.compare(seen, record)
    except (ServerError, OSError) as error:
        return replace(seen, problem=seen.problem or f"cannot verify the data: {error}"), None


def _observe(server: SelfElectingServer, wait: Callable[[], None] | None) -> BootstrapObservation:
    began = time.monotonic()
    is_outside = False
    was_starting = server.is_starting
    try:
        if wait is not None:
            wait()
        is_outside = bool(server.outside_pid())
        if is_running := bool(server.pid()):
            observation = replace(server.observe(), is_outside_unit=is_outside)
            if observation.phase in WORKING:
                server.worked_at = time.time()
        else:
            observation = BootstrapObservation(phase=ServerPhase.STOPPED)
        if was_starting and observation.phase is not ServerPhase.UNKNOWN:
            server.is_starting = False
        required = FREE_BYTES_MIN if is_running else FREE_BYTES_TO_START
        if shutil.disk_usage(server.data).free < required:
            problem = f"the disk of {server.data} is full; free some space"
            return replace(observation, is_disk_full=True, problem=problem)
    except (ServerError, OSError) as error:
        if not server.pid():
            return BootstrapObservation(phase=ServerPhase.STOPPED, problem=str(error))
        is_silent = time.monotonic() - began >= SILENT_S
        return BootstrapObservation(
            problem=str(error), is_silent=is_silent, is_outside_unit=is_outside
        )
    return observation


async def _lack_of_space(server: SelfElectingServer) -> str:
    try:
        await asyncio.wait_for(abandonable(run_blocking(server.check_space_for_copy)), QUERY_S)
    except (ServerError, OSError) as error:
        return str(error) or f"the disk of {server.data} does not answer; check the storage"
    return ""


async def _perform(server: SelfElectingServer, step: BootstrapStep) -> str:
    """Perform a step. Return its error, or ""."""
    try:
        match step:
            case BootstrapStep(Action.START):
                await (server.start_isolated() if step.is_isolated else server.start())
            case BootstrapStep(Action.ADMIT):
                await server.stop()
                await server.start()
            case BootstrapStep(Action.STOP):
                await server.stop()
            case BootstrapStep(Action.LEAVE):
                await server.leave()
            case BootstrapStep(Action.SET_ASIDE):
                # Stop the server although none was observed, because an interrupted start can still
                # launch one. It would write to the files that are being moved, or create a part of
                # a database in the emptied directory, which no later start could open.
                await server.stop()
                await run_blocking(server.set_aside)
            case _:
                await server.enter(step)
    except (ServerError, OSError) as error:
        return str(error) or repr(error)
    return ""
