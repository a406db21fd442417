"""A task on another node gives one result, whatever happens to its job, its node or the worker."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.app import tasks
from hamgr.app.cluster.calls import STARTS_MAX, NodeCalls
from hamgr.app.cluster.database import DatabaseActions
from hamgr.app.install import InstallApp
from hamgr.client.agent import AgentDown
from hamgr.model.jobs import JobReply, Run, RunState, Trigger
from hamgr.model.operation import StepProgress
from tests.unit.app.operated_site import OperatedSite

pytestmark = pytest.mark.quick

RUNNING = Run(id=0, node="n1", trigger=Trigger.REQUEST, state=RunState.RUNNING)


class Site(OperatedSite):
    """`answers` has, for an action, the states of runs or the errors that come first."""

    def __init__(self, start, monkeypatch):
        super().__init__(start, monkeypatch)
        self.answers = {}
        self._name = self.cluster.ask("operation", operation=InstallApp("crm").as_operation(20))

    def new_worker(self):
        return NodeCalls(OperationAttempt(Path(), self.cluster.request(self._name)), "crm")

    def job(self, call):
        reply = super().job(call)
        if not self.answers.get(call.action):
            return reply
        if isinstance(answer := self.answers[call.action].pop(0), Exception):
            raise answer
        return JobReply(run=replace(reply.run or RUNNING, state=answer))


@pytest.fixture
def site(start, monkeypatch):
    return Site(start, monkeypatch)


def test_next_worker_takes_the_result_only_once(site):
    assert site.new_worker().call(tasks.InitializeData()) is True
    worker = site.new_worker()
    assert worker.call(tasks.InitializeData()) is True and len(site.requests) == 1
    worker.call(tasks.InitializeData())
    assert len(site.requests) == 2


def test_result_from_before_a_further_restore_is_not_used(site):
    worker = site.new_worker()
    worker.call(tasks.SetPassword())
    DatabaseActions(worker.run, "crm").choose(None, "", is_old_site_down=False)
    site.new_worker().call(tasks.SetPassword())
    assert len(site.requests) == 2


@pytest.mark.parametrize(
    ("action", "answer"), [("query", RunState.INTERRUPTED), ("start", AgentDown("no answer"))]
)
def test_only_a_repeatable_task_starts_again(site, action, answer):
    site.answers = {action: [answer]}
    site.new_worker().call(tasks.CopyOldFiles())
    site.answers = {action: [answer]}
    with pytest.raises(OperationError):
        site.new_worker().call(tasks.MigrateData())
    assert len(site.sent(tasks.CopyOldFiles)) == 2 and len(site.sent(tasks.MigrateData)) == 1


def test_next_worker_does_not_repeat_a_migration_whose_failure_was_not_stored(site):
    site.failing = "MigrateData"
    with pytest.raises(OperationError) as raised:
        site.new_worker().call(tasks.MigrateData())
    assert raised.value.remedy == "make room"
    with pytest.raises(OperationError):
        site.new_worker().call(tasks.MigrateData())
    assert len(site.requests) == 1


@pytest.mark.parametrize(
    ("answer", "starts"),
    [
        (RunState.INTERRUPTED, STARTS_MAX),
        (RunState.CANCELLED, 1),
        (RunState.FAILED, 1),
        (AgentDown("no answer"), 1),
    ],
)
def test_job_that_never_succeeds_fails_the_call(site, monkeypatch, answer, starts):
    monkeypatch.setattr("hamgr.app.cluster.calls.SILENCE_S", 1)
    site.answers = {"query": [answer] * 1000}
    with pytest.raises(OperationError):
        site.new_worker().call(tasks.CopyOldFiles())
    assert len(site.requests) == starts


def test_task_of_a_failed_node_is_repeated_on_the_next_holder(site):
    def fail():
        if site.requests and site.primary == "n3":
            site.cluster.crash("n3")
            site.primary = "n1"
        if len(site.requests) == 2:
            site.answers.clear()

    site.primary, site.answers = "n3", {"query": [AgentDown("no answer")] * 1000}
    site.new_worker().call(tasks.CopyOldFiles(), fail)
    assert [run.node for run in site.runs] == ["n3", "n1"]


def test_failure_of_the_work_beside_a_task_cancels_the_task(site):
    site.answers = {"cancel": [RunState.RUNNING]}
    with pytest.raises(OperationError):
        site.new_worker().call(tasks.CopyOldFiles(), Mock(side_effect=[None, OperationError("no")]))
    assert not site.answers["cancel"] and site.checkpoint.task is None


def test_end_of_a_task_is_awaited_although_a_cancellation_is_lost(site):
    site.answers = {"cancel": [AgentDown("no answer"), RunState.RUNNING, RunState.RUNNING]}
    site.new_worker().end_tasks()
    assert not site.answers["cancel"]


@pytest.mark.parametrize("advances", [False, True])
def test_task_with_a_limit_fails_only_without_progress(site, advances):
    site.answers["query"] = [RunState.RUNNING] * 10

    def report():
        if last := site.reports.get("n1"):
            done = 10 - len(site.answers["query"]) if advances else 0
            progress = StepProgress(done=done, total=10, unit="files")
            site.reports["n1"] = replace(last, stall_s=1, progress=progress)

    with nullcontext() if advances else pytest.raises(OperationError):
        site.new_worker().call(tasks.StopOldInstallation(), report)
