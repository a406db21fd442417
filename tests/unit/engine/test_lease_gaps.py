"""Leases survive a failure just after a rejoin (rule 2.6), and that of the last acker (rule 20)."""

from collections.abc import Callable
from contextlib import ExitStack

import pytest

from hamgr.model.events import Event, RecordRead
from hamgr.model.types import MILLISECOND, SECOND
from tests.simulator import mutants_lease
from tests.unit.engine.cluster import NODES, SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick


def without_n3() -> Cluster:
    cluster = settled(Cluster(SPEC))
    cluster.crash("n3")
    cluster.advance(SECOND)
    return cluster


def isolate_n1(cluster: Cluster) -> None:
    cluster.cuts |= {link for peer in NODES for link in (("n1", peer), (peer, "n1"))}


def test_failover_without_zookeeper_just_after_a_node_has_rejoined() -> None:
    cluster = without_n3()
    cluster.boot("n3")
    cluster.advance(300 * MILLISECOND)
    assert active(cluster) == ["n1"]
    for node in NODES:
        cluster.disconnect(node)
    cluster.crash("n1")
    cluster.advance(10 * SECOND)
    assert active(cluster) == ["n2"]


@pytest.mark.parametrize("phase_ms", [0, 35, 70])
def test_holder_keeps_running_when_its_last_acker_crashes(phase_ms: int) -> None:
    cluster = without_n3()
    cluster.advance(phase_ms * MILLISECOND)
    cluster.write_latency = 100 * MILLISECOND
    cluster.crash("n2")
    cluster.advance(3 * SECOND)
    cluster.boot("n2")
    cluster.advance(4 * SECOND)
    assert active(cluster) == ["n1"]
    assert not any("VIP remove" in line for line in cluster.lines)


def test_two_voters_write_nothing_and_fail_over_without_waiting_for_a_zookeeper_lease() -> None:
    cluster = without_n3()
    writes = cluster.writes
    cluster.advance(2 * SECOND)
    assert cluster.writes == writes
    cluster.crash("n1")
    cluster.advance(500 * MILLISECOND)
    assert active(cluster) == ["n2"]


def test_holder_without_carrier_does_not_fall_back() -> None:
    cluster = without_n3()
    isolate_n1(cluster)
    cluster.condition("n1", "crm", "no carrier")
    cluster.advance(5 * SECOND)
    assert active(cluster) == ["n2"]


def voter_returns_after_the_fallback() -> Cluster:
    cluster = without_n3()
    cluster.stall("n2", 70 * MILLISECOND)
    cluster.advance(100 * MILLISECOND)
    assert not cluster.engines["n1"].lease_manager.is_online()
    assert cluster.engines["n2"].lease_manager.is_online()
    cluster.boot("n3")
    cluster.advance(400 * MILLISECOND)
    cluster.disconnect("n1")  # As the leader, it would revoke the successor in time.
    return cluster


class LateReader(Cluster):
    is_late = False

    def deliver(self, node: str, event: Event) -> None:
        if not (self.is_late and node == "n1" and isinstance(event, RecordRead)):
            super().deliver(node, event)


def successor_misses_the_fallback() -> Cluster:
    """The leader n1 does not read of the return of n3, which acks n2."""
    cluster = settled(LateReader(SPEC))
    cluster.disconnect("n2")
    cluster.crash("n3")
    cluster.advance(500 * MILLISECOND)
    cluster.is_late = True
    cluster.boot("n3")
    cluster.advance(SECOND)
    return cluster


@pytest.mark.parametrize(
    ("scenario", "mutant"),
    [
        (voter_returns_after_the_fallback, mutants_lease.successor_ignores_fallback),
        (voter_returns_after_the_fallback, mutants_lease.fallback_ended_during_zk_lease),
        (successor_misses_the_fallback, mutants_lease.fallback_unknown_to_successor),
    ],
)
def test_each_rule_of_the_fallback_prevents_two_active_nodes(
    scenario: Callable[[], Cluster], mutant: Callable[[ExitStack], None]
) -> None:
    def most_active() -> int:
        cluster, most = scenario(), 0
        isolate_n1(cluster)
        for _ in range(200):
            cluster.advance(5 * MILLISECOND)
            most = max(most, sum("crm" in groups for groups in cluster.armed.values()))
        return most

    assert most_active() == 1
    with ExitStack() as stack:
        mutant(stack)
        assert most_active() == 2
