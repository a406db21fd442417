"""Under packet loss, nodes send more heartbeats and no group moves (rule 1.8)."""

import random
from functools import cache

import pytest

from hamgr.engine.detector import LOSS_INTERVALS, FailureDetector
from hamgr.engine.engine import LOSSY_HEARTBEATS, Engine
from hamgr.model import effects as fx
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.types import MILLISECOND, SECOND, LeaseId
from tests.support.heartbeats import heartbeat
from tests.support.limitations import expect, known_limitation
from tests.unit.engine.cluster import NODES, SPEC, Cluster, copied

pytestmark = pytest.mark.ci


INTERVAL = SPEC.timing.interval
SETTLED = 4 * SECOND


class LossyCluster(Cluster):
    """Loses a random share of the heartbeats, independently for each receiver."""

    def __init__(self, share: float, seed: int) -> None:
        super().__init__(SPEC)
        self.share, self.rng, self.sent = 0.0, random.Random(seed), 0
        for node in NODES:
            self.boot(node)
        self.advance(SETTLED)
        self.share, self.sent = share, 0

    def _carry_out(self, node: str, engine: Engine, effect: fx.Effect) -> None:
        if isinstance(effect, fx.SendHeartbeat):
            self.sent += 1
            if self.rng.random() < self.share:
                return
        super()._carry_out(node, engine, effect)


def lease_ids(cluster: Cluster) -> dict[str, LeaseId | None]:
    """Return each running node's lease ID, or None if it has no valid lease."""
    managers = {node: engine.lease_manager for node, engine in cluster.engines.items()}
    return {
        node: manager.lease_id if manager.is_valid(cluster.now) else None
        for node, manager in managers.items()
    }


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(2, 10))]
)
def test_one_minute_of_20_percent_loss_moves_no_group(seed: int) -> None:
    cluster = LossyCluster(0.2, seed)
    group = cluster.engines["n1"].controller.groups["crm"].local
    epoch = group.epoch
    # A lease can end before the nodes have noticed the loss; see the known limitations.
    cluster.advance(2 * SECOND)
    before = lease_ids(cluster)
    assert all(before.values())
    cluster.advance(60 * SECOND)
    assert lease_ids(cluster) == before
    assert group.is_active and group.epoch == epoch


@pytest.mark.ci
@known_limitation("L34")
def test_sudden_20_percent_loss_ends_no_lease() -> None:
    for seed in range(40):  # About one seed in seven fails.
        cluster = LossyCluster(0.2, seed)
        before = lease_ids(cluster)
        assert all(before.values())
        cluster.advance(2 * SECOND)
        expect(lease_ids(cluster) == before, f"all nodes keep their leases with seed {seed}")


def test_lost_heartbeat_raises_the_rate_temporarily() -> None:
    cluster = LossyCluster(0, 0)
    cluster.advance(5 * SECOND)
    usual, cluster.sent = cluster.sent, 0
    cluster.cuts.add(("n3", "n2"))
    cluster.advance(INTERVAL)
    cluster.cuts.clear()
    cluster.advance(LOSS_INTERVALS * INTERVAL)
    faster, cluster.sent = cluster.sent, 0
    cluster.advance(INTERVAL)
    cluster.sent = 0
    cluster.advance(5 * SECOND)
    assert cluster.sent == usual
    assert faster > usual * 21 // 50 * LOSSY_HEARTBEATS * 0.6, "two of three nodes send faster"


def test_unreachable_peer_does_not_count_as_packet_loss() -> None:
    """A dead node must not raise the heartbeat rate permanently."""
    cluster = LossyCluster(0, 0)
    cluster.crash("n3")
    cluster.advance(2 * SECOND)
    cluster.sent = 0
    cluster.advance(2 * SECOND)
    once, cluster.sent = cluster.sent, 0
    cluster.advance(2 * SECOND)
    assert cluster.sent == once
    intervals = 2 * SECOND // INTERVAL
    assert once <= 6 * intervals, "each node sends two regular heartbeats and one reply"


@pytest.mark.parametrize("phase", range(0, 100, 10))
@pytest.mark.parametrize("link", [("n3", "n1"), ("n1", "n3")], ids=" to ".join)
def test_leases_survive_one_lost_heartbeat_without_a_spare_voter(
    phase: int, link: tuple[str, str]
) -> None:
    """Two of three voters remain and ZooKeeper is down, so each depends on the other's acks."""
    cluster = copied(without_spare_voter(phase))
    before = lease_ids(cluster)
    cluster.loses = link
    cluster.advance(2 * SECOND)
    assert not cluster.loses
    assert lease_ids(cluster) == before and all(before.values())


@cache
def without_spare_voter(phase: int) -> "SingleLossCluster":
    cluster = SingleLossCluster(phase)
    cluster.crash("n2")
    cluster.advance(5 * SECOND)
    for node in ("n1", "n3"):
        cluster.disconnect(node)
    cluster.advance(2 * SECOND)
    return cluster


class SingleLossCluster(Cluster):
    """Loses one regular heartbeat on the link in `loses`. n3 starts `phase` ms late."""

    def __init__(self, phase: int) -> None:
        super().__init__(SPEC)
        self.loses: tuple[str, str] | None = None
        self.boot("n1")
        self.boot("n2")
        self.advance(phase * MILLISECOND)
        self.boot("n3")
        self.advance(5 * SECOND)

    def _carry_out(self, node: str, engine: Engine, effect: fx.Effect) -> None:
        if (
            isinstance(effect, fx.SendHeartbeat)
            and (node, effect.to) == self.loses
            and not effect.heartbeat.is_reply
        ):
            self.loses = None
            return
        super()._carry_out(node, engine, effect)


def _heartbeat(sequence: int, sent: int, *, is_reply: bool) -> Heartbeat:
    return heartbeat("n1", sequence, sent=sent, is_reply=is_reply, lease=SPEC.timing.lease)


def test_rule_3_heartbeat_overtaken_by_a_reply_still_counts_for_the_echo() -> None:
    """A synchronized peer sends both at almost the same time."""
    detector = FailureDetector("n2", 1, ["n1"], SPEC.timing, 0)
    peer = detector.peers["n1"]
    assert detector.receive(_heartbeat(1, 100, is_reply=False), 0, SECOND)
    assert detector.receive(_heartbeat(3, 201, is_reply=True), 0, SECOND + INTERVAL)
    assert not detector.receive(_heartbeat(2, 200, is_reply=False), 0, SECOND + INTERVAL + 1)
    assert peer.echo is not None and peer.echo.sent == 200
    assert peer.last_seen_at == SECOND + INTERVAL + 1
    assert not detector.receive(_heartbeat(1, 100, is_reply=False), 0, SECOND + 2 * INTERVAL)
    assert peer.echo.sent == 200, "an even older heartbeat is ignored"
    assert peer.last_seen_at == SECOND + INTERVAL + 1
