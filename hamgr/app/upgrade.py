"""`hamgr app upgrade` and `hamgr app downgrade`: change the application's version.

If there are backups, a *rehearsal* first tries the upgrade and its reversal on a restored backup,
and predicts the downtime. Without a data migration, the nodes then upgrade one at a time.

With a migration, users get the maintenance page until the new version is healthy. A failure before
then restores the data to the *restore point*, a time between the users' last write and the
migration, and so loses nothing (rule 34.6). A later failure is not undone automatically.

A *release* is an entry in the configuration with the commands that install and revert a version.
Each node installs the version when the entry is added, and reverts it when the entry is removed.
"""

import time
from collections.abc import Iterator

from msgspec import Struct, field, structs

from hamgr.admin.operations.execution import OperationError
from hamgr.admin.operations.procedure import started_group
from hamgr.app import tasks
from hamgr.app.cluster import checks
from hamgr.app.restore import START_REMEDY, RestoreApp, RestoreState, RestoreSteps
from hamgr.app.steps import AppProcedure, Step, StepList, at_once
from hamgr.config.apps.table import StoredRelease
from hamgr.model.records import UNFINISHED_UPGRADE_REMEDY
from hamgr.model.types import NodeName
from hamgr.status.formatting import format_duration
from hamgr.status.inputs import StatusInputs


