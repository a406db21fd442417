"""The restore of a replicated database from a backup."""

import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from hamgr.admin import backups
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import Procedure, standby_nodes, started_group
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.client.database import DatabaseClient, DatabaseError
from hamgr.model.database.backups import BACKUP_JOB, Task, TaskKind, TaskState
from hamgr.model.database.details import Details
from hamgr.model.database.state import NO_BALLOT, Ballot, State
from hamgr.model.database.summary import BLOCKED, MemberSummary
from hamgr.model.jobs import Run, RunState
from hamgr.model.operation import StepProgress
from hamgr.model.types import GroupName, NodeName
from hamgr.options.times import format_time
from hamgr.progress import ProgressEstimator
from hamgr.status.inputs import StatusInputs
from hamgr.status.jobs import job_rows

SILENCE_S = 60.0
"""How long the restoring node may not answer."""
_ASK_ORIGIN = Task(kind=TaskKind.POLL, id="")
"""The reply about an unknown task has an error and the origin."""
_Poll = Callable[[StatusInputs], None]


def _ignore(inputs: StatusInputs) -> None:
    """Do nothing between two polls."""


class RestoreDatabase(Procedure, frozen=True):
    """Has one member restore the database, and waits for the replicas and for a new backup.

    The members take these last steps by themselves, so they do not depend on the operation.
    """

    name = "database restore"
    group: GroupName
    service: str
    node: NodeName
    task: str
    """The ID of the member's task. The following fields are those of `Task`."""
    target: float | None = None
    origin: Ballot = NO_BALLOT
    is_old_site_down: bool = False
    backup: str = ""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless hamgr may start the database on the node."""
        started_group(inputs, self.group)
        for app in inputs.expected.applications:
            if app.is_installed and app.parts["database"][0] == self.group:
                raise OperationError(
                    f"{self.group} is the database of {app.name}, whose files and processes must "
                    f"match it; run `hamgr app restore {app.name}` instead"
                )
        if self.node in standby_nodes(inputs):
            raise OperationError(f"{self.node} is in standby; run `hamgr resume {self.node}`")
        return ""

    def run(self, run: OperationAttempt) -> str:
        """Restore the database."""
        run.remember("unchanged", lambda: self._require_unchanged(run))
        alone = self.install(run, f"restoring on {self.node}, beside the present data")
        absent = self.await_members(run)
        # Check again, because the first check may have asked an outdated primary.
        self.require_replaced(run)
        point = "the last archived commit" if self.target is None else format_time(self.target)
        name = f"{self.group}/{self.service}"
        return f"{name} is at {point}; `hamgr doctor` lists the replaced data{absent}{alone}"

    def await_members(self, run: OperationAttempt, has_backups: bool = True) -> str:
        """Run the steps that follow `install`. Return a clause about absent members, or ""."""
        run.step("rebuilding the replicas", lambda: self._await_replicas(run))
        if has_backups:
            run.step(
                "taking a new backup",
                lambda: run.await_progress(self._missing_backup, self._is_backing_up),
            )
        absent = [m.node for m in self._members(run.inputs()) if m.state in (None, State.STOPPED)]
        return f"; {', '.join(absent)} will be rebuilt on return" if absent else ""

    def undo(self, run: OperationAttempt) -> str:
        """Cancel the task unless it has begun to replace the data, and say which data is in use."""
        if (origin := self.cancel(run)) is None:
            return "see `hamgr database status`, and repeat the command"
        if origin != self.origin and "unchanged" in run.checkpoint.results:
            return "the data has been replaced; hamgr keeps trying the remaining steps"
        return "the restore has not taken effect"

    def check_target(self, run: OperationAttempt) -> str:
        """Have the member archive its latest commits. Return why it could not restore, or ""."""
        check = Task(kind=TaskKind.CHECK, id=self.task, target=self.target)
        return self._finish(run, check, SILENCE_S).error

    def keep_staging(self, run: OperationAttempt) -> None:
        """Have the member begin or continue `stage`, without waiting. Raise its error."""
        database = DatabaseClient(run.run_dir, self.group, self.service)
        with suppress(DatabaseError, AgentDown, AgentRefused):
            if error := backups.send(database, self.node, self._task(is_held=True)).error:
                raise OperationError(error)

    def keep_staged(self, run: OperationAttempt) -> None:
        """Keep the member from discarding the result of `stage`. `install` reports any error."""
        database = DatabaseClient(run.run_dir, self.group, self.service)
        with suppress(DatabaseError, AgentDown, AgentRefused):
            backups.send(database, self.node, Task(kind=TaskKind.POLL, id=self.task))

    def stage(self, run: OperationAttempt) -> None:
        """Run a step that restores beside the present data, which stays in use until `install`."""
        text = f"recovering the database on {self.node}"
        run.step(text, lambda: self._restore(run, self._task(is_held=True)))

    def install(self, run: OperationAttempt, text: str = "replacing the database") -> str:
        """Run the steps that replace the data, and `await_copy`. `stage` is optional."""
        run.step(text, lambda: self._restore(run, self._task(is_held=False)))
        run.step("promoting the restored database", lambda: self.require_replaced(run))
        return self.await_copy(run)

    def await_copy(self, run: OperationAttempt, meanwhile: _Poll = _ignore) -> str:
        """Run a step that waits until clients can commit (rule R14). Return a warning, or ""."""
        last_contact = time.monotonic()
        copies = _Copies()

        def obstacle(inputs: StatusInputs) -> str:
            nonlocal last_contact
            meanwhile(inputs)
            run.progress = max(copies.measure(self._members(inputs)), key=_share, default=None)
            if (primary := self._primary(inputs)) is None:
                if time.monotonic() - last_contact >= SILENCE_S:
                    raise OperationError("the primary has failed before a replica had its data")
                return "the database has no primary"
            last_contact = time.monotonic()
            missing = "" if self._has_copy(inputs) else self._missing_replica(inputs)
            blocked = (primary.problem or "commits wait") if BLOCKED in primary.details else ""
            return "; ".join(filter(None, (blocked, missing)))

        def wait() -> str:
            run.await_progress(obstacle)
            inputs = run.inputs()
            if len(self._members(inputs)) == 1 or self._has_copy(inputs):
                return ""
            return (
                "; warning: no replica runs, so there is no failover, and commits are on one disk"
            )

        return run.step("waiting for the first replica's copy", wait)

    def cancel(self, run: OperationAttempt) -> Ballot | None:
        """Wait for the end of the task. Return the origin then, or None if the member is silent."""
        with suppress(OperationError):
            return self._finish(run, Task(kind=TaskKind.CANCEL, id=self.task), silence_s=0).origin
        return None

    def present_origin(self, run: OperationAttempt) -> Ballot:
        """Ask the member for the origin of its data."""
        return self._finish(run, _ASK_ORIGIN, SILENCE_S).origin or NO_BALLOT

    def _task(self, *, is_held: bool) -> Task:
        return Task(
            kind=TaskKind.RESTORE,
            id=self.task,
            target=self.target,
            origin=self.origin,
            is_old_site_down=self.is_old_site_down,
            backup=self.backup,
            is_held=is_held,
        )

    def _require_unchanged(self, run: OperationAttempt) -> None:
        """Later steps take any new origin for the result of this restore."""
        if self.present_origin(run) != self.origin:
            raise OperationError("another restore has replaced the data; repeat the command")

    def require_replaced(self, run: OperationAttempt) -> None:
        """Wait for a primary. After an interruption, it may have the old data (rule R14)."""
        if self.primary_origin(run) == self.origin:
            raise OperationError("the primary has the former data; repeat the command")

    def primary_origin(self, run: OperationAttempt) -> Ballot | None:
        """Wait for a primary, and return the origin of its data."""
        database = DatabaseClient(run.run_dir, self.group, self.service)
        origin = None

        def obstacle(inputs: StatusInputs) -> str:
            nonlocal origin
            if (primary := self._primary(inputs)) is None:
                return "the database has no primary"
            try:
                origin = backups.send(database, primary.node, _ASK_ORIGIN).origin
            except (DatabaseError, AgentDown, AgentRefused) as error:
                return str(error)
            return ""

        run.require(obstacle)
        return origin

    def _restore(self, run: OperationAttempt, task: Task, meanwhile: _Poll = _ignore) -> None:
        state = self._finish(run, task, SILENCE_S, meanwhile)
        if state.error and state.origin == self.origin:
            raise OperationError(state.error)

    def _finish(
        self, run: OperationAttempt, task: Task, silence_s: float, meanwhile: _Poll = _ignore
    ) -> TaskState:
        """Send a task until it has ended. A restarted member thus begins it again."""
        database = DatabaseClient(run.run_dir, self.group, self.service)
        state = TaskState()
        last_contact = time.monotonic()

        def obstacle(inputs: StatusInputs) -> str:
            nonlocal state, last_contact
            meanwhile(inputs)
            try:
                state = backups.send(database, self.node, task)
                last_contact = time.monotonic()
            except (DatabaseError, AgentDown, AgentRefused) as error:
                run.progress = None
                is_replaced = (primary := self._primary(inputs)) and primary.node != self.node
                if is_replaced or time.monotonic() - last_contact >= silence_s:
                    raise OperationError(str(error)) from None
                return str(error)
            run.progress = state.measured
            is_done = state.error or state.result or (state.is_staged and task.is_held)
            return "" if is_done else state.progress or "preparing"

        run.poll(obstacle, math.inf)
        return state

    def _await_replicas(self, run: OperationAttempt) -> None:
        """Wait for all replicas, and report the progress of the copy that is furthest behind."""
        copies = _Copies()

        def obstacle(inputs: StatusInputs) -> str:
            run.progress = min(copies.measure(self._members(inputs)), key=_share, default=None)
            return self._missing_replica(inputs)

        run.await_progress(obstacle)

    def _has_copy(self, inputs: StatusInputs) -> bool:
        return any(member.state is State.STREAMING for member in self._members(inputs))

    def _missing_replica(self, inputs: StatusInputs) -> str:
        missing = []
        for member in self._members(inputs):
            is_done = member.state in (None, State.PRIMARY, State.STREAMING)
            if not is_done and member.node not in standby_nodes(inputs):
                detail = member.parsed.copy_progress or member.problem
                missing.append(f"{member.node} is {member.state}: {detail}".removesuffix(": "))
        return "; ".join(missing)

    def _missing_backup(self, inputs: StatusInputs) -> str:
        details = primary.parsed if (primary := self._primary(inputs)) else Details()
        if details.recoverable_until and not details.backup_error:
            return ""
        for run in self._backup_runs(inputs)[-1:]:
            if run.state is not RunState.SUCCEEDED and run.message:
                return run.message
        if details.backup_needed or not details.backup_error:
            return "the backup is about to begin"
        return details.backup_error

    def _is_backing_up(self, inputs: StatusInputs) -> bool:
        """A backup reports its progress only in large steps, and has a timeout of its own."""
        nodes = [run.node for run in self._backup_runs(inputs) if run.state is RunState.RUNNING]
        return (primary := self._primary(inputs)) is not None and primary.node in nodes

    def _backup_runs(self, inputs: StatusInputs) -> tuple[Run, ...]:
        key = self.group, BACKUP_JOB.format(self.service)
        return next((job.runs for job in job_rows(inputs) if (job.group, job.name) == key), ())

    def _primary(self, inputs: StatusInputs) -> MemberSummary | None:
        return next((m for m in self._members(inputs) if m.state is State.PRIMARY), None)

    def _members(self, inputs: StatusInputs) -> tuple[MemberSummary, ...]:
        assert inputs.agent is not None
        summary = inputs.agent.databases.get(self.group, {}).get(self.service)
        return summary.members if summary else ()


class _Copies:
    """Estimates the remaining time of each replica's copy from the amounts that it reports."""

    def __init__(self) -> None:
        self._estimators: dict[NodeName, ProgressEstimator] = {}

    def measure(self, members: Iterable[MemberSummary]) -> Iterator[StepProgress]:
        """Yield the progress of each member that is copying."""
        for member in members:
            details = member.parsed
            if details.copy_total_bytes:
                estimator = self._estimators.setdefault(member.node, ProgressEstimator("bytes"))
                yield estimator.update(details.copied_bytes or 0, details.copy_total_bytes)


def _share(progress: StepProgress) -> float:
    return progress.done / progress.total
