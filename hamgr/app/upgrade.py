"""The upgrade of an application, and the return to the version before it.

With a migration, the application stays stopped or closed from before the restore point until the
new version has passed its check, so a return until then loses nothing (rule 34.6).
"""

import time
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial

from msgspec import json
from msgspec.structs import replace

from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.groups import check_stop
from hamgr.admin.operations.procedure import (
    Procedure,
    cluster_of,
    has_ended,
    is_down,
    require_no_trial,
    started_group,
)
from hamgr.admin.operations.revision import applied_record, await_revision
from hamgr.app.cluster.downtime import Downtime, find_application, run_job
from hamgr.app.cluster.releases import ReleaseChange, reports, running_on
from hamgr.app.edits import with_release, without_release
from hamgr.app.restart import RestartApp
from hamgr.app.restore import PLANNED_S, RestoreApp
from hamgr.client import jobs
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.config.apps.application import FILES_JOB, UPGRADE_JOB, URGENT
from hamgr.config.apps.table import StoredRelease
from hamgr.model.jobs import Run
from hamgr.model.types import GroupName
from hamgr.status.formatting import format_duration
from hamgr.status.inputs import StatusInputs
from hamgr.status.jobs import job_rows

OVERHEAD_S = 15
"""What hamgr's own steps add to the downtime."""
MARGIN_S = 120
"""The downtime is planned for twice the prediction, plus this time."""
_UNFINISHED = (
    "run `hamgr app downgrade` if the nodes have the new version, and otherwise "
    "`hamgr app start --force`"
)
_RELEASE = "release"
"""Once this step has a result, the software may have changed."""
_MIGRATING = "migration begun"
"""Once this step has a result, the data may have changed."""
_CHECKED = "checked"
"""Once this step has a result, users may have written with the new version."""


