"""Replies, and the synchronization of heartbeats with the holder's (rules 1.6, 1.7)."""

from collections import Counter

import pytest

from hamgr.engine.engine import Engine
from hamgr.engine.inspect import snapshot
from hamgr.engine.sender import HeartbeatTimer
from hamgr.model import effects as fx
from hamgr.model.spec import GroupSpec
from hamgr.model.types import MILLISECOND, SECOND, Instant
from tests.unit.engine.cluster import NODES, SPEC, Cluster, settled

pytestmark = pytest.mark.quick


INTERVAL = SPEC.timing.interval
TWO_HOLDERS = SPEC.__class__(
    name="t",
    nodes=SPEC.nodes,
    groups=(GroupSpec(name="crm", nodes=("n1", "n2")), GroupSpec(name="erp", nodes=("n3", "n2"))),
)


class CountingCluster(Cluster):
    """Counts heartbeats by (sender, receiver, is_reply) and records regular send times."""

    def __init__(self, *args: object) -> None:
        super().__init__(*args)  # type: ignore[arg-type]
        self.sent: Counter[tuple[str, str, bool]] = Counter()
        self.send_times: dict[str, list[Instant]] = {node: [] for node in NODES}

    def _carry_out(self, node: str, engine: Engine, effect: fx.Effect) -> None:
        if isinstance(effect, fx.SendHeartbeat):
            is_reply = effect.heartbeat.is_reply
            self.sent[node, effect.to, is_reply] += 1
            if not is_reply and self.send_times[node][-1:] != [self.now]:
                self.send_times[node].append(self.now)
        super()._carry_out(node, engine, effect)

    def count(self, seconds: int) -> None:
        """Let the cluster settle, reset the counters, and run for `seconds`."""
        self.advance(5 * SECOND)
        self.sent.clear()
        self.send_times = {node: [] for node in NODES}
        self.advance(seconds * SECOND)


def leases(cluster: Cluster) -> list[int]:
    """Return the remaining lease of each running node in milliseconds."""
    return [
        snapshot(engine, cluster.now).lease_left // MILLISECOND
        for engine in cluster.engines.values()
    ]


def test_regular_heartbeats_replace_replies_to_the_holder() -> None:
    cluster = settled(CountingCluster(SPEC))
    cluster.count(10)
    for node in ("n2", "n3"):
        assert cluster.sent["n1", node, False] == 100
        assert cluster.sent[node, "n1", False] == 100
        assert cluster.sent[node, "n1", True] == 0
    assert cluster.sent["n3", "n2", True] == 100, "the successor gets replies"
    assert cluster.sent["n1", "n2", True] == 0, "but not from the holder"


def test_successor_keeps_its_lease_when_the_holder_crashes() -> None:
    cluster = settled(CountingCluster(SPEC))
    cluster.advance(5 * SECOND)
    cluster.crash("n1")
    remaining = []
    for _ in range(50):
        cluster.advance(7 * MILLISECOND)
        remaining.append(leases(cluster)[0])  # n2, the first running node
    assert min(remaining) >= (SPEC.timing.lease - INTERVAL) // MILLISECOND - 10


def test_holder_replies_to_its_successor_during_packet_loss() -> None:
    cluster = settled(CountingCluster(SPEC))
    cluster.advance(5 * SECOND)
    cluster.cuts |= {("n3", "n1")}
    cluster.advance(150 * MILLISECOND)
    cluster.cuts.clear()
    cluster.advance(150 * MILLISECOND)
    cluster.sent.clear()
    cluster.advance(SECOND)
    assert cluster.sent["n1", "n2", True] >= 10


def test_holder_replies_to_its_successor_when_no_acker_can_be_spared() -> None:
    cluster = settled(CountingCluster(SPEC))
    cluster.advance(5 * SECOND)
    cluster.crash("n3")
    cluster.advance(SECOND)
    cluster.count(1)
    assert cluster.sent["n1", "n2", True] >= 9


def test_synchronization_does_not_shorten_the_holders_lease() -> None:
    cluster = settled(CountingCluster(SPEC))
    cluster.advance(5 * SECOND)
    remaining = []
    for _ in range(300):
        cluster.advance(7 * MILLISECOND)
        remaining.append(leases(cluster)[0])
    assert min(remaining) >= (SPEC.timing.lease - INTERVAL) // MILLISECOND - 1


def test_two_holders_synchronize() -> None:
    cluster = settled(CountingCluster(TWO_HOLDERS))
    cluster.count(10)
    for node in NODES:
        assert len(cluster.send_times[node]) == 100, "synchronization must not slow the heartbeats"
    replies = {(sender, receiver) for sender, receiver, is_reply in cluster.sent if is_reply}
    assert ("n3", "n1") not in replies and ("n2", "n1") not in replies


def test_heartbeats_stay_half_an_interval_apart_between_partitioned_holders() -> None:
    cluster = CountingCluster(TWO_HOLDERS)
    for node in NODES:
        cluster.boot(node)
        cluster.advance(37 * MILLISECOND)  # Stagger the nodes' heartbeats.
    cluster.advance(5 * SECOND)
    cluster.cuts |= {("n1", "n3"), ("n3", "n1")}
    cluster.count(10)
    send_times = cluster.send_times["n2"]
    assert min(b - a for a, b in zip(send_times, send_times[1:], strict=False)) >= INTERVAL // 2


def test_voters_keep_sending_when_the_holder_is_unreachable() -> None:
    cluster = settled(CountingCluster(SPEC))
    cluster.advance(2 * SECOND)
    cluster.crash("n1")
    cluster.send_times = {node: [] for node in NODES}
    cluster.advance(300 * MILLISECOND)
    for node in ("n2", "n3"):
        assert len(cluster.send_times[node]) >= 2


def test_timer_just_ahead_of_the_holder_moves_behind_it() -> None:
    timer, now = HeartbeatTimer(0), 0
    assert not timer.synchronize(now, INTERVAL)
    assert timer.next > INTERVAL, "it waits for the holder"
    assert timer.synchronize(INTERVAL, INTERVAL)
    timer.advance(INTERVAL, INTERVAL)
    assert 2 * INTERVAL < timer.next < 2 * INTERVAL + INTERVAL // 8
