"""The restore of an application's database and files to one time.

Both are first restored beside the present data, while users are served. The application then stays
stopped from before the first is replaced until the second has been (rule 34.6).
"""

import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec import json

from hamgr.admin import backups
from hamgr.admin.operations.execution import (
    OperationAttempt,
    OperationCancelledError,
    OperationError,
)
from hamgr.admin.operations.groups import check_stop
from hamgr.admin.operations.procedure import Procedure, cluster_of, require_no_trial, started_group
from hamgr.admin.operations.restore import RestoreDatabase
from hamgr.app.cluster.downtime import Downtime, find_application, run_job
from hamgr.client import jobs
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.client.database import DatabaseClient, DatabaseError
from hamgr.config.apps.application import FILES_JOB, RESTORE_JOB
from hamgr.model.types import GroupName, NodeName
from hamgr.options.times import format_time
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs

PLANNED_S = 600.0
"""Users wait for a stop, a promotion, one replica's copy of the database, and a start."""
ATTEMPTS = 3
ARCHIVE_S = 180.0
_REPLACING = "replacing"
"""Has a result from the moment at which the data may have changed."""
_UNFINISHED = "unfinished"
"""Its result is another command that may have replaced the database, and not the files."""


class RestoreApp(Procedure, frozen=True):
    """Restores an application. Further replicas and the next backup follow by themselves.

    Another procedure can call `prepare`, and then `replace` during its own `Downtime`.
    """

    name = "app restore"
    app: str
    target: float | None = None
    """A Unix time, or None for the last archived commit."""
    accepts_version: bool = False
    """The data may be that of another version of the application."""
    database_only: bool = False
    is_old_site_down: bool = False
    backup: str = ""
    """The label of the database's backup to begin with."""
    snapshot: str = ""
    """A backup of the files since which no user has been served. Files that equal it are kept."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless the application can be stopped, and its database started."""
        group, _ = self.database(inputs)
        groups = find_application(inputs, self.app).groups
        check_stop(inputs, [name for name in groups if cluster_of(inputs).group(name)])
        started_group(inputs, group)
        started_group(inputs, f"{self.app}-data")
        require_no_trial(inputs)
        return ""

    def run(self, run: OperationAttempt) -> str:
        """Restore the application, and wait until users are served."""
        downtime = Downtime(run, self.app)
        command = (
            f"{self.name} --to {'latest' if self.target is None else format_time(self.target)}"
        )

        def other_command() -> str:
            order = run.inputs().group_plan(f"{self.app}-app").stop
            return order.until if order and order.until != command else ""

        run.remember(_UNFINISHED, other_command)
        self.prepare(run)
        downtime.begin(command, PLANNED_S)
        result = self.replace(run)
        downtime.end()
        # Back up the files at once. Until then, another restore would mix the files from before and
        # after this one.
        with suppress(AgentDown, AgentRefused):
            jobs.start(run.run_dir, f"{self.app}-backup", FILES_JOB, ("allow-empty",))
        return result

    def undo(self, run: OperationAttempt) -> str:
        """Return to the former state if the data is unchanged. Otherwise nothing is started."""
        if run.result("replaced") is not None:
            return "the data has been restored; see `hamgr status`"
        if not self.discard(run):
            return (
                f"{self.app} stays stopped, because its database and files may be of different "
                "times; repeat the command"
            )
        Downtime(run, self.app).abandon()
        return "the data has not changed"

    def await_target(self, run: OperationAttempt) -> None:
        """Run a step that waits until the target can be restored, as after a failover."""

        def obstacle(inputs: StatusInputs) -> str:
            if not (node := self._holder(run)):
                return "the database has no primary"
            place = (*self.database(inputs), node, secrets.token_hex(8))
            try:
                return RestoreDatabase(*place, self.target).check_target(run)
            except OperationError as error:
                return str(error)

        run.step("archiving the latest commits", lambda: run.poll(obstacle, ARCHIVE_S))

    def prepare(self, run: OperationAttempt) -> None:
        """Run the steps that restore the data beside the present one, which stays in use."""

        def stage(database: RestoreDatabase) -> None:
            # Stage the files in advance to shorten the downtime. Skip that without a primary: no
            # node could run the job, and users are not being served anyway.
            if run.remember("job", lambda: self._holder(run)):
                action = "compare" if self.database_only else "stage"
                parts = "the database" if self.database_only else "the database and the files"
                run.step(
                    f"restoring {parts} beside the present data",
                    lambda: self._job(run, action, partial(database.keep_staging, run)),
                )
            database.stage(run)

        self._attempt(run, stage)

    def replace(self, run: OperationAttempt) -> str:
        """Run the steps that replace the data of a stopped application. Describe the result."""
        run.remember(_REPLACING, lambda: "")
        notes = alone = ""

        def install(database: RestoreDatabase) -> None:
            nonlocal notes, alone
            alone = database.install(run)
            action = "log-in" if self.database_only else "replace"
            text = "setting the password" if self.database_only else "replacing the files"
            notes = run.step(text, lambda: self._job(run, action))
            # Check again that the restored data is in use. This answer is final: the job has
            # committed, so the former data can no longer be promoted (rule R14).
            run.remember("confirmed", lambda: database.require_replaced(run))

        self._attempt(run, install)
        run.remember("replaced", lambda: "")
        point = "the last archived commit" if self.target is None else format_time(self.target)
        return "; ".join(filter(None, (f"{self.app} is at {point}", notes))) + alone

    def discard(self, run: OperationAttempt) -> bool:
        """Run the steps that remove what `prepare` has left. Return whether nothing has changed."""

        def cancel() -> str:
            results = [run.result(f"member {number}") for number in range(ATTEMPTS)]
            if not (members := [json.decode(r, type=RestoreDatabase) for r in results if r]):
                return "unchanged"
            origin = members[-1].cancel(run)
            if run.result(_REPLACING) is not None and origin != members[0].origin:
                return ""
            if self._holder(run):
                # Ignore a failure to remove the staged files: the next restore removes them too.
                with suppress(OperationError):
                    self._job(run, "discard")
            return "unchanged"

        return bool(run.remember("discarded", cancel))

    def database(self, inputs: StatusInputs) -> tuple[GroupName, str]:
        """Return the group and the service of the database. Raises OperationError."""
        name = find_application(inputs, self.app).parts["database"][0]
        for group, service in inputs.expected.backups:
            if group == name:
                return group, service
        raise OperationError(f"{self.app} has no backups; see `hamgr app configure --backup`")

    def _attempt(self, run: OperationAttempt, steps: Callable[[RestoreDatabase], None]) -> None:
        """Run steps with the primary, and again with the next one if the database fails over."""
        for number in range(ATTEMPTS):
            if run.result(f"failure {number}") is not None:
                continue
            text = run.remember(f"member {number}", lambda: self._choose(run))
            database = json.decode(text, type=RestoreDatabase)
            try:
                with run.part(f"again on {database.node} ({number})" if number else ""):
                    steps(database)
                return
            except OperationCancelledError:
                raise
            except OperationError:
                if number + 1 == ATTEMPTS or self._member(run) == database.node:
                    raise
                run.remember(f"failure {number}", lambda: "")

    def _choose(self, run: OperationAttempt) -> str:
        place = (*self.database(run.inputs()), self._member(run), secrets.token_hex(8))
        origin = RestoreDatabase(*place).present_origin(run)
        chosen = RestoreDatabase(
            *place,
            target=self.target,
            origin=origin,
            is_old_site_down=self.is_old_site_down,
            backup=self.backup,
        )
        return json.encode(chosen).decode()

    def _member(self, run: OperationAttempt) -> NodeName:
        try:
            return backups.acting_member(DatabaseClient(run.run_dir, *self.database(run.inputs())))
        except (DatabaseError, AgentDown, AgentRefused) as error:
            raise OperationError(str(error)) from None

    def _holder(self, run: OperationAttempt) -> str:
        inputs = run.inputs()
        group, _ = self.database(inputs)
        rows = build_status(inputs).groups
        return "".join(node for row in rows if row.name == group for node in row.active or ())

    def _job(
        self, run: OperationAttempt, action: str, meanwhile: Callable[[], object] = lambda: None
    ) -> str:
        """Run `app.node.staged_files`, and return its notes for the operator."""
        label = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(run.submitted_at))
        target = "latest" if self.target is None else repr(self.target)
        arguments = [action, label, target]
        if self.accepts_version:
            arguments.append("accept-version")
        arguments += ["enclosed"] if run.checkpoint.results.get(_UNFINISHED) else []
        arguments += [f"snapshot={self.snapshot}"] if self.snapshot else []
        group, _ = self.database(run.inputs())
        ended = run_job(run, group, RESTORE_JOB, *arguments, meanwhile=meanwhile)
        return ended.details.get("notes", "")
