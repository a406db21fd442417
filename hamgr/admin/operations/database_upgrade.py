"""The upgrade of a replicated database to a new major version (rule R15)."""

import math
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from hamgr.admin.changes.database_version import with_version
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import require_no_trial, started_group
from hamgr.admin.operations.restore import SILENCE_S, RestoreDatabase
from hamgr.admin.operations.revision import await_revision, store_revision, valid_config
from hamgr.client.agent import AgentError
from hamgr.client.database import DatabaseClient, DatabaseError, describe
from hamgr.model.database.backups import Task, TaskKind
from hamgr.model.database.state import State
from hamgr.model.database.summary import LOGICAL_SLOTS
from hamgr.status.inputs import StatusInputs

RESTART_S = 6
"""The time that the stop, the promotion and a replica's start add to the conversion and copy."""
WAIT_MAX_S = 20
"""For a longer pause, an application's users get the maintenance page instead of waiting."""
RENEWAL_S = 5.0
"""How often the poolers' pause is renewed. It ends by itself if the leader fails."""


class UpgradeDatabase(RestoreDatabase, frozen=True):
    """Rehearses on each member, and has the primary on `node` convert and replace its data."""

    name = "database upgrade"
    version: int = 0
    is_rehearsal: bool = False
    app: str = ""
    """The application whose database it is, if any."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless a replica could take over, and the backups work."""
        started_group(inputs, self.group)
        require_no_trial(inputs)
        primary = self._primary(inputs)
        members = self._members(inputs)
        if primary is None or primary.node != self.node:
            raise OperationError(f"{self.node} is not the primary", "see `hamgr status`")
        if len(members) > 1 and not any(
            each.state is State.STREAMING and each.is_candidate for each in members
        ):
            raise OperationError("no replica could take over if the primary failed", "repair one")
        for each in members:
            if each.state not in (None, State.STOPPED, State.PRIMARY, State.STREAMING):
                raise OperationError(f"{each.node} is {describe(each)}", "wait until it replicates")
        if slots := primary.details.get(LOGICAL_SLOTS):
            raise OperationError(f"the replication slots {slots} would be lost", "drop them first")
        if self._has_backups(inputs) and self._missing_backup(inputs):
            raise OperationError("the latest commits are not in the backups", "see `hamgr status`")
        if self.is_rehearsal:
            return ""
        return (
            f"{self.group}/{self.service} will be upgraded to version {self.version}. Writes will "
            "pause until a replica has copied the result; --rehearse predicts for how long."
        )

    def run(self, run: OperationAttempt) -> str:
        """Upgrade the database. One that has the version only gets its configuration corrected."""
        run.remember("unchanged", lambda: self._require_unchanged(run))
        name = f"{self.group}/{self.service}"
        nodes = run.remember("nodes", lambda: self._nodes(run))
        pause_s, *_ = (
            int(run.step(f"rehearsing on a copy on {node}", partial(self._rehearse, run, node)))
            for node in nodes.split()
        )
        if self.is_rehearsal and pause_s:
            return f"{name} can be upgraded; writes would pause for about {pause_s} s"
        alone = ""
        if pause_s:
            run.step("checking again, and writing a checkpoint", lambda: self._prepare(run))
            text = f"running pg_upgrade on {self.node}; writes pause for about {pause_s} s"
            run.step(text, lambda: self._convert(run, pause_s))
            alone = self.await_copy(run, self._holding_clients(run))
            run.remember("promoted", lambda: self.require_replaced(run))
            self._admit_clients(run)
        if not self.is_rehearsal:
            run.step("changing the version in the configuration", lambda: self._record(run))
        notes = self.await_members(run, self._has_backups(run.inputs())) + alone
        return f"{name} has version {self.version}; `hamgr doctor` lists the old data{notes}"

    def undo(self, run: OperationAttempt) -> str:
        """End the conversion, admit the clients, and say which version is in use."""
        for node in (run.result("nodes") or "").split():
            replace(self, node=node, task=f"{self.task}r").cancel(run)
        self.cancel(run)
        if not run.checkpoint.planned_until:
            return "nothing has changed"
        try:
            is_upgraded = self.primary_origin(run) != self.origin
        finally:
            self._admit_clients(run)
        if not is_upgraded:
            return "the database runs with its former version and all commits"
        self._record(run)
        return f"the database has version {self.version}; commits wait until a replica has it"

    def _task(self, *, is_held: bool) -> Task:
        return replace(super()._task(is_held=is_held), kind=TaskKind.UPGRADE, version=self.version)

    def _has_backups(self, inputs: StatusInputs) -> bool:
        return (self.group, self.service) in inputs.expected.backups

    def _nodes(self, run: OperationAttempt) -> str:
        members = self._members(run.inputs())
        return " ".join([self.node, *(m.node for m in members if m.state is State.STREAMING)])

    def _rehearse(self, run: OperationAttempt, node: str) -> str:
        """Return the pause in seconds, which is 0 if the data has the version."""
        task = Task(kind=TaskKind.REHEARSE, id=f"{self.task}r", version=self.version)
        state = replace(self, node=node)._finish(run, task, SILENCE_S)
        if state.result is None:
            raise OperationError(f"{node}: {state.error}")
        return str(math.ceil(state.result.pause_s) + RESTART_S if state.result.pause_s else 0)

    def _prepare(self, run: OperationAttempt) -> None:
        self.check(run.inputs())
        self._restore(run, self._task(is_held=True))

    def _convert(self, run: OperationAttempt, pause_s: int) -> None:
        closed = (f"{self.app}-app",) if self.app and pause_s > WAIT_MAX_S else ()
        planned_until = run.checkpoint.planned_until or int(time.time()) + 2 * pause_s + 60
        run.save(closed=closed, planned_until=planned_until)
        self._restore(run, self._task(is_held=False), self._holding_clients(run))

    def _holding_clients(self, run: OperationAttempt) -> Callable[[StatusInputs], None]:
        due = 0.0

        def hold_clients(inputs: StatusInputs) -> None:
            nonlocal due
            if (primary := self._primary(inputs)) and primary.node != self.node:
                self._admit_clients(run)
                raise OperationError(f"{primary.node} has taken over", "repeat the command")
            if time.monotonic() >= due:
                self._order_poolers(run, "pause-poolers")
                # Requests that waited for minutes would make the servers fail their checks.
                due = math.inf if run.checkpoint.closed else time.monotonic() + RENEWAL_S

        return hold_clients

    def _admit_clients(self, run: OperationAttempt) -> None:
        self._order_poolers(run, "resume-poolers")
        run.save(closed=())

    def _order_poolers(self, run: OperationAttempt, order: str) -> None:
        with suppress(DatabaseError, AgentError):
            DatabaseClient(run.run_dir, self.group, self.service).operate(order, "")

    def _record(self, run: OperationAttempt) -> None:
        def change(text: str) -> str:
            place = {"app": self.app, "group": self.group, "service": self.service}
            return with_version(text, valid_config(text).stored, version=self.version, **place)

        await_revision(run, store_revision(run, change))
