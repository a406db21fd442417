"""A restore reports success only if the primary has the restored data."""

import pytest
from msgspec import json
from msgspec.structs import replace

from hamgr.admin.operations import tracking
from hamgr.admin.operations.restore import RestoreDatabase
from hamgr.client import agent
from hamgr.model.database.backups import RECOVERABLE_UNTIL, Task, TaskKind, TaskResult, TaskState
from hamgr.model.database.details import copy_details
from hamgr.model.database.state import Ballot, State
from hamgr.model.database.summary import MemberSummary, Summary
from hamgr.model.jobs import JobStatus, Run, RunState, Trigger
from hamgr.model.operation import StepProgress
from hamgr.model.types import SECOND

pytestmark = pytest.mark.quick


OLD, NEW = Ballot(1, 2), Ballot(5, 2)
RESTORED = TaskState(result=TaskResult(), origin=NEW)
INTERRUPTED = TaskState(error="interrupted", origin=NEW)
STARTING = TaskState(error="the driver is starting")


@pytest.mark.parametrize(
    ("origin", "replies", "primary", "expected"),
    [
        pytest.param(OLD, [INTERRUPTED], "n1", "done", id="promoted later"),
        pytest.param(OLD, [STARTING, RESTORED], "n1", "done", id="worker restarts"),
        pytest.param(OLD, [INTERRUPTED], "n2", "failed", id="former data is promoted"),
        pytest.param(NEW, [INTERRUPTED], "n1", "failed", id="another restore came first"),
    ],
)
def test_result_of_an_interrupted_restore(start, monkeypatch, origin, replies, primary, expected):
    cluster, origins, replies = start(), {"n1": origin, "n2": OLD}, iter(replies)
    group = cluster.spec.groups[0].name
    member = MemberSummary(node=primary, state=State.PRIMARY, details={RECOVERABLE_UNTIL: "now"})
    databases = {group: {"db": Summary(members=(member,))}}
    cluster.amend_status = lambda status: replace(status, databases=databases)

    def command(run_dir, request, *rest):
        if request["do"] != "database":
            return cluster.command(run_dir, request, *rest)
        state = TaskState(error="unknown", origin=origins[request["node"]])
        if json.decode(request["operation"], type=Task).kind is TaskKind.RESTORE:
            state = next(replies)
            origins["n1"] = state.origin
        return json.encode(state).decode()

    monkeypatch.setattr(agent, "run", command)
    assert cluster.operate(RestoreDatabase(group, "db", "n1", "id", origin=OLD)).state == expected
    assert origins["n1"] == NEW


@pytest.mark.parametrize(
    ("state", "expected"), [(RunState.RUNNING, "done"), (RunState.FAILED, "failed")]
)
def test_timeout_does_not_apply_to_a_running_backup(start, monkeypatch, state, expected):
    cluster, replies = start(), iter([TaskState(error="unknown", origin=OLD)])
    group, end = cluster.spec.groups[0].name, cluster.now + 45 * SECOND
    run = Run(id=1, node="n1", trigger=Trigger.REQUEST, state=state, message="5%")

    def amend(status):
        details = {RECOVERABLE_UNTIL: "now"} if cluster.now > end else {}
        member = MemberSummary(node="n1", state=State.PRIMARY, details=details)
        jobs = (JobStatus(group=group, name="db-backup", runs=(run,)),)
        return replace(status, databases={group: {"db": Summary(members=(member,))}}, jobs=jobs)

    def command(run_dir, request, *rest):
        if request["do"] != "database":
            return cluster.command(run_dir, request, *rest)
        return json.encode(next(replies, RESTORED)).decode()

    cluster.amend_status = amend
    monkeypatch.setattr(agent, "run", command)
    assert cluster.operate(RestoreDatabase(group, "db", "n1", "id", origin=OLD)).state == expected


def test_amounts_of_the_restore_and_the_copies_are_reported(start, monkeypatch):
    cluster = start()
    group = cluster.spec.groups[0].name
    restoring = TaskState(origin=OLD, measured=StepProgress(done=1, total=9, unit="bytes"))
    replies = iter([TaskState(error="unknown", origin=OLD)])
    seen = []

    def replica(node, done):
        if done in seen:
            return MemberSummary(node=node, state=State.STREAMING)
        return MemberSummary(node=node, state=State.WAITING, details=copy_details(done, 9))

    def amend(status):
        for each in tracking.reports(status):
            if each.progress and each.progress.done not in seen:
                seen.append(each.progress.done)
        primary = MemberSummary(node="n1", state=State.PRIMARY, details={RECOVERABLE_UNTIL: "now"})
        members = primary, replica("n2", 5), replica("n3", 7), replica("n4", 3)
        return replace(status, databases={group: {"db": Summary(members=members)}})

    def command(run_dir, request, *rest):
        if request["do"] != "database":
            return cluster.command(run_dir, request, *rest)
        return json.encode(next(replies, RESTORED if seen else restoring)).decode()

    cluster.amend_status = amend
    monkeypatch.setattr(agent, "run", command)
    assert cluster.operate(RestoreDatabase(group, "db", "n1", "id", origin=OLD)).state == "done"
    assert seen == [1, 7, 3, 5], "the restore, the fastest copy, and then the slowest"
