"""A change of the settings with which a process does not work is undone, in the real engines."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr.admin.operations import execution
from hamgr.app.cluster import settings
from hamgr.app.configure import ConfigureApp
from hamgr.app.drafts import changes
from hamgr.app.node.restart_marker import update_marker
from hamgr.app.restart import RestartApp, StopApp
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.config.revisions import pack
from hamgr.config.specs import group_specs
from hamgr.control import text_hash
from hamgr.model.records import Proposal
from hamgr.model.types import SECOND, Role
from tests.unit.admin.operations import conftest
from tests.unit.app.operated_site import GROUPS, TABLES, OperatedSite
from tests.unit.config.applications import (
    CLUSTER,
    MINIMAL,
    ONE_NODE,
    SINGLE_SERVER,
    stored_text,
    valid,
)
from tests.unit.engine.script_runner import _spec

pytestmark = pytest.mark.ci

PROFILE = 'scheduler.loop.command = "/bin/loop"\ndirectory.data = {}\n' + MINIMAL
TEXTS = {
    "one node": stored_text(TABLES, PROFILE).replace(CLUSTER, ONE_NODE),
    "rolling": stored_text(TABLES, PROFILE),
    "single server": stored_text(TABLES, SINGLE_SERVER + PROFILE),
}


class Site(OperatedSite):
    """A comment in the configuration names the action that fails with it."""

    def fails(self, name):
        return f"# breaks {name}\n" in self.record.document

    def configure(self, broken, is_undo=False):
        text = f"# breaks {broken}\n{self.text}"
        self.record = replace(self.record, proposal=Proposal(id="p", by="me", packed=pack(text)))
        revision = self.record.revision
        return self.cluster.operate(
            ConfigureApp("crm", text_hash(text), revision, revision, is_undo)
        )

    def instances(self):
        return sorted(group for _, group, _ in self.cluster.running())


@pytest.fixture(params=TEXTS)
def site(request, start, monkeypatch):
    text = TEXTS[request.param]
    plain = _spec(services="s:unit", interval="200ms", nodes=str(len(valid(text).node)))
    (service,) = plain.groups[0].services
    groups = tuple(
        replace(each, services=(replace(service, name=each.name),), quiesce_timeout=0)
        for each in group_specs(valid(text))
        if each.name in (*GROUPS, "crm-jobs")
    )
    monkeypatch.setattr(conftest, "_spec", lambda **_: replace(plain, groups=groups))
    site = Site(start, monkeypatch)
    site.text = text
    site.record = replace(site.record, document=text)
    monkeypatch.setattr(site.cluster, "_fails", lambda node, action: site.fails(action))
    monkeypatch.setattr(settings, "check_server", lambda *_: site.health_error())
    monkeypatch.setattr(settings, "time", execution.time)
    monkeypatch.setattr(settings, "STABLE_S", 0.3)
    monkeypatch.setattr(settings, "CHECK_S", 0.3)
    site.cluster.advance(2 * SECOND)
    return site


@pytest.mark.parametrize("broken", ["nothing", "start:crm-app", "start:crm-jobs", "health"])
@pytest.mark.parametrize("is_killed", [False, True])
def test_change_stays_only_if_the_application_works(site, broken, is_killed):
    cluster = site.cluster
    before, began = site.instances(), cluster.now
    servers = []

    def on_save():
        servers.append(site.instances().count("crm-app"))
        return is_killed and cluster.saved % 7 == 0

    cluster.on_save = on_save
    report = site.configure(broken)
    assert report.state == ("done" if broken == "nothing" else "failed"), report.reason
    assert "could not be undone" not in report.reason
    assert (site.record.document == site.text) == (broken != "nothing")
    assert site.instances() == before
    assert min(servers) >= before.count("crm-app") - 1
    assert cluster.now - began < cluster.timeout_s * SECOND
    if broken == "start:crm-app":
        assert not any("n2" in line or "n3" in line for line in report.log)


@pytest.mark.parametrize("site", ["rolling"], indirect=True)
def test_server_that_was_starting_during_the_undo_starts_once_more(site, monkeypatch):
    running_on = settings.running_on
    reads = []

    def reports(*_):
        return {"n1": Mock(needs_restart=True, problems=())}

    def late(inputs, group):
        # n1 is still starting at the first few looks after the former text has returned.
        if site.record.revision > first + 1:
            reads.append(group)
        return [n for n in running_on(inputs, group) if n != "n1" or not 0 < len(reads) < 5]

    first = site.record.revision
    monkeypatch.setattr(settings, "reports", reports)
    monkeypatch.setattr(settings, "running_on", late)
    report = site.configure("start:crm-app")
    assert "could not be undone" not in report.reason
    assert sum("n1: draining" in line for line in report.log) == 2


def test_broken_application_can_be_repaired(site):
    before = site.instances()
    site.record = replace(site.record, document=f"# breaks start:crm-app\n{site.text}")
    site.cluster.timeout_s = 4
    assert site.cluster.operate(RestartApp("crm")).state == "failed"
    report = site.configure("nothing")
    assert report.state == "done", report.reason
    assert site.instances() == before


@pytest.mark.parametrize(
    ("is_undo", "broken"), [(False, "nothing"), (True, "nothing"), (True, "health")]
)
def test_servers_that_keep_crashing_do_not_bring_their_settings_back(site, is_undo, broken):
    cluster = site.cluster
    before, revision = site.instances(), site.record.revision
    site.record = replace(site.record, document=f"# breaks {broken}\n# former\n{site.text}")

    def servers():
        return {key for key in cluster.running() if key[1] == "crm-app"}

    for _ in range(2):
        cluster.roles.update(dict.fromkeys(servers(), Role.STOPPED))
        cluster.advance(3 * SECOND)
    outdated = servers()
    assert outdated

    def crash_after_the_change():
        if site.record.revision > revision and outdated:
            cluster.roles.update(dict.fromkeys(outdated, Role.STOPPED))
            outdated.clear()

    cluster.on_save = crash_after_the_change
    report = site.configure(broken, is_undo)
    assert report.state == "done", report.reason
    assert site.record.revision == revision + 1
    cluster.advance(SECOND)
    assert site.instances() == before


@pytest.mark.parametrize("site", ["rolling"], indirect=True)
def test_undo_that_breaks_working_servers_is_reversed(site):
    assert site.configure("start:crm-app", is_undo=True).state == "failed"
    assert site.record.document == site.text


@pytest.mark.parametrize("broken", ["start:crm-app", "health"])
def test_undo_that_breaks_serving_servers_is_reversed_after_a_crash(site, broken):
    cluster = site.cluster
    before = site.instances()
    cluster.roles[min(key for key in cluster.running() if key[1] == "crm-app")] = Role.STOPPED
    cluster.advance(3 * SECOND)
    assert site.configure(broken, is_undo=True).state == "failed"
    assert site.record.document == site.text
    assert site.instances() == before


def test_stopped_application_stays_stopped(site):
    site.cluster.operate(StopApp("crm"))
    assert site.configure("nothing").state == "done"
    assert not site.is_served


@pytest.mark.parametrize("site", ["one node"], indirect=True)
def test_command_reports_the_cause_and_the_output(site, monkeypatch):
    text = f"# breaks start:crm-app\n{site.text}"
    diff = Mock(document=text, rollback_obstacle="", applied=Mock(record=site.record))
    site.record = replace(site.record, proposal=Proposal(id="p", by="me", packed=pack(text)))
    monkeypatch.setattr(changes.AppChanges, "_compare", lambda *_: diff)
    monkeypatch.setattr(changes.ConfigClient, "read_from_agent", lambda _: site)
    monkeypatch.setattr(changes, "propose", lambda *_: (site.record, ()))
    monkeypatch.setattr(changes, "_last_output", lambda *_: ["invalid port"])
    operate = site.cluster.operate
    monkeypatch.setattr(
        changes.tracking, "begin", lambda _, o: operate(ConfigureApp(**o.arguments))
    )
    lines = []
    draft = changes.AppDraft("crm", text, valid(text), AppSecrets(), 1)
    with pytest.raises(AppError, match="n1"):
        changes.AppChanges(Path(), 20, lines.append)._apply_with_restart(draft)
    assert "invalid port" in lines[-1]


def test_unit_needs_no_restart_once_its_settings_are_back(tmp_path):
    marker = tmp_path / "outdated"
    for before, after in ("ab", "bc", "cb", "ba", "ab"):
        update_marker(marker, {"file": before}, {"file": after})
        assert marker.exists() == (after != "a")