class UpgradeApp(Procedure, frozen=True):
    """Rehearses an upgrade, performs it, and returns to the former version if it fails."""

    name = "app upgrade"
    app: str
    release: StoredRelease
    migrates: bool = True
    only_rehearses: bool = False

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless the nodes have one version, and there can be a way back."""
        has_backups = _check_changeable(inputs, self.app)
        if (stop := inputs.group_plan(f"{self.app}-app").stop) and stop.until == self.name:
            raise OperationError(f"an upgrade is unfinished; {_UNFINISHED}")
        started_group(inputs, f"{self.app}-app")
        for node, report in reports(inputs, self.app).items():
            if report.problems or report.is_outdated:
                raise OperationError(f"{self.app} is not set up on {node}; see `hamgr status`")
        if len(_versions(inputs, self.app)) > 1:
            raise OperationError("the nodes have different versions; see `hamgr status`")
        needed = 2 if self.release.install or not self.migrates else 1
        if len(running_on(inputs, f"{self.app}-app")) < needed:
            raise OperationError("too few nodes serve users to take one out; see `hamgr status`")
        if self.migrates or self.only_rehearses:
            if not has_backups:
                raise OperationError(
                    "the rehearsal and the way back need backups; "
                    "run `hamgr app configure --backup`"
                )
            RestoreApp(self.app).check(inputs)
        if self.only_rehearses:
            return ""
        if self.migrates:
            _require_no_stray(inputs, self.app)
            return "After a rehearsal, users will get a maintenance page during the migration."
        unverified = "" if has_backups else " Without backups, hamgr cannot rehearse that."
        return f"Both versions will serve users from the same database for a while.{unverified}"

    def run(self, run: OperationAttempt) -> str:
        """Upgrade the application, and describe the result."""
        change = ReleaseChange(run, self.app)
        former = run.remember("version", lambda: self._version(run))
        serving = change.serving_nodes()
        predicted = run.remember("prediction", partial(self._rehearse, change))
        if predicted and self.migrates:
            text = f"the rehearsal predicts a downtime of {format_duration(float(predicted))}"
        else:
            text = (
                "the rehearsal has found no migration" if predicted else "no rehearsal is possible"
            )
        run.step(text, lambda: change.await_software([*change.app.nodes]))
        if self.only_rehearses:
            return text
        if self.migrates:
            # Check the present version first. If it fails too, the upgrade would be undone, and
            # users would have had a downtime for nothing.
            run.remember("healthy", lambda: change.await_servers(serving))
            times = self._migrate(change, serving, 2 * float(predicted) + MARGIN_S)
        else:
            times = ""
            change.roll(self._adding(run, self.release), serving)
        return f"{self.app} has changed from version {former} to {self._version(run)}{times}"

    def undo(self, run: OperationAttempt) -> str:
        """Return to the former version, unless users may have written to a migrated database."""
        change = ReleaseChange(run, self.app)
        downtime = Downtime(run, self.app)
        if run.result(_CHECKED) is not None:
            downtime.end()
            return "nothing was undone, as users may have worked; see `hamgr app downgrade`"
        if (number := run.result(_RELEASE)) is None:
            downtime.abandon()
            change.await_software([*change.app.nodes])
            return "nothing has changed"
        point = 0 if run.result(_MIGRATING) is None else int(run.result("restore point") or 0)
        back = DowngradeApp(self.app, number, point, run.result("snapshot") or "")
        nodes = change.serving_nodes()
        with run.part("going back"):
            if self.migrates:
                # Stop the servers before any step that can fail: the maintenance page ends with the
                # operation, and users would then reach a half-upgraded application.
                downtime.begin(self.name, run.checkpoint.planned_until - time.time())
                # End a migration that an earlier worker has started, or it would go on to change
                # the restored data.
                run.remember(
                    "migration ended", lambda: _end_job(run, change.app.group("db"), UPGRADE_JOB)
                )
                try:
                    back.while_stopped(run)
                except OperationError as error:
                    is_stopped = run.result("open") is None
                    raise OperationError(
                        f"{error}; {_UNFINISHED}" if is_stopped else str(error)
                    ) from None
            else:
                back.in_turn(run, nodes[::-1])
        return f"{self.app} has returned to version {run.result('version')}, and has lost nothing"

    def _rehearse(self, change: ReleaseChange) -> str:
        """Return the predicted downtime in seconds, or "" if no rehearsal is possible."""
        run = change.run
        app = change.app
        if not app.backup:
            return ""
        with run.part("rehearsal"):
            for node in running_on(run.inputs(), app.group("db")) if self.release.install else ():
                change.vacate(node)
        seconds = run.step(
            "rehearsing on a copy of the data",
            lambda: run_job(run, app.group("db"), UPGRADE_JOB, "rehearse").details.get("seconds"),
        )
        runs = (
            row.last_success for row in job_rows(run.inputs()) if row.group == app.group("backup")
        )
        backup_s = sum(each.ended_at - each.started_at for each in runs if each)
        return seconds and str(round(float(seconds) + backup_s + OVERHEAD_S))

    def _migrate(self, change: ReleaseChange, serving: list[str], planned_s: float) -> str:
        """Run the steps of the downtime, and describe their durations."""
        run = change.run
        downtime = Downtime(change.run, self.app)
        app = change.app
        downtime.begin(self.name, planned_s, keeps_backups=True)
        run.remember("no stray", lambda: _require_no_stray(run.inputs(), self.app))
        point = int(
            run.remember("restore point", lambda: _next_second(run.inputs(), app.group("db")))
        )

        def switch() -> None:
            digest = change.store(self._adding(run, replace(self.release, restore_point=point)))
            # End a scheduled backup in favour of an urgent one: its low priority would prolong the
            # downtime.
            _end_job(run, app.group("backup"), FILES_JOB)
            time.sleep(min(2.0, max(0.0, point + 1 - time.time())))
            back_up = partial(run_job, run, app.group("backup"), FILES_JOB, URGENT)
            run.remember("snapshot", lambda: back_up().details.get("snapshot", ""))
            await_revision(run, digest)
            change.await_software([*app.nodes])
            versions = _versions(run.inputs(), self.app)
            if len(versions) > 1:
                raise OperationError(f"the nodes have got the versions {' and '.join(versions)}")

        def start() -> None:
            downtime.start_servers()
            change.await_servers(serving)

        software = _timed(run, "saving the files, and changing the software on all nodes", switch)
        downtime.start_services()
        migration = _timed(run, "migrating", lambda: _run_migration(run, app.group("db")))
        started = _timed(run, "checking the new version", start)
        run.remember(_CHECKED, lambda: "")
        downtime.end()
        _back_up(run, self.app)
        return (
            f"; the files and the software took {software}, the migration {migration}, "
            f"the start {started}"
        )

    def _adding(self, run: OperationAttempt, release: StoredRelease) -> Callable[[str], str]:
        number = run.remember(_RELEASE, lambda: str(applied_record(run.run_dir).revision + 1))
        return partial(with_release, name=self.app, number=number, release=release)

    def _version(self, run: OperationAttempt) -> str:
        return " and ".join(_versions(run.inputs(), self.app)) or "unknown"


class DowngradeApp(Procedure, frozen=True):
    """Withdraws a release, and returns the data to the time before its migration."""

    name = "app downgrade"
    app: str
    number: str
    restore_point: int = 0
    snapshot: str = ""
    """That of `RestoreApp`, if users have not been let in since the upgrade began."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless the application can be stopped, or restarted on one node at a time."""
        _check_changeable(inputs, self.app)
        if self.restore_point:
            RestoreApp(self.app).check(inputs)
            _require_no_stray(inputs, self.app)
        else:
            started_group(inputs, f"{self.app}-app")
        return ""

    def run(self, run: OperationAttempt) -> str:
        """Return to the former version."""
        if self.restore_point:
            notes = self.while_stopped(run)
        else:
            notes = self.in_turn(run, ReleaseChange(run, self.app).serving_nodes())
        return f"{self.app} has its former version; {notes}"

    def undo(self, run: OperationAttempt) -> str:
        """Finish once the software or the data has changed, because they must match."""
        if run.result("replaced" if self.restore_point else "spared") is not None:
            return self.run(run)
        return self._restore.undo(run) if self.restore_point else "nothing has changed"

    def while_stopped(self, run: OperationAttempt) -> str:
        """Run the steps behind the maintenance page, which the caller may have begun."""
        change = ReleaseChange(run, self.app)
        downtime = Downtime(run, self.app)
        notes = ""
        if self.restore_point:
            self._restore.await_target(run)
            self._restore.prepare(run)
        downtime.begin(self.name, PLANNED_S)
        # Skip this check when undoing a failed upgrade: that has made it already, and the servers
        # have not been open since.
        if not run.checkpoint.failure:
            run.remember("no stray", lambda: _require_no_stray(run.inputs(), self.app))
        if self.restore_point:
            notes = self._restore.replace(run)
        digest = change.store(self._withdrawal)
        run.step("changing the software on all nodes", lambda: await_revision(run, digest))
        change.clear_failures()
        downtime.end()
        _back_up(run, self.app)
        run.remember("software", lambda: change.await_software([*change.app.nodes]))
        return notes

    def in_turn(self, run: OperationAttempt, nodes: list[str]) -> str:
        """Run the steps on one node at a time."""
        ReleaseChange(run, self.app).roll(self._withdrawal, nodes)

        def unrestarted() -> str:
            """A node that has kept the former version has had other settings in between."""
            found = reports(run.inputs(), self.app)
            return " ".join(node for node in found if found[node].needs_restart)

        if run.remember("unrestarted", unrestarted):
            with run.part("restart"):
                RestartApp(self.app).run(run)
        return "its data is unchanged"

    @property
    def _restore(self) -> RestoreApp:
        return RestoreApp(
            self.app, self.restore_point, accepts_version=True, snapshot=self.snapshot
        )

    def _withdrawal(self, text: str) -> str:
        return without_release(text, self.app, self.number)


