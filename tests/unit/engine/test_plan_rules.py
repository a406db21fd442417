"""A holder follows the plan, and only the leader writes it (rules 11, 16)."""

import msgspec
import pytest

from hamgr.engine.engine import Engine
from hamgr.model.effects import Write
from hamgr.model.events import HeartbeatReceived, RecordRead
from hamgr.model.records import LEADER, PLAN, Plan
from hamgr.model.types import MILLISECOND, SECOND
from tests.unit.engine.cluster import NODES, SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick


def test_rule_11_holder_stops_when_a_higher_epoch_is_in_use() -> None:
    cluster = settled(Cluster(SPEC))
    assert active(cluster) == ["n1"]
    last_of_n2 = cluster.engines["n1"].view.detector.peers["n2"].heartbeat
    assert last_of_n2 is not None
    received = msgspec.structs.replace(last_of_n2, sequence=10**6, epochs=(("crm", 9),))
    cluster.deliver("n1", HeartbeatReceived(heartbeat=received))
    cluster.advance(10 * MILLISECOND)
    assert "n1" not in active(cluster)
    assert any("epoch 9" in line for line in cluster.lines)


def test_rule_11_holder_stops_when_the_plan_no_longer_contains_its_grant() -> None:
    cluster = settled(Cluster(SPEC))
    plan, version = cluster.tree[PLAN]
    assert isinstance(plan, Plan)
    later = msgspec.structs.replace(plan, revision=plan.revision + 1, groups={})
    cluster.deliver("n1", RecordRead(path=PLAN, record=later, version=version + 1))
    cluster.advance(MILLISECOND)
    assert "n1" not in active(cluster)


def test_rule_16_every_plan_write_checks_leader_and_plan_versions() -> None:
    cluster, writes = Cluster(SPEC), []
    write = cluster._write

    def record_write(node: str, engine: Engine, effect: Write) -> None:
        writes.append(effect)
        write(node, engine, effect)

    cluster._write = record_write  # type: ignore[method-assign]
    for node in NODES:
        cluster.boot(node)
    cluster.advance(3 * SECOND)
    cluster.crash("n1")
    cluster.advance(SECOND)
    plans = [effect.ops for effect in writes if any(op.path == PLAN for op in effect.ops)]
    assert len(plans) >= 4
    for ops in plans:
        assert (ops[0].kind, ops[0].path) == ("check", LEADER)
        assert ops[1].path == PLAN
    first_with_successor = next(ops for ops in plans if any(op.path == "members/n2" for op in ops))
    assert {op.path for op in first_with_successor if op.kind == "check"} >= {
        "members/n1",
        "members/n2",
    }


def test_rule_16_plan_write_fails_after_the_leader_record_changed() -> None:
    cluster = settled(Cluster(SPEC))
    leader, version = cluster.tree[LEADER]
    cluster.tree[LEADER] = (leader, version + 1)
    plan = cluster.tree[PLAN]
    cluster.condition("n2", "crm", "no carrier")
    cluster.advance(50 * MILLISECOND)
    assert cluster.tree[PLAN] == plan
