"""`hamgr init --from-backup`: rebuilds a lost cluster's application from its backups.

The command has already created a cluster with the backup's `[app]` table and secrets
(`drafts.lost_site`). The steps are those of an installation, but restore the data instead of
initializing it. Users cannot connect before the restore has finished.

There are two variants. A *rehearsal* ends after setting up the nodes; the command then restores the
data into a temporary instance. A recovery after a *break-in* also locks the logins and ends the
sessions that an intruder may have stolen.

A failure before the database is replaced removes the restored copy. A step that fails later is
retried. In both cases the database keeps running, and the operator can repeat the command.
"""

from collections.abc import Iterator

from hamgr.app import tasks
from hamgr.app.install import InstallApp, InstallState, InstallSteps
from hamgr.app.restore import RestoreApp, RestoreState, RestoreSteps
from hamgr.app.steps import Step, StepList
from hamgr.model.operation import SITE_RECOVERY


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
        if self.request.revokes_passwords:
            # The application's commands can need its modules, which are among the files.
            yield Step("revoking the users' passwords and API keys", self.revoke_passwords)
        yield Step("starting the servers", install.start_servers)
        yield Step("verifying the result", install.verify)

    def revoke_access(self) -> None:
        """Lock the database logins and end the user sessions that an intruder may have stolen."""
        self.cluster.nodes.call(tasks.RevokeAccess())

    def revoke_passwords(self) -> None:
        """Leave only one user who can log in: an administrator with a new password."""
        self.cluster.nodes.call(tasks.RevokePasswords())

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
    """The operation that restores an application from backups onto a newly created cluster."""

    name = SITE_RECOVERY
    step_list = RecoverSteps
    state_type = RestoreState
    accepts_version: bool = False
    """Whether to restore data even if another version of the application has written it."""
    target: float | None = None
    """The Unix time to restore, or None for the last archived commit."""
    follows_break_in: bool = False
    """Whether this recovery follows a break-in. If so, the logins and sessions in the restored data
    are revoked, because the intruder may know them."""
    revokes_passwords: bool = False
    """Whether the passwords and API keys of the application's users are revoked too."""
    is_rehearsal: bool = False
    """Whether this is only a test of the recovery. The operation then ends after setting up the
    nodes, and the command restores the data into a temporary instance without network access."""
