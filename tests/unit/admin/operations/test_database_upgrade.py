"""An upgrade never leaves the clients held, and records the version that is in use."""

from types import SimpleNamespace

import pytest
from msgspec import json
from msgspec.structs import replace

from hamgr.admin.operations.database_upgrade import UpgradeDatabase
from hamgr.client import agent
from hamgr.model.database.backups import Task, TaskKind, TaskResult, TaskState
from hamgr.model.database.state import Ballot, State
from hamgr.model.database.summary import BLOCKED, MemberSummary, Summary
from hamgr.model.records import ConfigRecord
from hamgr.model.types import SECOND
from tests.unit.config.applications import TABLE, stored_text

pytestmark = pytest.mark.quick

OLD, NEW = Ballot(1, 2), Ballot(5, 2)
HELD = ["pause-poolers", "resume-poolers"]


@pytest.mark.parametrize(
    ("event", "expected", "orders", "is_recorded"),
    [
        ("success", "done", HELD, True),
        ("slow copy", "done", HELD, True),
        ("failover before the copy", "failed", HELD, False),
        ("rehearsal only", "done", [], False),
        ("version in use", "done", [], True),
        ("refusal of a replica", "failed", [], False),
        ("error", "failed", HELD, False),
        ("failover", "failed", HELD, False),
    ],
)
def test_outcome(start, monkeypatch, event, expected, orders, is_recorded):
    cluster, sent = start(), []
    config = SimpleNamespace(applied=ConfigRecord(revision=1, document=stored_text(TABLE)))
    group, origin, primary = cluster.spec.groups[0].name, OLD, "n1"
    copied_at = 0

    def amend(status):
        nonlocal origin, primary
        if event == "failover before the copy" and 0 < copied_at <= cluster.now:
            origin, primary = OLD, "n2"
        details = {BLOCKED: "yes"} if cluster.now < copied_at else {}
        members = (
            MemberSummary(node=node, state=State.PRIMARY, details=details)
            if node == primary
            else MemberSummary(node=node, state=State.STREAMING)
            for node in ("n1", "n2")
        )
        process = replace(status.process, config_digest=config.applied.digest)
        databases = {group: {"db": Summary(members=tuple(members))}}
        return replace(status, process=process, databases=databases)

    def answer(task: Task, node: str) -> TaskState:
        nonlocal origin, primary, copied_at
        if task.kind is TaskKind.REHEARSE and (event, node) != ("refusal of a replica", "n2"):
            return TaskState(result=TaskResult(pause_s=0 if event == "version in use" else 4))
        if task.kind is not TaskKind.UPGRADE:
            return TaskState(error="no")
        if task.is_held:
            return TaskState(is_staged=True)
        if event == "failover":
            primary = "n2"
            return TaskState()
        copied_at = cluster.now + 8 * SECOND if "copy" in event else 0
        origin = OLD if event == "error" else NEW
        return TaskState(result=TaskResult()) if origin == NEW else TaskState(error="no")

    def command(run_dir, request, *rest):
        if request["do"] == "apply":
            assert request["operation"], "the agent would refuse it (rule 35.5)"
            config.applied = request["config"]
            return None
        if request["do"] != "database":
            return cluster.command(run_dir, request, *rest)
        if request["operation"] in HELD:
            assert request["operation"] == HELD[0] or cluster.now >= copied_at
            sent.append(request["operation"])
            return ""
        state = answer(json.decode(request["operation"], type=Task), request["node"])
        return json.encode(replace(state, origin=origin)).decode()

    cluster.amend_status = amend
    monkeypatch.setattr(agent, "run", command)
    monkeypatch.setattr(agent, "configuration", lambda _: config)
    options = {"origin": OLD, "version": 17, "is_rehearsal": event == "rehearsal only"}
    assert (
        cluster.operate(UpgradeDatabase(group, "db", "n1", "id", app="crm", **options)).state
        == expected
    )
    assert [*sent[:1], *sent[-1:]] == orders
    assert ('"database_version" = 17' in config.applied.document) == is_recorded
