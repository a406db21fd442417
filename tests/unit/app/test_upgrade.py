"""Users get only software that matches the data, wherever the worker dies or a step fails."""

import itertools

import pytest

from hamgr.admin.operations.execution import OperationError
from hamgr.app import tasks
from hamgr.app.upgrade import DowngradeApp, UpgradeApp
from hamgr.config.apps.stored import release_numbers
from hamgr.config.apps.table import StoredRelease
from hamgr.model.types import SECOND
from tests.unit.admin.operations.outcomes import done
from tests.unit.app.operated_site import OperatedSite

pytestmark = pytest.mark.ci

RELEASE = StoredRelease(install="new", revert="old")


class Site(OperatedSite):
    """Knows the versions of the software and of the data."""

    needs_migration = True

    @property
    def is_new(self):
        return bool(release_numbers(self.record.document))

    @property
    def version(self):
        return str(1 + self.is_new)

    @property
    def migrations(self):
        return len(self.sent(tasks.MigrateData))

    @property
    def is_migrated(self):
        return bool(self.migrations) and not self.restores

    def health_error(self):
        return super().health_error() if self.is_new else ""

    def verify(self):
        assert not (self.is_served and self.needs_migration) or self.is_new == self.is_migrated


@pytest.fixture
def site(start, monkeypatch):
    return Site(start, monkeypatch)


@pytest.mark.parametrize("period", [3, 4, 7])
def test_migration_runs_at_most_once_although_the_worker_keeps_dying(site, period):
    saves = itertools.count(1)
    site.cluster.on_save = lambda: next(saves) % period == 0
    state = site.cluster.operate(UpgradeApp("crm", RELEASE)).state
    assert site.migrations <= 1 and site.is_served
    assert site.is_new == site.is_migrated == (state == "done")


def test_next_worker_awaits_the_result_of_a_running_migration(site):
    deaths, site.failing = [True], "MigrateData"
    site.cluster.on_save = lambda: site.migrations and deaths and deaths.pop()
    assert site.cluster.operate(UpgradeApp("crm", RELEASE)).state == "failed"
    assert site.is_served and not site.is_new and not deaths


def test_backup_in_the_downtime_follows_one_while_users_are_served(site):
    backups = []

    def note(request):
        if isinstance(request, tasks.BackUpFiles):
            backups.append((site.is_served, request.users_wait))

    site.execute = note
    done(site.cluster, UpgradeApp("crm", RELEASE))
    assert backups == [(True, False), (False, True)]


def test_failed_early_backup_disturbs_no_user(site):
    site.failing = "BackUpFiles"
    assert site.cluster.operate(UpgradeApp("crm", RELEASE)).state == "failed"
    assert site.is_served and not site.is_new and not site.cluster.nodes_logging("RUN stop")


@pytest.mark.parametrize("failing", ["RehearseUpgrade", "BackUpFiles", "MigrateData", "health"])
def test_failure_ends_with_the_former_version(site, failing):
    def fail_unless_early_backup(request):
        site.failing = "" if request == tasks.BackUpFiles(users_wait=False) else failing

    site.execute = fail_unless_early_backup
    assert site.cluster.operate(UpgradeApp("crm", RELEASE)).state == "failed"
    assert site.is_served and not site.is_new and not site.is_migrated
    assert bool(site.cluster.nodes_logging("RUN stop")) == (failing != "RehearseUpgrade")


def test_failed_return_keeps_users_out_until_a_downgrade(site):
    site.failing = "health held"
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
    site.cluster.operate(UpgradeApp("crm", RELEASE))
    assert site.cluster.on_save is not fail
    assert site.is_served and site.is_new and site.is_migrated


@pytest.mark.parametrize("failing", ["", "health"])
def test_upgrade_without_a_migration_keeps_the_data(site, failing):
    site.failing, site.needs_migration = failing, False
    state = site.cluster.operate(UpgradeApp("crm", RELEASE, migrates=False)).state
    assert (state == "done") == site.is_new == (not failing) and not site.migrations
