"""Leases stay fresh when no further acker can be spared (rule 1.6)."""

import pytest

from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec
from hamgr.model.types import MILLISECOND, SECOND, Duration
from tests.unit.engine.cluster import Cluster

pytestmark = pytest.mark.quick


NODES = ("n1", "n2", "n3", "n4")
SPEC = ClusterSpec(
    name="t",
    nodes=tuple(NodeSpec(name=node) for node in NODES),
    groups=(GroupSpec(name="crm", nodes=NODES),),
)


def shortest_lease(cluster: Cluster, nodes: tuple[str, ...], during: Duration) -> Duration:
    """Run the cluster and return the shortest remaining lease that any of the nodes had."""
    shortest, end = 10 * SECOND, cluster.now + during
    while cluster.now < end:
        cluster.advance(1 * MILLISECOND)
        shortest = min(
            [
                shortest,
                *(cluster.engines[node].lease_manager.deadline - cluster.now for node in nodes),
            ]
        )
    return shortest


def test_voters_get_replies_when_a_reachable_voter_sends_no_acks() -> None:
    cluster = Cluster(SPEC)
    for node in NODES:
        cluster.boot(node)
        cluster.advance(27 * MILLISECOND)
    cluster.advance(4 * SECOND)
    for other in ("n1", "n2", "n3"):
        # n4 stays reachable, but receives nothing and so sends no acks.
        cluster.cuts.add((other, "n4"))
    cluster.advance(2 * SECOND)
    lease = cluster.engines["n1"].lease_manager.lease.length
    remaining = shortest_lease(cluster, ("n1", "n2", "n3"), 2 * SECOND)
    interval = cluster.engines["n1"].view.timing.interval
    assert remaining > lease - interval * 13 // 10, f"{remaining / MILLISECOND} ms left"