class UpgradeSteps(StepList["UpgradeApp", "UpgradeState"]):
    """The steps of an upgrade."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order."""
        downtime = self.cluster.downtime
        end_rehearsal = self.cluster.releases.end_rehearsal
        back = self._downgrade
        restore = back.restore
        yield Step("checking the application", self.note_version)
        yield Step(
            "rehearsing on a copy of the data",
            self.rehearse,
            undo={"waiting for the former software": end_rehearsal},
        )
        # The rehearsal has installed the new version on one node. Wait until that node has reverted
        # it, and show the predicted downtime as this step's message.
        yield Step(self._prediction, end_rehearsal)
        if self.request.only_rehearses:
            return
        if not self.request.migrates:
            yield Step(
                "upgrading one node at a time",
                self.roll,
                undo={"downgrading one node at a time": back.roll_back},
            )
            return
        yield Step("saving the files while users work", self.save_files_early)
        yield Step("checking the present version", self.check_present_version)
        yield Step(
            "showing the maintenance page", self.stop, undo={"ending the downtime": self.resume}
        )
        yield Step("choosing the restore point", self.choose_restore_point)
        yield Step(
            "saving the files, and changing the software on all nodes",
            self.change_software,
            undo={"reverting the software on all nodes": back.withdraw_release},
        )
        yield Step(
            "starting the services",
            downtime.start_services,
            undo={"stopping the services": self.stop_again},
        )
        # Unlike an ordinary restore, this undo replaces the database before the files. The task
        # that replaces the files runs on the primary's node, and a failed migration may leave no
        # primary until the database is restored.
        yield Step(
            "migrating",
            self.migrate,
            undo={
                "ending the migration": self.end_migration,
                "archiving the latest commits": restore.await_target,
                "restoring beside the present data": restore.stage,
                "replacing the database": restore.replace_database,
                "replacing the files": restore.replace_files,
            },
        )
        yield Step(
            "checking the new version",
            self.try_new_version,
            undo={"stopping the new version": self.stop_again},
        )
        yield Step("starting the application", downtime.end, commit=at_once)
        yield Step("beginning a backup", self.cluster.nodes.begin_backup, is_optional=True)

    def note_version(self) -> None:
        """Record the installed version, the nodes that serve users, and this upgrade's number."""
        releases = self.cluster.releases
        self.state.former_version = releases.version()
        self.state.back.serving = releases.serving_nodes()
        self.state.number = releases.next_number()

    def rehearse(self) -> None:
        """Try the upgrade and its reversal on a restored backup, and predict the downtime."""
        request = self.request
        if not self.cluster.setup.has_backups():
            return
        if request.release.install:
            # Move the schedulers and services off the node of the database's primary. The rehearsal
            # stops the application there to install the new version, which would otherwise cause an
            # unplanned failover.
            self.cluster.releases.vacate_primary()
        task = tasks.RehearseUpgrade(request.release, request.migrates)
        seconds = self.cluster.nodes.call(task, self.cluster.releases.follow_rehearsal)
        if seconds is not None:
            self.state.predicted_s = round(seconds + self.cluster.nodes.backup_s() + OVERHEAD_S)

    def roll(self) -> None:
        """Have one node after the other change its software and pass the health check."""
        state = self.state
        self.cluster.releases.roll_out(state.number, self.request.release, state.back.serving)
        self.cluster.nodes.begin_backup(allows_empty=False)

    def save_files_early(self) -> None:
        """Back up the files, so that the backup in the downtime needs only one scan."""
        self.cluster.nodes.call(tasks.BackUpFiles())

    def check_present_version(self) -> None:
        """Refuse to upgrade if the present version already fails the health check.

        The new version would fail the check for the same reason, and the upgrade would be undone
        after a needless downtime.
        """
        self.cluster.releases.await_servers(self.state.back.serving)

    def stop(self) -> None:
        """Stop the application. The backups keep running, because the files are saved next."""
        planned_s = 2 * (self.state.predicted_s or 0) + MARGIN_S
        self.cluster.downtime.begin(UpgradeApp.name, planned_s, keeps_backups=True)

    def resume(self) -> None:
        """After a failed upgrade, start the previous version for users, and begin a backup."""
        self.cluster.downtime.end()
        self.cluster.nodes.begin_backup()

    def stop_again(self) -> None:
        """Stop the application and its backups, before a failed upgrade is undone.

        A backup that ran during the undo could save half-restored files.
        """
        self.cluster.downtime.begin(UpgradeApp.name)

    def choose_restore_point(self) -> None:
        """Choose the time to which the data is restored if the upgrade fails.

        This time is after the users' last commit and before the migration.
        """
        # Refuse if an unreachable node may have missed the order to stop. If its network returned,
        # its users could write after the restore point, and with the old software.
        self.cluster.releases.require_no_stray()
        self.state.restore_point = self.cluster.database.next_second()

    def change_software(self) -> None:
        """Have all nodes install the new software, and back up the files meanwhile."""
        state = self.state
        began = time.monotonic()
        release = structs.replace(self.request.release, restore_point=state.restore_point)
        self.cluster.releases.add(state.number, release)
        state.snapshot = self.cluster.nodes.back_up_after(state.restore_point)
        self.cluster.releases.await_one_version()
        state.software_s = time.monotonic() - began

    def migrate(self) -> None:
        """Run the profile's migration on the primary's node, at most once."""
        began = time.monotonic()
        self.cluster.nodes.call(tasks.MigrateData())
        self.state.migration_s = time.monotonic() - began

    def end_migration(self) -> None:
        """End a migration that still runs, because it would go on to change the restored data."""
        self.stop_again()
        self.cluster.nodes.end_tasks()

    def try_new_version(self) -> None:
        """Start the servers and check their health, while users still get the maintenance page."""
        began = time.monotonic()
        self.cluster.downtime.start_servers()
        self.cluster.releases.await_servers(self.state.back.serving)
        self.state.start_s = time.monotonic() - began

    @property
    def _downgrade(self) -> "DowngradeSteps":
        state = self.state
        request = DowngradeApp(self.request.app, state.number, state.restore_point, state.snapshot)
        return DowngradeSteps(request, state.back, self.cluster, self.save)

    @property
    def _prediction(self) -> str:
        if self.state.predicted_s is None:
            return "no rehearsal is possible"
        if not self.request.migrates:
            return "the rehearsal has found no migration"
        return f"the rehearsal predicts a downtime of {format_duration(self.state.predicted_s)}"

    def after_success(self) -> str:
        """Name the old and the new version, and how long each part of the downtime took."""
        state = self.state
        if self.request.only_rehearses:
            return self._prediction
        version = self.cluster.releases.version()
        result = f"{self.request.app} has changed from version {state.former_version} to {version}"
        if not self.request.migrates:
            return result
        return (
            f"{result}; the files and the software took {state.software_s:.0f} s, the migration "
            f"{state.migration_s:.0f} s, the start {state.start_s:.0f} s"
        )

    def after_undo(self) -> str:
        """Say that the former version is back, or that the upgrade failed before any change."""
        if not self.state.back.is_withdrawn:
            return "nothing has changed"
        version = self.state.former_version
        return f"{self.request.app} has returned to version {version}, and has lost nothing"

    def if_unfinished(self) -> str:
        """Name the commands that end an unfinished upgrade."""
        return f"if the application stays stopped, {UNFINISHED_UPGRADE_REMEDY}"


