"""`hamgr app restore`: restores the database and the files to the same point in time.

Both are first restored into separate directories, while users keep working with the present data.
The application then stays stopped until both have been replaced (rule 34.6). The files go first,
because they can be put back if the database cannot be replaced. Replacing the database is the
*commit*: the step after which the restore cannot be undone.

The *origin* is an identifier of the database's data that changes with each restore. A changed
origin therefore proves that the database has been replaced.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from msgspec import Struct

from hamgr.admin.operations.execution import OperationCancelledError, OperationError
from hamgr.admin.operations.restore import RestoreDatabase
from hamgr.app import tasks
from hamgr.app.cluster import checks
from hamgr.app.steps import AppProcedure, Step, StepList
from hamgr.model.database.state import Ballot
from hamgr.model.records import StopOrder
from hamgr.options.times import format_time
from hamgr.status.inputs import StatusInputs


class RestoreSteps(StepList["RestoreApp", "RestoreState"]):
    """The steps of a restore. Undoing an upgrade and recovering a lost site also use them."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order."""
        downtime = self.cluster.downtime
        yield Step("checking the application", self.note_stop_order)
        yield Step(
            "restoring beside the present data",
            self.stage,
            undo={"removing the restored copy": self.discard},
        )
        yield Step(
            "showing the maintenance page", self.stop, undo={"ending the downtime": self.resume}
        )
        yield Step(
            "replacing the files",
            self.replace_files_early,
            undo={"putting the former files back": self.return_files},
        )
        yield Step("replacing the database", self.replace_database, commit=self.is_replaced)
        # Files are replaced on the node of the database's primary. If there was no primary before
        # the restore, `replace_files_early` did nothing, so replace the files now.
        yield Step("replacing the files, unless already done", self.replace_files)
        yield Step("setting aside newer local code", self.revert_local_code, is_optional=True)
        yield Step("starting the application", downtime.end)
        yield Step("beginning a backup", self.cluster.nodes.begin_backup, is_optional=True)

    def note_stop_order(self) -> None:
        """Record whether the application is stopped already, so that an undo leaves it stopped.

        Refuse --database-only if an unfinished command may have replaced some of the files.
        """
        order = self.cluster.downtime.order()
        self.state.former_order = order
        # Return unless an unfinished command has stopped the application. Such a command may have
        # restored only the files or only the database. `order.until` names the command, as in "app
        # restore --to latest", and is empty after a plain `hamgr app stop`.
        if not (order and order.until):
            return
        if self.request.database_only and not order.until.endswith(_DATABASE_ONLY):
            raise OperationError(
                f"`hamgr {order.until}` has not finished, and may have replaced the files",
                "restore without --database-only",
            )
        unfinished = order.until.removesuffix(_DATABASE_ONLY)
        if unfinished != self.request.command.removesuffix(_DATABASE_ONLY):
            self.state.follows_unfinished = True

    def await_target(self) -> None:
        """Wait until the database has archived its log up to the time that is to be restored."""
        self.cluster.database.await_archive(self.request.target)

    def stage(self) -> None:
        """Restore the database and the files in parallel, into separate directories.

        The data that is in use is not changed.
        """
        self._on_primary(self._stage)

    def _stage(self, db_request: RestoreDatabase) -> None:
        request = self.request
        database = self.cluster.database
        # The files are restored by a task on the node of the database's primary. If there is no
        # primary, skip them here; `replace_files` restores them after the database. That interrupts
        # no user, because an application without a primary is down anyway.
        if database.has_primary():
            meanwhile = partial(database.keep_staging, db_request)
            if not request.database_only:
                self.cluster.nodes.call(tasks.StageFiles(self._files), meanwhile)
            elif not request.accepts_version:
                self.cluster.nodes.call(tasks.CompareVersion(request.target), meanwhile)
        database.restore_beside(db_request)

    def discard(self) -> None:
        """Cancel the restore, and delete the restored data that has not been put into use."""
        if self.state.db_request:
            self.cluster.database.cancel(self.state.db_request)
        if self.cluster.database.has_primary():
            # Ignore a failure to remove the staged files: the next restore removes them too.
            with suppress(OperationError):
                self.cluster.nodes.call(tasks.DiscardStagedFiles())

    def stop(self) -> None:
        """Stop the application, and record this command as the reason.

        If the restore never finishes, the data may be inconsistent. The recorded reason then makes
        `hamgr app start` refuse without --force.
        """
        self.cluster.downtime.begin(self.request.command)

    def resume(self) -> None:
        """Start the application again, unless it was stopped before this operation."""
        self.cluster.downtime.abandon(self.state.former_order)

    def replace_files_early(self) -> None:
        """Replace the files before the database, because only the files can be put back.

        The files are replaced by a task on the node of the database's primary. If the database has
        no primary, do nothing; a later step replaces them once the database is restored.
        """
        if self.cluster.database.has_primary():
            self.replace_files()

    def replace_files(self) -> None:
        """Put the restored files into place, unless an earlier step has done so.

        The former files are kept, so that `return_files` can put them back.
        """
        if self.request.database_only or self.state.file_notes is not None:
            return
        self.state.may_have_new_files = True
        self.save()
        task = tasks.ReplaceFiles(self._files)
        self.state.file_notes = self.cluster.nodes.call(task, self._keep_staged_database)

    def _keep_staged_database(self) -> None:
        if self.state.db_request and not self.state.has_new_database:
            self.cluster.database.keep_staged(self.state.db_request)

    def revert_local_code(self) -> None:
        """Set aside the code that the application has put on the nodes since the restored time."""
        if self.request.target is not None and not self.request.database_only:
            self.cluster.setup.revert_local_code(self.request.target)

    def return_files(self) -> None:
        """Put back the files that were in use before the restore."""
        if self.state.may_have_new_files:
            self.cluster.nodes.call(tasks.ReturnFiles(self._files))
            self.state.file_notes = None

    def replace_database(self) -> None:
        """Promote the restored database, and wait until a replica has copied it."""
        self._on_primary(self._replace_database)
        self.state.has_new_database = True

    def _replace_database(self, db_request: RestoreDatabase) -> None:
        self.state.replica_warning = self.cluster.database.install(db_request)
        self.cluster.nodes.call(tasks.SetPassword())
        # Verify that the primary has the restored data. Until the first commit after a restore, a
        # failover can promote a replica that was not restored (rule R14). Setting the password has
        # made that commit, so no later failover can undo the restore.
        self.cluster.database.require_replaced(db_request)

    def is_replaced(self) -> bool:
        """Cancel the database's restore, and return whether it had already replaced the data."""
        db_request = self.state.db_request
        if db_request is None:
            return False
        origin = self.cluster.database.cancel(db_request)
        if origin is None:
            raise OperationError(f"{db_request.node} does not say whether it has replaced its data")
        return origin != self.state.former_origin

    def _on_primary(self, action: Callable[[RestoreDatabase], None]) -> None:
        """Call `action` with the request that restores the database on its primary.

        If the action fails and another node has become the primary, repeat it for that node.
        """
        while True:
            db_request = self._db_request()
            try:
                action(db_request)
                return
            except OperationCancelledError:
                raise
            except OperationError:
                self.state.has_db_request_failed = True
                is_same = self.cluster.database.acting_node() == db_request.node
                if is_same or self.state.failovers >= FAILOVERS_MAX:
                    raise
                self.state.failovers += 1

    def _db_request(self) -> RestoreDatabase:
        """Return the request that tells one database server to restore the data.

        The request is stored and reused. After a failure, a new request is made for the server that
        is the primary by then.
        """
        state = self.state
        database = self.cluster.database
        db_request = state.db_request
        if db_request and not state.has_db_request_failed:
            return db_request
        # Build a request, unless the failed request has already replaced the data. In that case,
        # another request would restore the database a second time.
        if db_request is None or not database.has_taken_effect(db_request):
            request = self.request
            db_request = database.choose(
                request.target, request.backup, is_old_site_down=request.is_old_site_down
            )
        if state.db_request is None:
            state.former_origin = db_request.origin
        state.db_request = db_request
        state.has_db_request_failed = False
        self.save()
        return db_request

    @property
    def _files(self) -> tasks.FileSelection:
        return tasks.FileSelection(
            label=self.cluster.label,
            target=self.request.target,
            accepts_version=self.request.accepts_version,
            needs_later_backup=self.state.follows_unfinished,
            snapshot=self.request.snapshot,
        )

    def after_success(self) -> str:
        """Say to which time the data was restored, and where the former files are kept."""
        target = self.request.target
        point = "the last archived commit" if target is None else format_time(target)
        notes = f"; {self.state.file_notes}" if self.state.file_notes else ""
        return f"{self.request.app} is at {point}{notes}{self.state.replica_warning}"

    def after_undo(self) -> str:
        """Say that nothing is lost."""
        return "the data has not changed"

    def if_unfinished(self) -> str:
        """Say whether the data is restored, or else why the application may be stopped."""
        state = self.state
        if state.has_new_database and (self.request.database_only or state.file_notes is not None):
            return f"the data is restored, so do not repeat the command; {START_REMEDY}"
        notes = f"; {state.file_notes}" if state.file_notes else ""
        return (
            f"{self.request.app} stays stopped while its database and files may be of different "
            f"times; see `hamgr status`, and repeat the command if it says so{notes}"
        )


