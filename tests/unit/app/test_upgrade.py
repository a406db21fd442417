"""Users get only software that matches the data, wherever the worker dies or a step fails."""

import itertools
import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from hamgr.admin.operations import execution
from hamgr.admin.operations.execution import OperationError
from hamgr.app import upgrade as app_upgrade
from hamgr.app.cluster import releases
from hamgr.app.restore import RestoreApp
from hamgr.app.upgrade import DowngradeApp, UpgradeApp
from hamgr.client import agent
from hamgr.config.apps.stored import release_numbers
from hamgr.config.apps.table import StoredRelease
from hamgr.model.jobs import JobReply, Run, RunState, Trigger
from hamgr.model.probes import Expectations, ExpectedApplication
from hamgr.model.records import ConfigRecord
from hamgr.model.types import SECOND
from hamgr.ports import AppReport
from tests.unit.admin.operations.outcomes import done
from tests.unit.config.applications import TABLE, stored_text

pytestmark = pytest.mark.quick

GROUPS = ("crm-db", "crm-data", "crm-app", "crm-backup")
APP = ExpectedApplication(
    name="crm",
    url="",
    is_installed=True,
    groups=GROUPS,
    parts={"database": ("crm-db",)},
    backup_group="crm-backup",
)
BACKUP = 'backup = { repository = "/srv/backup", encryption_key_file = "/etc/key" }\n'
RELEASE = StoredRelease(install="new", revert="old")


class Site:
    """Stands in for the revision, the nodes' software, the jobs and the restore."""

    def __init__(self, cluster, monkeypatch):
        self.cluster, self.migrations, self.is_migrated, self.failing = cluster, 0, False, ""
        self.record = ConfigRecord(revision=1, document=stored_text(TABLE + BACKUP))
        self.needs_migration, cluster.amend_status = True, self._amend
        monkeypatch.setattr(agent, "run", self._command)
        monkeypatch.setattr(agent, "configuration", lambda _: SimpleNamespace(applied=self.record))
        monkeypatch.setattr(releases, "check_health", self._health)
        monkeypatch.setattr(releases, "time", execution.time)
        clock = SimpleNamespace(**vars(execution.time), time=time.time)
        monkeypatch.setattr(app_upgrade, "time", clock)
        for step in ("await_target", "prepare"):
            monkeypatch.setattr(RestoreApp, step, lambda *_: None)
        monkeypatch.setattr(RestoreApp, "replace", self._restore)

    @property
    def is_new(self):
        return bool(release_numbers(self.record.document))

    @property
    def is_served(self):
        requests = (each for path, (each, _) in self.cluster.tree.items() if "requests/" in path)
        is_closed = any(
            r.state == "open" and r.operation and r.operation.checkpoint.closed for r in requests
        )
        return not is_closed and any(group == "crm-app" for _, group, _ in self.cluster.running())

    def _health(self, app, origin):
        return "sick" if self.is_new and "health" in self.failing else ""

    def _restore(self, run):
        if "restore" in self.failing:
            raise OperationError("no repository")
        self.is_migrated = False
        return run.remember("replaced", lambda: "")

    def _amend(self, status):
        return replace(
            status,
            process=replace(status.process, config_digest=self.record.digest),
            apps={"crm": AppReport(version=str(1 + self.is_new))},
            expected=Expectations(backups=(("crm-db", "db"),), applications=(APP,)),
            wall_clock=datetime.now(UTC).isoformat(),
        )

    def _command(self, run_dir, request, *rest):
        assert not (self.is_served and self.needs_migration) or self.is_new == self.is_migrated
        if request["do"] == "apply":
            self.record = request["config"]
            return None
        if request["do"] != "job":
            return self.cluster.command(run_dir, request, *rest)
        job = request["request"]
        action = "migrate" if job.action == "query" else " ".join((job.name, *job.arguments))
        if job.action == "cancel":
            return to_builtins(JobReply(refusal="it does not run"))
        if job.arguments == ("migrate",):
            self.migrations, self.is_migrated = self.migrations + 1, True
        state = (
            RunState.FAILED if {*action.split()} & {*self.failing.split()} else RunState.SUCCEEDED
        )
        run = Run(id=1, node="n1", trigger=Trigger.REQUEST, state=state, details={"seconds": "5"})
        return to_builtins(JobReply(run=run))


@pytest.fixture
def site(start, monkeypatch):
    return Site(start(groups=",".join(GROUPS), services="s:unit", clone="crm-app"), monkeypatch)


@pytest.mark.parametrize("period", [3, 4, 7])
def test_migration_runs_at_most_once_although_the_worker_keeps_dying(site, period):
    saves = itertools.count(1)
    site.cluster.on_save = lambda: next(saves) % period == 0
    state = site.cluster.operate(UpgradeApp("crm", RELEASE)).state
    assert site.migrations <= 1 and site.is_served
    assert site.is_new == site.is_migrated == (state == "done")


def test_next_worker_awaits_the_result_of_a_running_migration(site):
    deaths, site.failing = [True], "migrate"
    site.cluster.on_save = lambda: site.migrations and deaths and deaths.pop()
    assert site.cluster.operate(UpgradeApp("crm", RELEASE)).state == "failed"
    assert site.is_served and not site.is_new and not deaths


@pytest.mark.parametrize("failing", ["rehearse", "files", "migrate", "health"])
def test_failure_ends_with_the_former_version(site, failing):
    site.failing = failing
    assert site.cluster.operate(UpgradeApp("crm", RELEASE)).state == "failed"
    assert site.is_served and not site.is_new and not site.is_migrated
    assert bool(site.cluster.nodes_logging("RUN stop")) == (failing != "rehearse")


def test_failed_return_keeps_users_out_until_a_downgrade(site):
    site.failing = "health restore"
    assert site.cluster.operate(UpgradeApp("crm", RELEASE)).state == "failed"
    assert (
        not site.is_served and site.cluster.operate(UpgradeApp("crm", RELEASE)).state == "refused"
    )
    site.failing = ""
    done(site.cluster, DowngradeApp("crm", "2", 1))
    assert site.is_served and not site.is_new


@pytest.mark.parametrize("is_late", [False, True])
def test_unreachable_node_with_clients_of_its_own_must_be_confirmed_off(site, is_late):
    def fail():
        site.cluster.on_save = lambda: None
        site.cluster.crash("n3")
        site.cluster.advance(5 * SECOND)

    if is_late:
        site.cluster.on_save = fail
    else:
        fail()
    report = site.cluster.operate(UpgradeApp("crm", RELEASE))
    assert report.state == ("failed" if is_late else "refused") and "n3" in report.reason
    assert site.is_served and not site.is_new and not site.migrations
    member, _ = site.cluster.tree["members/n3"]
    site.cluster.ask("down", node="n3", incarnation=member.incarnation)
    site.cluster.advance(SECOND)
    done(site.cluster, UpgradeApp("crm", RELEASE))


def test_nothing_is_undone_once_users_can_write(site):
    def fail():
        if site.is_new and site.is_served:
            site.cluster.on_save = lambda: None
            raise OperationError("a late step fails")

    site.cluster.on_save = fail
    assert site.cluster.operate(UpgradeApp("crm", RELEASE)).state == "failed"
    assert site.is_served and site.is_new and site.is_migrated


@pytest.mark.parametrize("failing", ["", "health"])
def test_upgrade_without_a_migration_keeps_the_data(site, failing):
    site.failing, site.needs_migration = failing, False
    state = site.cluster.operate(UpgradeApp("crm", RELEASE, migrates=False)).state
    assert (state == "done") == site.is_new == (not failing) and not site.migrations
