"""`lease_ttl` changes with the other times, also while a node is away (rule 24.9)."""

import pytest
from msgspec.structs import replace

from hamgr.model.records import MemberRecord, Request, member_path
from hamgr.model.timing import Timing, timing_for_interval
from hamgr.model.types import SECOND, MemberState, RequestKind
from tests.unit.engine.cluster import NODES, SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick

FAST = Timing()
SLOW = replace(timing_for_interval(2 * SECOND), lease_ttl=35 * SECOND)


def change(cluster: Cluster, times: Timing) -> None:
    cluster.submit(Request(id=f"r{cluster.now}", kind=RequestKind.TIMING, times=times))


@pytest.mark.parametrize("down", [(), ("n3",)])
def test_timing_changes_in_both_directions_and_ends_no_lease(down: tuple[str, ...]) -> None:
    cluster = settled(Cluster(SPEC))
    for node in down:
        cluster.crash(node)
    for times in (SLOW, FAST):
        change(cluster, times)
        cluster.advance(18 * SECOND)
        for node in {*NODES} - {*down}:
            engine = cluster.engines[node]
            assert engine.view.timing == times and engine.lease_manager.generation == 1
        assert active(cluster) == ["n1"]


def test_change_continues_after_a_power_cut_between_its_steps() -> None:
    cluster = settled(Cluster(SPEC))
    change(cluster, SLOW)
    while cluster.engines["n1"].view.timing == FAST:
        cluster.advance(SECOND // 1000)
    assert cluster.engines["n1"].view.timing != SLOW
    for action in (cluster.crash, cluster.boot):
        for node in NODES:
            action(node)
    cluster.advance(70 * SECOND)
    assert {engine.view.timing for engine in cluster.engines.values()} == {SLOW}
    assert len(active(cluster)) == 1


@pytest.mark.parametrize("is_mutant", [False, True])
def test_lease_from_before_a_decrease_is_awaited(is_mutant: bool, monkeypatch) -> None:
    if is_mutant:
        monkeypatch.setattr(MemberRecord, "lease_wait", lambda _, times: times.lease_ttl * 11 // 10)
    cluster = Cluster(replace(SPEC, timing=Timing(lease_ttl=10 * SECOND)))
    for node in NODES:
        cluster.boot(node)
    cluster.advance(SECOND // 2)
    change(cluster, FAST)
    cluster.advance(SECOND // 2)
    assert cluster.engines["n2"].view.timing == FAST and active(cluster) == ["n1"]
    cluster.cuts |= {("n1", "n2"), ("n1", "n3"), ("n2", "n1"), ("n3", "n1")}
    cluster.disconnect("n1")
    cluster.advance(5 * SECOND)
    record, _ = cluster.tree[member_path("n1")]
    assert isinstance(record, MemberRecord)
    assert cluster.engines["n1"].lease_manager.is_valid(cluster.now)
    assert (record.state is MemberState.DEAD) == is_mutant
    cluster.advance(8 * SECOND)
    assert active(cluster) == ["n2"]
