"""`hamgr init --from-backup`: installs the application of a lost site from its repository.

Before these steps run, the command has created the cluster, and added the `[app]` table and the
secrets from the backup to its configuration (`drafts.lost_site`). The steps are those of an
installation, except that the data is restored instead of initialized. Users cannot connect before
the restore has finished.

A failure before the database is replaced only removes the staged data; a later step that fails is
tried again. In both cases the database keeps running, and the operator can repeat the command.
"""

from collections.abc import Iterator

from hamgr.app import tasks
from hamgr.app.install import InstallApp, InstallState, InstallSteps
from hamgr.app.restore import RestoreApp, RestoreState, RestoreSteps
from hamgr.app.steps import Step, StepList


class RecoverSteps(StepList["RecoverApp", RestoreState]):
    """The steps of a site's recovery."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order."""
        install = InstallSteps(self.request, InstallState(), self.cluster, self.save)
        restore = self._restore
        yield Step("setting up the nodes and starting the database", install.start_database)
        if self.request.is_rehearsal:
            return
        yield Step(
            "restoring the data",
            restore.stage,
            undo={"removing the restored copy": restore.discard},
        )
        yield Step("replacing the database", restore.replace_database, commit=restore.is_replaced)
        if self.request.follows_break_in:
            yield Step("locking other logins and ending the sessions", self.revoke_access)
        yield Step("putting the files into place", restore.replace_files)
        yield Step("starting the servers", install.start_servers)
        yield Step("verifying the result", install.verify)

    def revoke_access(self) -> None:
        """Lock the database logins and end the user sessions that an intruder may have stolen."""
        self.cluster.nodes.call(tasks.RevokeAccess())

    @property
    def _restore(self) -> RestoreSteps:
        request = RestoreApp(
            self.request.app,
            self.request.target,
            accepts_version=self.request.accepts_version,
            is_old_site_down=True,
        )
        return RestoreSteps(request, self.state, self.cluster, self.save)

    def after_success(self) -> str:
        """Say to which time the data was restored."""
        if self.request.is_rehearsal:
            return "the nodes are set up"
        return self._restore.after_success()

    def after_undo(self) -> str:
        """Tell the operator how to finish the failed recovery."""
        return "the restore is not finished; remove the cause, and repeat the command"


class RecoverApp(InstallApp, frozen=True):
    """Restores a lost site's application, whose `[app]` table the new cluster already has."""

    name = "app recover"
    step_list = RecoverSteps
    state_type = RestoreState
    accepts_version: bool = False
    """Whether to restore data even if another version of the application has written it."""
    target: float | None = None
    """The Unix time to restore, or None for the last archived commit."""
    follows_break_in: bool = False
    """Whether an intruder may know the passwords and sessions in the restored data, so that they
    must be revoked."""
    is_rehearsal: bool = False
    """Whether this is only a test of the recovery. The operation then ends after setting up the
    nodes, and the command restores the data into a temporary instance without network access."""