START_REMEDY = "see `hamgr status`, and run `hamgr app start --force` if the application is stopped"
_DATABASE_ONLY = " --database-only"
FAILOVERS_MAX = 2
"""The maximum number of times that a restore starts over after a database failover. Without a
limit, a restore that crashes each primary would never end."""


class RestoreState(Struct, forbid_unknown_fields=True):
    """The state that a restore saves between its steps."""

    former_order: StopOrder | None = None
    """Who had stopped the application before the restore, and why. None if it was running."""
    follows_unfinished: bool = False
    """Whether a different restore or an upgrade was left unfinished before this restore. The
    present files may then not match the database."""
    db_request: RestoreDatabase | None = None
    """The request to restore the database. It names the node that executes it."""
    has_db_request_failed: bool = False
    failovers: int = 0
    former_origin: Ballot | None = None
    """The identifier of the database's data before the restore. Each restore changes this
    identifier, so a different value proves that the data has been replaced."""
    has_new_database: bool = False
    """Whether the restored database has committed a transaction. From then on, a failover cannot
    bring the former data back."""
    may_have_new_files: bool = False
    file_notes: str | None = None
    """The notes for the operator from the task `ReplaceFiles`, or None until it has finished."""
    replica_warning: str = ""


class RestoreApp(AppProcedure, frozen=True):
    """Restores an application's database and files.

    The operation waits until one replica has copied the restored database. It does not wait for the
    other replicas, or for the backup that it starts.
    """

    name = "app restore"
    step_list = RestoreSteps
    state_type = RestoreState
    target: float | None = None
    """The Unix time to restore, or None for the last archived commit."""
    accepts_version: bool = False
    """Whether to restore data even if another version of the application has written it."""
    database_only: bool = False
    is_old_site_down: bool = False
    backup: str = ""
    """The label of the database backup from which the restore starts, or "" to let hamgr choose."""
    snapshot: str = ""
    """The ID of the file backup to restore, or "" to select the files by `target`. Give an ID only
    if the application has not run since that backup."""

    @property
    def command(self) -> str:
        """The command that repeats this restore, without the word `hamgr`."""
        target = "latest" if self.target is None else format_time(self.target)
        return f"{self.name} --to {target}{_DATABASE_ONLY if self.database_only else ''}"

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless there are backups, the database may run, and the application can stop."""
        checks.require_restorable(inputs, self.app)
        return ""
