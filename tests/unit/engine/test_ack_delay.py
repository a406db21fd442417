"""A voter acks an incarnation only after it has known it, as a voter, long enough (rule 2.3)."""

from collections.abc import Callable

import pytest

from hamgr.engine.inspect import snapshot
from hamgr.model.records import Request
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec
from hamgr.model.types import MILLISECOND, SECOND, Instant
from tests.unit.engine.cluster import SPEC, Cluster

pytestmark = pytest.mark.quick


STEP = 10 * MILLISECOND
ACK_DELAY = SPEC.timing.failure_timeout * 22 // 10


def test_restarted_node_is_acked_only_after_the_delay() -> None:
    cluster = _started(SPEC)
    cluster.crash("n3")
    cluster.boot("n3")
    first_seen = _wait_until(
        cluster, lambda: _incarnation(cluster, "n2", "n3") == cluster.incarnations["n3"]
    )
    acked = _wait_until(cluster, lambda: _acks(cluster, "n2", "n3"))
    assert acked - first_seen >= ACK_DELAY - STEP


def test_node_that_becomes_a_voter_again_delays_its_acks() -> None:
    """As a non-voter it suspected no peer, even if a peer was unreachable during that time."""
    names = (*(node.name for node in SPEC.nodes), "n4")
    cluster = _started(
        ClusterSpec(
            name="t",
            nodes=tuple(NodeSpec(name=name) for name in names),
            groups=(GroupSpec(name="crm", nodes=names),),
        )
    )
    view = cluster.engines["n4"].view
    assert _acks(cluster, "n4", "n1")
    cluster.submit(Request(id="r1", kind="voters", voters=names[:3]))
    _wait_until(cluster, lambda: not view.is_voter)
    cluster.advance(SECOND)
    cluster.submit(Request(id="r2", kind="voters", voters=names))
    became_voter = _wait_until(cluster, lambda: view.is_voter)
    acked = _wait_until(cluster, lambda: _acks(cluster, "n4", "n1"))
    assert acked - became_voter >= ACK_DELAY - STEP


def _started(spec: ClusterSpec) -> Cluster:
    cluster = Cluster(spec)
    for node in spec.nodes:
        cluster.boot(node.name)
    cluster.advance(4 * SECOND)
    return cluster


def _wait_until(cluster: Cluster, condition: Callable[[], bool]) -> Instant:
    end = cluster.now + 5 * SECOND
    while not condition():
        assert cluster.now < end, "the condition did not hold within five seconds"
        cluster.advance(STEP)
    return cluster.now


def _incarnation(cluster: Cluster, viewer: str, node: str) -> int:
    heartbeat = cluster.engines[viewer].view.detector.peers[node].heartbeat
    return heartbeat.incarnation if heartbeat is not None else 0


def _acks(cluster: Cluster, voter: str, node: str) -> bool:
    peers = snapshot(cluster.engines[voter], cluster.now).peers
    return next(peer.acked for peer in peers if peer.node == node)
