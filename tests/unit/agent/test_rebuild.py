"""Tests of `hamgr rebuild` in the agent: refusals, the transaction, and write outcomes."""

import asyncio
from typing import Any

import pytest

from hamgr.agent.calls import PendingCalls
from hamgr.agent.rebuild import Rebuilder
from hamgr.control import CommandError, ErrorCode
from hamgr.engine.engine import Engine
from hamgr.model.effects import Write
from hamgr.model.events import WriteAnswered
from hamgr.model.records import PLAN, Plan
from hamgr.model.types import SECOND, Outcome
from tests.unit.engine.cluster import SPEC, Cluster, settled

pytestmark = pytest.mark.quick


class FakeCoordinator:
    """A coordinator that answers every write with the same outcome."""

    def __init__(self, calls: PendingCalls, outcome: Outcome) -> None:
        self._calls, self._outcome = calls, outcome
        self.written: list[Write] = []

    def write(self, effect: Write) -> None:
        self.written.append(effect)
        self._calls.resolve(WriteAnswered(write=effect.write, outcome=self._outcome))

    async def remove_rejected(self) -> list[str]:
        return []


def cluster_without_data() -> Cluster:
    cluster = settled(Cluster(SPEC))
    for path in list(cluster.tree):
        del cluster.tree[path]
        cluster.publish(path)
    cluster.advance(SECOND)
    return cluster


def rebuild(
    engine: Engine | None,
    now: int,
    outcome: Outcome,
    monkeypatch: pytest.MonkeyPatch,
    down: tuple[str, ...] = (),
) -> tuple[str, list[str], list[Write]]:
    """Return the summary or "code: message" of the error, the progress, and the writes."""
    monkeypatch.setattr("hamgr.agent.rebuild.time.monotonic_ns", lambda: now)
    progress: list[str] = []

    async def scenario() -> tuple[str, list[Write]]:
        calls = PendingCalls()
        coordinator: Any = FakeCoordinator(calls, outcome)
        rebuilder = Rebuilder(lambda: engine, coordinator, calls)
        try:
            return await rebuilder.rebuild(down, progress.append), coordinator.written
        except CommandError as error:
            return f"{error.code}: {error}", coordinator.written

    answer, written = asyncio.run(scenario())
    return answer, progress, written


def test_known_plan_is_written_with_a_much_higher_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = cluster_without_data()
    engine = cluster.engines["n2"]
    known = engine.view.plan
    assert known is not None
    answer, progress, (write,) = rebuild(engine, cluster.now, Outcome.DONE, monkeypatch)
    (plan,) = [op.record for op in write.ops if op.path == PLAN]
    assert isinstance(plan, Plan) and plan.revision > known.revision + 1000
    assert plan.groups["crm"].holder == known.groups["crm"].holder
    assert str(known.revision) in answer and str(plan.revision) in answer
    assert progress == [f"writing to ZooKeeper: {answer}"]


@pytest.mark.parametrize(
    ("outcome", "code"),
    [
        (Outcome.CONFLICT, ErrorCode.CONFLICT),
        (Outcome.UNKNOWN, ErrorCode.OUTCOME_UNKNOWN),
        (Outcome.REFUSED, ErrorCode.OUTCOME_UNKNOWN),
    ],
)
def test_failed_write_is_reported(
    outcome: Outcome, code: ErrorCode, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = cluster_without_data()
    answer, _, _ = rebuild(cluster.engines["n2"], cluster.now, outcome, monkeypatch)
    assert answer.startswith(code)


def test_rebuild_is_refused_if_unnecessary_or_unsafe(monkeypatch: pytest.MonkeyPatch) -> None:
    healthy = settled(Cluster(SPEC))
    answer, _, written = rebuild(healthy.engines["n1"], healthy.now, Outcome.DONE, monkeypatch)
    assert answer.startswith(ErrorCode.NOT_ALLOWED)
    cluster = cluster_without_data()
    cluster.crash("n3")
    cluster.advance(SECOND)
    engine = cluster.engines["n1"]
    answer, _, more = rebuild(engine, cluster.now, Outcome.DONE, monkeypatch)
    assert answer.startswith(ErrorCode.NOT_ALLOWED) and "--down n3" in answer
    assert written == more == []
    answer, _, (write,) = rebuild(engine, cluster.now, Outcome.DONE, monkeypatch, down=("n3",))
    assert write.ops[-1].path == "members/n3"
    assert rebuild(None, 0, Outcome.DONE, monkeypatch)[0].startswith(ErrorCode.NOT_READY)