def _check_changeable(inputs: StatusInputs, app: str) -> bool:
    """Refuse during maintenance or a trial. Return whether the application has backups."""
    found = find_application(inputs, app)
    check_stop(inputs, [name for name in found.groups if cluster_of(inputs).group(name)])
    require_no_trial(inputs)
    return bool(found.backup_group)


def _require_no_stray(inputs: StatusInputs, app: str) -> None:
    """Refuse if an unreachable node could serve its own clients with the wrong version.

    Without an address, each proxy has clients, and a node can reach the database before ZooKeeper.
    """
    servers = cluster_of(inputs).group(f"{app}-app")
    if not servers or cluster_of(inputs).group(f"{app}-address"):
        return
    for node in servers.nodes:
        if is_down(inputs, node) and not has_ended(inputs, node):
            raise OperationError(
                f"{node} is unreachable, and its users would get another version than the data "
                f"has; repair it, or switch it off and run `hamgr fence --confirm {node}`"
            )


def _versions(inputs: StatusInputs, app: str) -> list[str]:
    return sorted({each.version for each in reports(inputs, app).values() if not each.is_outdated})


def _next_second(inputs: StatusInputs, database: GroupName) -> str:
    """Return a Unix time after all commits. The primary's clock may be ahead of this node's."""
    clocks = (inputs.agents[node].wall_clock for node in running_on(inputs, database))
    return str(
        int(max([time.time(), *(datetime.fromisoformat(c).timestamp() for c in clocks)])) + 1
    )


def _run_migration(run: OperationAttempt, group: GroupName) -> None:
    """Within a step, run the migration at most once, since a half of it may not be repeatable."""
    may_have_begun = run.result(_MIGRATING) is not None
    run.remember(_MIGRATING, lambda: "")

    def begin() -> str:
        if may_have_begun:
            raise OperationError("the leader has failed at the start of the migration")
        try:
            return json.encode(jobs.start(run.run_dir, group, UPGRADE_JOB, ["migrate"])).decode()
        except (AgentDown, AgentRefused) as error:
            raise OperationError(f"the migration has not started: {error}") from None

    run_job(run, group, UPGRADE_JOB, only=json.decode(run.remember("migration", begin), type=Run))


def _end_job(run: OperationAttempt, group: GroupName, name: str) -> None:
    with suppress(AgentDown, AgentRefused):
        last = jobs.cancel(run.run_dir, group, name)
        jobs.follow(run.run_dir, group, name, last, lambda _: None)


def _timed(run: OperationAttempt, text: str, action: Callable[[], None]) -> str:
    def timed() -> str:
        began = time.monotonic()
        action()
        return f"{time.monotonic() - began:.0f} s"

    return run.step(text, timed)


def _back_up(run: OperationAttempt, app: str) -> None:
    """Begin a backup, which records the version, and the files as they are now."""
    with suppress(AgentDown, AgentRefused):
        jobs.start(run.run_dir, f"{app}-backup", FILES_JOB, ("allow-empty",))
