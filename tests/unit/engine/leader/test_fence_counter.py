"""The plan counts how often each node was fenced within the last hour (rule 13)."""

import pytest
from msgspec.structs import replace

from hamgr.engine.leader.draft import HOUR, Draft, FenceCounter
from hamgr.model.records import PLAN, Plan, Request
from hamgr.model.spec import DeviceSpec
from hamgr.model.types import SECOND, Instant
from tests.unit.engine.cluster import NODES, SPEC, Cluster, settled

pytestmark = pytest.mark.quick


def cluster_after_fencing() -> Cluster:
    """Return a cluster in which n1 has crashed and has been fenced by n2."""
    group = replace(SPEC.groups[0], fencing_required=True)
    devices = tuple(DeviceSpec(name=f"ipmi-{node}", nodes=(node,)) for node in NODES)
    cluster = settled(Cluster(replace(SPEC, groups=(group,), devices=devices)))
    cluster.crash("n1")
    cluster.advance(2 * SECOND)
    return cluster


def stored_plan(cluster: Cluster) -> Plan:
    plan = cluster.tree[PLAN][0]
    assert isinstance(plan, Plan)
    return plan


def draft_at(cluster: Cluster, fences: FenceCounter, now: Instant) -> Draft:
    engine = cluster.engines["n2"]
    draft = Draft(engine.view, engine.heartbeats.own(cluster.now), 0, now, {})
    fences.note(draft)
    return draft


def test_fence_operation_counts_for_one_hour() -> None:
    cluster, fences = cluster_after_fencing(), FenceCounter()
    assert stored_plan(cluster).fences["n1"].count == 1
    now = cluster.now
    assert draft_at(cluster, fences, now).plan.fences["n1"].count == 1
    assert draft_at(cluster, fences, now + HOUR - 1).plan.fences["n1"].count == 1
    later = draft_at(cluster, fences, now + HOUR)
    assert later.plan.fences["n1"].count == 0
    assert later.plan.fences["n1"].lease_id == stored_plan(cluster).fences["n1"].lease_id


def test_leader_wakes_when_fence_operation_is_one_hour_old() -> None:
    cluster, fences = cluster_after_fencing(), FenceCounter()
    assert draft_at(cluster, fences, cluster.now).wake == cluster.now + HOUR


def test_new_leader_restarts_the_hour() -> None:
    cluster = cluster_after_fencing()
    assert draft_at(cluster, FenceCounter(), cluster.now + HOUR).plan.fences["n1"].count == 1


def test_fence_requested_by_operator_is_not_counted() -> None:
    cluster = cluster_after_fencing()
    cluster.boot("n1")
    cluster.advance(3 * SECOND)
    cluster.submit(Request(id="r1", kind="fence", node="n1"))
    cluster.advance(SECOND)
    assert "n1" not in cluster.engines
    assert stored_plan(cluster).fences["n1"].incarnation == 2
    assert stored_plan(cluster).fences["n1"].count == 1
