"""Recorded heartbeats have no effect when they are sent again (rules 3.5, 3.6)."""

import pytest
from msgspec.structs import replace

from hamgr.engine.inspect import snapshot
from hamgr.model.effects import SendHeartbeat
from hamgr.model.events import HeartbeatReceived
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.types import MILLISECOND, SECOND
from tests.unit.engine.cluster import SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick


def capture(cluster: Cluster, sender: str, receiver: str) -> Heartbeat:
    return cluster.engines[sender].heartbeats.build([receiver], cluster.now)[0].heartbeat


def replay(cluster: Cluster, receiver: str, heartbeat: Heartbeat) -> None:
    cluster.deliver(receiver, HeartbeatReceived(heartbeat=heartbeat))
    cluster.advance(50 * MILLISECOND)


@pytest.mark.parametrize("incarnation", [1, 3])
def test_heartbeat_of_a_former_cluster_is_dropped_and_counted(incarnation: int) -> None:
    """The echo is recent, as it can be by chance after the receiver's clock has restarted."""
    cluster = settled(Cluster(SPEC))
    old = replace(
        capture(cluster, "n1", "n2"),
        cluster="former",
        incarnation=incarnation,
        sequence=10**6,
        expired=True,
        groups=(),
    )
    replay(cluster, "n2", old)
    assert active(cluster) == ["n1"]
    cluster.advance(SECOND)
    n1 = next(peer for peer in snapshot(cluster.engines["n2"], cluster.now).peers if peer.foreign)
    assert (n1.node, n1.foreign, n1.acked) == ("n1", 1, True)


def test_later_incarnation_counts_only_with_a_recent_echo() -> None:
    cluster = settled(Cluster(SPEC))
    old = replace(capture(cluster, "n1", "n2"), cluster="", incarnation=3, groups=())
    cluster.advance(SECOND)
    replay(cluster, "n2", old)
    assert active(cluster) == ["n1"]


def test_restarted_agent_ignores_heartbeats_for_its_predecessor() -> None:
    cluster = settled(Cluster(SPEC))
    old = capture(cluster, "n1", "n2")
    cluster.crash("n1")
    cluster.boot("n2")
    for number in range(10):
        replay(cluster, "n2", replace(old, sequence=old.sequence + number))
    assert not cluster.engines["n2"].view.detector.is_reachable("n1", cluster.now)


def test_flood_of_replays_causes_few_answers() -> None:
    cluster = settled(Cluster(SPEC))
    old = HeartbeatReceived(heartbeat=replace(capture(cluster, "n1", "n2"), incarnation=3))
    cluster.advance(SECOND)
    effects = [
        effect for _ in range(50) for effect in cluster.engines["n2"].handle(old, cluster.now)
    ]
    assert sum(isinstance(effect, SendHeartbeat) for effect in effects) == 1