class DowngradeSteps(StepList["DowngradeApp", "DowngradeState"]):
    """The steps of a downgrade.

    If the upgrade migrated the data, these are the steps of a restore, and the software is reverted
    before the application starts again.
    """

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order."""
        restore = self.restore
        yield Step("checking the application", self.note_servers)
        if not self.request.restore_point:
            yield Step("downgrading one node at a time", self.roll_back, commit=at_once)
            return
        yield Step("archiving the latest commits", restore.await_target)
        yield Step(
            "restoring beside the present data",
            restore.stage,
            undo={"removing the restored copy": restore.discard},
        )
        yield Step(
            "showing the maintenance page", self.stop, undo={"ending the downtime": restore.resume}
        )
        yield Step(
            "replacing the files",
            restore.replace_files_early,
            undo={"putting the former files back": restore.return_files},
        )
        yield Step("replacing the database", restore.replace_database, commit=restore.is_replaced)
        # Files are replaced on the node of the database's primary. If there was no primary before
        # the restore, `replace_files_early` did nothing, so replace the files now.
        yield Step("replacing the files, unless already done", restore.replace_files)
        yield Step("changing the software on all nodes", self.withdraw_release)
        yield Step("starting the application", self.cluster.downtime.end)
        yield Step("beginning a backup", self.cluster.nodes.begin_backup, is_optional=True)
        yield Step("waiting for the other nodes", self.cluster.releases.await_software)

    @property
    def restore(self) -> RestoreSteps:
        """The steps that restore the data to its state before the upgrade's migration."""
        own = self.request
        request = RestoreApp(
            own.app, own.restore_point, accepts_version=True, snapshot=own.snapshot
        )
        return RestoreSteps(request, self.state.restore, self.cluster, self.save)

    def note_servers(self) -> None:
        """Record which nodes serve users, and whether the application is stopped already."""
        self.state.serving = self.cluster.releases.serving_nodes()
        self.state.restore.former_order = self.cluster.downtime.order()

    def roll_back(self) -> None:
        """Revert the software on one node at a time, in the reverse order of the upgrade.

        If the upgrade failed, the last node that it changed is broken. The reverse order repairs
        that node first.
        """
        self.cluster.releases.roll_back(self.request.number, self.state.serving[::-1])
        self.state.is_withdrawn = True
        self.cluster.nodes.begin_backup(allows_empty=False)

    def stop(self) -> None:
        """Stop the application, and fail if an unreachable node may still be running it."""
        self.cluster.downtime.begin(DowngradeApp.name)
        self.cluster.releases.require_no_stray()

    def withdraw_release(self) -> None:
        """Remove the entry of the upgrade that is being undone from the configuration.

        Each node then reverts its software before it serves users again.
        """
        self.cluster.releases.withdraw(self.request.number)
        self.state.is_withdrawn = True

    def after_success(self) -> str:
        """Return the success message, which says whether the data was restored too."""
        is_restored = bool(self.request.restore_point)
        data = self.restore.after_success() if is_restored else "its data is unchanged"
        return f"{self.request.app} has its former version; {data}"

    def after_undo(self) -> str:
        """Say that nothing is lost."""
        return "nothing has changed"

    def if_unfinished(self) -> str:
        """Tell the operator how to finish the downgrade.

        Once the upgrade's entry is gone from the configuration, warn against repeating the command.
        A repetition would undo the upgrade before it too, and discard more data.
        """
        if self.state.is_withdrawn:
            return f"the upgrade is undone, so do not repeat the command; {START_REMEDY}"
        command = f"hamgr app downgrade --revision {self.request.number}"
        return f"see `hamgr status`, remove the cause, and run `{command}`"


OVERHEAD_S = 15
"""The seconds that hamgr's own steps take. They are added to the predicted downtime."""
MARGIN_S = 120
"""An alert is sent if the downtime exceeds twice the predicted time plus these seconds."""


