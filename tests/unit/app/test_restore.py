"""Users never get a database of one time with the files of another."""

import itertools
from datetime import UTC, datetime

import pytest
from msgspec import json, to_builtins
from msgspec.structs import replace

from hamgr.admin.operations.groups import StartGroup
from hamgr.admin.operations.restore import RestoreDatabase
from hamgr.app.restart import StopApp
from hamgr.app.restore import RestoreApp
from hamgr.client import agent
from hamgr.model.database.backups import Task, TaskKind, TaskResult, TaskState
from hamgr.model.database.state import Ballot, State
from hamgr.model.database.summary import BLOCKED, MemberSummary, Summary
from hamgr.model.jobs import JobReply, Run, RunState, Trigger
from hamgr.model.probes import Expectations, ExpectedApplication
from hamgr.model.types import CheckState
from hamgr.ports import CheckStatus
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from tests.unit.admin.operations.outcomes import done

pytestmark = pytest.mark.quick

GROUPS = ("crm-db", "crm-data", "crm-app")
EXPECTED = Expectations(
    backups=(("crm-db", "db"),),
    applications=(
        ExpectedApplication(
            name="crm", url="", is_installed=True, groups=GROUPS, parts={"database": ("crm-db",)}
        ),
    ),
)


class Site:
    """Stands in for the database's members and for the job."""

    def __init__(self, cluster, monkeypatch):
        self.cluster, self.primary = cluster, "n1"
        self.database, self.files, self.failing = 0, 0, ""
        self._installed, self.options = set(), []
        self.replicas, self.details = (), {}
        cluster.amend_status = self._amend
        monkeypatch.setattr(agent, "run", self._command)

    @property
    def is_served(self):
        return any(group == "crm-app" for _, group, _ in self.cluster.running())

    def _amend(self, status):
        primary = MemberSummary(node=self.primary, state=State.PRIMARY, details=self.details)
        summary = Summary(members=(primary, *self.replicas))
        now = datetime.now(UTC).isoformat()
        return replace(
            status, databases={"crm-db": {"db": summary}}, expected=EXPECTED, wall_clock=now
        )

    def _command(self, run_dir, request, *rest):
        assert not self.is_served or bool(self.database) == bool(self.files)
        if request["do"] == "database":
            state = self._task(json.decode(request["operation"], type=Task), request["node"])
            return json.encode(replace(state, origin=Ballot(self.database + 1, 1))).decode()
        if request["do"] != "job":
            return self.cluster.command(run_dir, request, *rest)
        action, *options = request["request"].arguments
        self.options = options if action == "stage" else self.options
        state = RunState.FAILED if action == self.failing else RunState.SUCCEEDED
        self.files += action == "replace" != self.failing
        return to_builtins(JobReply(run=Run(id=1, node="n1", trigger=Trigger.REQUEST, state=state)))

    def _task(self, task, node):
        if task.kind is not TaskKind.RESTORE:
            return TaskState(error="unknown")
        if task.is_held:
            return (
                TaskState(error="damaged") if self.failing == "held" else TaskState(is_staged=True)
            )
        if self.failing == "failover":
            self.primary = "n2"
        if self.failing == "install" or node != self.primary:
            return TaskState(error="not installed")
        self.database += task.id not in self._installed
        self._installed.add(task.id)
        return TaskState(result=TaskResult())


@pytest.fixture
def site(start, monkeypatch):
    return Site(start(groups=",".join(GROUPS), services="s:unit", clone="crm-app"), monkeypatch)


def test_restore_finishes_once_although_its_worker_keeps_dying(site):
    saves = itertools.count()
    site.cluster.on_save = lambda: next(saves) % 5 == 4
    done(site.cluster, RestoreApp("crm"))
    assert site.database == 1 and site.files and site.is_served


@pytest.mark.parametrize(
    ("state", "details"), [(State.COPYING, {}), (State.STREAMING, {BLOCKED: "yes"})]
)
def test_application_stays_stopped_until_a_replica_could_take_over(site, state, details):
    site.replicas, site.details = (MemberSummary(node="n2", state=state),), details
    assert site.cluster.operate(RestoreApp("crm")).state == "failed"
    assert site.database and not site.is_served
    site.replicas = (
        MemberSummary(node="n2", state=State.STREAMING),
        MemberSummary(node="n3", state=State.COPYING),
    )
    site.details = {}
    done(site.cluster, RestoreApp("crm"))
    assert site.is_served


def test_restore_without_a_running_replica_succeeds_with_a_warning(site):
    site.replicas = (MemberSummary(node="n2", state=None),)
    report = site.cluster.operate(RestoreApp("crm"))
    assert report.state == "done" and "warning" in report.reason and site.is_served


def test_restore_continues_on_the_next_primary(site):
    site.failing = "failover"
    done(site.cluster, RestoreApp("crm"))
    assert site.database and site.files and site.is_served


@pytest.mark.parametrize("failing", ["stage", "held", "install"])
def test_failure_that_changes_nothing_leaves_users_served(site, failing):
    site.failing = failing
    assert site.cluster.operate(RestoreApp("crm")).state == "failed"
    assert site.is_served and not site.database and not site.files
    assert bool(site.cluster.nodes_logging("RUN stop")) == (failing == "install")


def test_version_is_compared_although_the_files_stay(site):
    site.failing = "compare"
    assert site.cluster.operate(RestoreApp("crm", database_only=True)).state == "failed"
    assert site.is_served and not site.database


def test_half_restored_application_starts_only_after_another_restore(site):
    cluster, site.failing = site.cluster, "replace"
    assert cluster.operate(RestoreApp("crm")).state == "failed"
    site.failing = "install"
    assert cluster.operate(RestoreApp("crm")).state == "failed"
    for procedure in (StopApp("crm"), StartGroup("crm-app")):
        assert cluster.operate(procedure).state == "refused"
    problems = build_status(StatusInputs.from_agent(agent.status(None))).problems
    assert any(each.is_outage and not each.is_planned for each in problems)
    site.failing = ""
    done(cluster, RestoreApp("crm"))
    assert site.is_served and "enclosed" not in site.options


def test_other_time_after_a_half_finished_restore_needs_later_files(site):
    site.failing = "replace"
    site.cluster.operate(RestoreApp("crm", 1e9))
    site.cluster.operate(RestoreApp("crm"))
    assert "enclosed" in site.options


def test_outage_is_planned(site):
    outages = []

    def observe():
        problems = build_status(StatusInputs.from_agent(agent.status(None))).problems
        outages.extend(each.is_planned for each in problems if each.is_outage)

    site.cluster.on_save = observe
    done(site.cluster, RestoreApp("crm"))
    assert outages and all(outages)


def test_only_the_checks_of_the_stopped_application_may_fail(site):
    planned, amend = set(), site.cluster.amend_status
    checks = tuple(
        CheckStatus(name=f"{group}-ready", kind="tcp", group=group, state=CheckState.FAILING)
        for group in ("crm-app", "other")
    )

    def observe():
        problems = build_status(StatusInputs.from_agent(agent.status(None))).problems
        planned.update(
            p.about.group for p in problems if p.code == "check_failing" and p.is_planned
        )

    site.cluster.amend_status = lambda status: replace(amend(status), checks=checks)
    site.cluster.on_save = observe
    done(site.cluster, RestoreApp("crm"))
    assert planned == {"crm-app-ready"}


def test_database_of_an_application_is_not_restored_alone(site):
    assert site.cluster.operate(RestoreDatabase("crm-db", "db", "n1", "id")).state == "refused"
