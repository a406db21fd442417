"""Users never get a database of one time with the files of another."""

import itertools

import pytest
from msgspec.structs import replace

from hamgr.admin.operations.groups import StartGroup
from hamgr.admin.operations.restore import RestoreDatabase
from hamgr.app import tasks
from hamgr.app.restart import StopApp
from hamgr.app.restore import RestoreApp
from hamgr.client import agent
from hamgr.model.database.state import State
from hamgr.model.database.summary import BLOCKED, MemberSummary
from hamgr.model.jobs import RunState
from hamgr.model.types import CheckState
from hamgr.ports import CheckStatus
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from tests.unit.admin.operations.outcomes import done
from tests.unit.app.operated_site import OperatedSite

pytestmark = pytest.mark.ci


class Site(OperatedSite):
    """Knows whether the database and the files are the restored ones."""

    files = False

    @property
    def database(self):
        return len(self.restores)

    @property
    def needs_later_files(self):
        return self.sent(tasks.StageFiles)[-1].files.needs_later_backup

    def verify(self):
        assert not self.is_served or bool(self.database) == self.files

    def execute(self, request):
        if isinstance(request, tasks.ReplaceFiles):
            self.files = True
        if isinstance(request, tasks.ReturnFiles) and not self.fails("ReturnFiles"):
            self.files = False


@pytest.fixture
def site(start, monkeypatch):
    return Site(start, monkeypatch)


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


def test_staged_database_is_kept_while_many_files_are_replaced(site, monkeypatch):
    """A member discards staged data if nobody asks for it (`backup_tasks.HOLD_S`)."""
    messages, polls, job, answer = [], [], site.job, site._member

    def slow_job(call):
        reply = job(call)
        if call.action != "query" or not site.files or len(polls) == 5:
            return reply
        polls.append(len(messages))
        return replace(reply, run=replace(reply.run, state=RunState.RUNNING))

    def member(task, node):
        messages.append(task.id)
        return answer(task, node)

    monkeypatch.setattr(site, "job", slow_job)
    monkeypatch.setattr(site, "_member", member)
    done(site.cluster, RestoreApp("crm"))
    assert site.restores <= set(messages[polls[-2] : polls[-1]])


def test_restore_continues_on_the_next_primary(site):
    site.failing = "failover"
    done(site.cluster, RestoreApp("crm"))
    assert site.database and site.files and site.is_served


@pytest.mark.parametrize("failing", ["StageFiles", "held", "ReplaceFiles", "install"])
def test_failure_that_changes_nothing_leaves_users_served(site, failing):
    site.failing = failing
    assert site.cluster.operate(RestoreApp("crm")).state == "failed"
    assert site.is_served and not site.database and not site.files
    assert bool(site.cluster.nodes_logging("RUN stop")) == (failing in ("ReplaceFiles", "install"))


def test_failed_restore_leaves_a_stopped_application_as_it_was(site):
    done(site.cluster, StopApp("crm"))
    before, site.failing = {group for _, group, _ in site.cluster.running()}, "install"
    assert site.cluster.operate(RestoreApp("crm")).state == "failed"
    assert {group for _, group, _ in site.cluster.running()} == before
    done(site.cluster, StartGroup("crm-app"))


def test_version_is_compared_although_the_files_stay(site):
    site.failing = "CompareVersion"
    assert site.cluster.operate(RestoreApp("crm", database_only=True)).state == "failed"
    assert site.is_served and not site.database


def test_half_restored_application_starts_only_after_another_restore(site):
    cluster, site.failing = site.cluster, "ReplaceFiles ReturnFiles"
    assert cluster.operate(RestoreApp("crm")).state == "failed"
    site.failing = "install"
    assert cluster.operate(RestoreApp("crm")).state == "failed"
    for procedure in (StopApp("crm"), StartGroup("crm-app")):
        assert cluster.operate(procedure).state == "refused"
    problems = build_status(StatusInputs.from_agent(agent.status(None))).problems
    assert any(each.is_outage and not each.is_planned for each in problems)
    site.failing = ""
    done(cluster, RestoreApp("crm"))
    assert site.is_served and not site.needs_later_files


def test_other_time_after_a_half_finished_restore_needs_later_files(site):
    site.failing = "ReplaceFiles ReturnFiles"
    site.cluster.operate(RestoreApp("crm", 1e9))
    site.cluster.operate(RestoreApp("crm"))
    assert site.needs_later_files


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