class DowngradeState(Struct, forbid_unknown_fields=True):
    """The state that a downgrade saves between its steps."""

    serving: list[NodeName] = []
    """The nodes that served users when the operation began."""
    restore: RestoreState = field(default_factory=RestoreState)
    is_withdrawn: bool = False
    """Whether the entry of the upgrade being undone has been removed from the configuration."""


class UpgradeState(Struct, forbid_unknown_fields=True):
    """The state that an upgrade saves between its steps."""

    former_version: str = ""
    number: str = ""
    """The key of the new release in `StoredApp.releases`."""
    predicted_s: int | None = None
    """The downtime that the rehearsal predicts, or None without a rehearsal."""
    restore_point: int = 0
    """The Unix time to which the data returns if the upgrade is undone."""
    snapshot: str = ""
    """The ID of the backup that has the files as they were at `restore_point`."""
    software_s: float = 0.0
    migration_s: float = 0.0
    start_s: float = 0.0
    back: DowngradeState = field(default_factory=DowngradeState)
    """The state of the downgrade that undoes this upgrade if it fails."""


class UpgradeApp(AppProcedure, frozen=True):
    """Rehearses an upgrade, performs it, and returns to the former version if it fails."""

    name = "app upgrade"
    step_list = UpgradeSteps
    state_type = UpgradeState
    release: StoredRelease
    migrates: bool = True
    only_rehearses: bool = False

    def check(self, inputs: StatusInputs) -> str:
        """Refuse an unsafe upgrade, or return a warning about what users will notice.

        All nodes must have the same version. A migration also needs backups, from which the data is
        restored if it fails.
        """
        checks.require_changeable(inputs, self.app)
        servers = f"{self.app}-app"
        order = inputs.group_plan(servers).stop
        if order and order.until == self.name:
            raise OperationError("an upgrade is unfinished", UNFINISHED_UPGRADE_REMEDY)
        has_one_node = len(started_group(inputs, servers).nodes) == 1
        checks.require_one_version(inputs, self.app)
        takes_node_out = self.release.install or not self.migrates
        needed = 2 if takes_node_out and not has_one_node else 1
        if len(checks.usable_nodes(inputs, servers)) < needed:
            raise OperationError("too few nodes serve users to take one out", "see `hamgr status`")
        has_backups = bool(checks.find_application(inputs, self.app).backup_group)
        if self.migrates or self.only_rehearses:
            if not has_backups:
                raise OperationError(
                    "the rehearsal and the way back need backups",
                    "run `hamgr app configure --backup`",
                )
            checks.require_restorable(inputs, self.app)
        if has_one_node:
            return self._downtimes_of_one_node(has_backups)
        if self.only_rehearses:
            return ""
        if self.migrates:
            checks.require_no_stray(inputs, self.app)
            return "After a rehearsal, users will get a maintenance page during the migration."
        unverified = "" if has_backups else " Without backups, hamgr cannot rehearse that."
        return f"Both versions will serve users from the same database for a while.{unverified}"

    def _downtimes_of_one_node(self, has_backups: bool) -> str:
        times = []
        if self.release.install and has_backups:
            times.append("while the rehearsal installs, tries and reverts the new version")
        if not self.only_rehearses:
            times.append("during the upgrade")
        if not times:
            return ""
        return f"There is only one node, so users get a maintenance page {', and '.join(times)}."


class DowngradeApp(AppProcedure, frozen=True):
    """Undoes an upgrade: reverts the software, and restores the data if it was migrated."""

    name = "app downgrade"
    step_list = DowngradeSteps
    state_type = DowngradeState
    number: str
    restore_point: int = 0
    """The Unix time to which the data is restored, or 0 if the upgrade had no migration."""
    snapshot: str = ""
    """The ID of the backup of the files that the upgrade took before its migration. It is set only
    when a failed upgrade undoes itself; `hamgr app downgrade` selects the files by time."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless the application can be stopped, or restarted on one node at a time."""
        checks.require_changeable(inputs, self.app)
        if self.restore_point:
            checks.require_restorable(inputs, self.app)
            checks.require_no_stray(inputs, self.app)
        else:
            started_group(inputs, f"{self.app}-app")
        return ""
