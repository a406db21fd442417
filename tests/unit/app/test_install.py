"""An installation, an adoption and a site recovery, run against real engines."""

import itertools
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamgr.admin.changes.configuration import ConfigClient, StateUnknown
from hamgr.admin.operations.revision import valid_config
from hamgr.app import tasks
from hamgr.app.adopt import AdoptApp
from hamgr.app.cluster import setup
from hamgr.app.drafts import changes as install
from hamgr.app.install import InstallApp
from hamgr.app.recover import RecoverApp
from hamgr.client.agent import AgentDown
from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import REMOVED, StoredAdoption
from hamgr.control import Timeline
from hamgr.model.database.state import State
from hamgr.model.database.summary import MemberSummary
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode
from tests.support.dashboard.scenes import SCENES
from tests.unit.admin.operations.conftest import WorkerKilledError
from tests.unit.admin.operations.outcomes import done
from tests.unit.app.operated_site import TABLES, OperatedSite
from tests.unit.config.applications import stored_text

pytestmark = pytest.mark.ci


def test_command_waits_for_an_agent_that_is_starting(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    failures = ["the agent is not running"] * 2
    ready = StatusInputs.from_agent(SCENES["app"].status(1.9e9, 30, Timeline()))

    def inputs(_: ConfigClient) -> StatusInputs:
        if failures:
            raise StateUnknown(failures.pop())
        return ready

    monkeypatch.setattr(install, "POLL_S", 0)
    monkeypatch.setattr(ConfigClient, "inputs", inputs)
    monkeypatch.setattr(install.AppChanges, "applied", lambda _: None)
    with pytest.raises(StateUnknown):
        install.AppChanges(tmp_path, -1, lambda _: None).await_leader()
    install.AppChanges(tmp_path, 30, lambda _: None).await_leader()
    assert not failures


class Site(OperatedSite):
    """Begins with a stored table. The engines have all groups at each stage."""

    is_old_serving = True

    def __init__(self, start, monkeypatch):
        omitted = "crm-db:s,crm-data:db,crm-app:db,crm-backup:db"
        super().__init__(start, monkeypatch, "db:replica,s:unit", omit=omitted)
        self.replicas = tuple(MemberSummary(node=n, state=State.STREAMING) for n in ("n2", "n3"))
        self.cluster.timeout_s = 3
        self.record = replace(self.record, document=stored_text(TABLES, stage=REMOVED))
        self.at_commit = lambda record: None
        monkeypatch.setattr(setup, "build_status", self._status)
        monkeypatch.setattr(setup, "SETTLE_S", 1)

    @property
    def config(self):
        return valid_config(self.record.document)

    @property
    def is_installed(self):
        return self.config.application("crm").is_installed

    def execute(self, request):
        assert not self.is_installed
        if isinstance(request, tasks.StopOldInstallation | tasks.ResumeOldInstallation):
            self.is_old_serving = isinstance(request, tasks.ResumeOldInstallation)

    def command(self, run_dir, command, *rest):
        is_new = command["do"] == "apply" and command["config"].revision > self.record.revision
        if is_new and valid_config(command["config"].document).application("crm").is_installed:
            self.at_commit(command["config"])
        return super().command(run_dir, command, *rest)

    def _status(self, inputs):
        about = SimpleNamespace(group="crm-proxy")
        served = SimpleNamespace(code=ProblemCode.END_TO_END_FAILING, about=about)
        return replace(build_status(inputs), met=() if self.fails("proxy") else (served,))


@pytest.fixture
def site(start, monkeypatch):
    return Site(start, monkeypatch)


@pytest.fixture
def old(site):
    adoption = StoredAdoption(
        node="n1", product="postgresql", port=5432, cluster="main", database="old", user="app_crm"
    )
    stored = site.config.stored
    stored = replace(stored, app={"crm": replace(stored.app["crm"], adoption=adoption)})
    site.record = replace(site.record, document=with_stored(site.record.document, stored))
    return site


@pytest.mark.parametrize("failing", ["", "InitializeData", "proxy"])
def test_alerts_begin_once_the_servers_have_started(site, failing):
    site.failing = failing
    report = site.cluster.operate(InstallApp("crm", enables_alerts=True))
    assert (report.state == "done") == bool(site.config.alerts.urls_file) == (not failing), report
    assert site.is_installed == (failing != "InitializeData")


def test_second_installation_leaves_the_first_alone(site):
    done(site.cluster, InstallApp("crm"))
    before = site.record
    assert site.cluster.operate(InstallApp("crm")).state == "failed"
    assert site.record == before and site.sent(tasks.CreateRepository)


def test_recovery_restores_instead_of_initializing(site):
    done(site.cluster, RecoverApp("crm"))
    assert site.is_installed and site.restores and site.sent(tasks.ReplaceFiles)
    assert not site.sent(tasks.InitializeData)


def test_adoption_stores_each_stage_once_although_its_worker_keeps_dying(old):
    saves = itertools.count(1)
    old.cluster.on_save = lambda: next(saves) % 7 == 0
    done(old.cluster, AdoptApp("crm"))
    assert old.is_installed and not old.is_old_serving and old.record.revision == 5


@pytest.mark.parametrize("failing", ["health", "proposal", "StopOldInstallation"])
def test_failed_adoption_leaves_the_users_with_the_old_installation(old, failing):
    old.failing = failing
    assert old.cluster.operate(AdoptApp("crm")).state == "failed"
    assert old.is_old_serving and not old.is_installed
    old.failing = ""
    done(old.cluster, AdoptApp("crm"))


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("crashes", [False, True])
def test_doubtful_commit_ends_with_one_installation(old, monkeypatch, is_stored, crashes):
    def interrupt(record):
        if is_stored:
            old.record = record
        if not crashes:
            raise AgentDown("no answer")
        # The agent records this failure after several crashes.
        name = next(p for p in old.cluster.tree if "requests/" in p).removeprefix("requests/")
        failed = replace(old.checkpoint, failure="its worker has failed")
        old.cluster.command(None, {"do": "checkpoint", "operation": name, "checkpoint": failed})
        raise WorkerKilledError

    monkeypatch.setattr("hamgr.admin.operations.revision.WRITE_S", 0)
    old.at_commit = interrupt
    assert (old.cluster.operate(AdoptApp("crm")).state == "done") == is_stored
    assert old.is_installed == is_stored != old.is_old_serving
