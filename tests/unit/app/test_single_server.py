"""The generated groups of an application with one active server, in the real engines."""

import pytest
from msgspec.structs import replace

from hamgr.app.restart import RestartApp
from hamgr.app.upgrade import UpgradeApp
from hamgr.config.apps.stored import release_numbers
from hamgr.config.apps.table import StoredRelease
from hamgr.config.specs import group_specs
from hamgr.drivers.checks.settings import broken_attribute
from hamgr.model.events import AttributeChanged
from hamgr.model.types import SECOND
from tests.unit.admin.operations import conftest
from tests.unit.admin.operations.outcomes import done
from tests.unit.app.operated_site import GROUPS, TABLES, OperatedSite
from tests.unit.config.applications import MINIMAL, SINGLE_SERVER, stored_text, valid
from tests.unit.engine.script_runner import _spec

pytestmark = pytest.mark.ci

RELEASE = StoredRelease(install="new", revert="old")
KEYS = f'{SINGLE_SERVER}scheduler.loop.command = "/bin/loop"\ndirectory.data = {{}}\n'
TEXT = stored_text(TABLES, KEYS + MINIMAL)


class Site(OperatedSite):
    """Only the new version can fail its health check."""

    @property
    def is_new(self):
        return bool(release_numbers(self.record.document))

    def health_error(self):
        return super().health_error() if self.is_new else ""


@pytest.fixture
def site(start, monkeypatch):
    plain = _spec(services="s:unit", interval="200ms")
    used = (each for each in group_specs(valid(TEXT)) if each.name in (*GROUPS, "crm-jobs"))
    services = plain.groups[0].services
    groups = tuple(replace(each, services=services, quiesce_timeout=0) for each in used)
    monkeypatch.setattr(conftest, "_spec", lambda **_: replace(plain, groups=groups))
    site = Site(start, monkeypatch)
    site.record = replace(site.record, document=TEXT)
    site.cluster.advance(2 * SECOND)
    assert places(site) == {"db": "n1", "app": "n1", "jobs": "n1"}
    return site


def places(site):
    running = site.cluster.running()
    return {
        part: " ".join(node for node, group, _ in running if group == f"crm-{part}")
        for part in ("db", "app", "jobs")
    }


@pytest.mark.parametrize("cause", ["broken", "switchover"])
def test_server_and_scheduler_move_together_without_the_database(site, cause):
    if cause == "broken":
        mark = AttributeChanged(name=broken_attribute(("crm-app", "web")), value="1")
        site.cluster.deliver("n1", mark)
    else:
        site.cluster.ask("switchover", group="crm-app")
    site.cluster.advance(6 * SECOND)
    assert places(site) == {"db": "n1", "app": "n2", "jobs": "n2"}


def test_failover_follows_the_database(site):
    site.cluster.crash("n1")
    site.cluster.advance(8 * SECOND)
    assert all(nodes.endswith("n2") for nodes in places(site).values())


def test_server_stays_through_a_switchover_of_the_database_and_a_restart(site):
    site.cluster.ask("switchover", group="crm-db", node="n3")
    site.cluster.advance(SECOND)
    assert places(site) == {"db": "n3", "app": "n1", "jobs": "n1"}
    done(site.cluster, RestartApp("crm"))
    assert places(site) == {"db": "n3", "app": "n1", "jobs": "n1"}


def test_server_starts_beside_the_primary_after_its_trial_in_an_adoption(site):
    cluster = site.cluster
    spec = cluster.spec
    early = (spec.group("crm-data"), spec.group("crm-db"))
    cluster.configure(replace(spec, groups=early), cluster.engines)
    cluster.ask("switchover", group="crm-db", node="n3")
    cluster.advance(2 * SECOND)
    plan, _ = cluster.tree["plan"]
    assert not places(site)["app"]
    assert "crm-app" not in plan.groups or not plan.groups["crm-app"].grants
    cluster.configure(spec, cluster.engines)
    cluster.advance(2 * SECOND)
    assert places(site) == {"db": "n3", "app": "n3", "jobs": "n3"}


@pytest.mark.parametrize("migrates", [False, True])
@pytest.mark.parametrize("failing", ["", "health"])
def test_upgrade_ends_with_one_working_server(site, migrates, failing):
    site.failing = failing
    report = site.cluster.operate(UpgradeApp("crm", RELEASE, migrates=migrates))
    assert report.state == ("failed" if failing else "done"), report.reason
    site.cluster.advance(SECOND)
    assert site.is_served and site.is_new == (not failing)
    assert places(site)["app"] == places(site)["jobs"] in ("n1", "n2", "n3")
