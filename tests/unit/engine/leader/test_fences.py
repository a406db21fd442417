"""How often a node was cut off, as the plan counts it (rule 13)."""

from msgspec.structs import replace

from hamgr.engine.leader.draft import HOUR, Draft, FenceCounter
from hamgr.model.records import PLAN, Plan, Request
from hamgr.model.spec import DeviceSpec
from hamgr.model.types import SECOND, Instant
from tests.unit.engine.cluster import NODES, SPEC, Cluster, settled


def fenced() -> Cluster:
    """Return a cluster whose n1 died, and was cut off by n2."""
    group = replace(SPEC.groups[0], fencing_required=True)
    devices = tuple(DeviceSpec(name=f"ipmi-{node}", nodes=(node,)) for node in NODES)
    cluster = settled(Cluster(replace(SPEC, groups=(group,), devices=devices)))
    cluster.crash("n1")
    cluster.advance(2 * SECOND)
    return cluster


def planned(cluster: Cluster) -> Plan:
    plan = cluster.tree[PLAN][0]
    assert isinstance(plan, Plan)
    return plan


def drafted(cluster: Cluster, fences: FenceCounter, now: Instant) -> Draft:
    engine = cluster.engines["n2"]
    draft = Draft(engine.view, engine.heartbeats.own(cluster.now), 0, now)
    fences.note(draft)
    return draft


def test_a_fence_counts_for_an_hour() -> None:
    cluster, fences = fenced(), FenceCounter()
    assert planned(cluster).fences["n1"].times == 1
    now = cluster.now
    assert drafted(cluster, fences, now).plan.fences["n1"].times == 1
    assert drafted(cluster, fences, now + HOUR - 1).plan.fences["n1"].times == 1
    later = drafted(cluster, fences, now + HOUR)
    assert later.plan.fences["n1"].times == 0
    assert later.plan.fences["n1"].lease_id == planned(cluster).fences["n1"].lease_id


def test_the_leader_wakes_when_a_fence_is_an_hour_old() -> None:
    cluster, fences = fenced(), FenceCounter()
    assert drafted(cluster, fences, cluster.now).wake == cluster.now + HOUR


def test_a_new_leader_counts_its_hour_anew() -> None:
    cluster = fenced()
    assert drafted(cluster, FenceCounter(), cluster.now + HOUR).plan.fences["n1"].times == 1


def test_what_an_operator_wants_cut_off_does_not_count() -> None:
    cluster = fenced()
    cluster.boot("n1")
    cluster.advance(3 * SECOND)
    cluster.ask(Request(id="r1", kind="fence", node="n1"))
    cluster.advance(SECOND)
    assert "n1" not in cluster.engines
    assert planned(cluster).fences["n1"].incarnation == 2
    assert planned(cluster).fences["n1"].times == 1
