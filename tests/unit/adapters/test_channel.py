"""The freshness of messages (rule 1.11), against an attacker who controls the network."""

import random

import pytest

from hamgr.adapters.datagram.channel import Topic
from hamgr.model.freshness import ECHO_AGE_MAX, Session
from hamgr.model.types import MILLISECOND, SECOND
from tests.support.channels import Network

pytestmark = pytest.mark.quick


class Reporting(Network):
    """n1 reports the time to n2, which sends no messages."""

    def __init__(self, rings=1):
        super().__init__(rings)
        self.received = []
        self.start("n1")
        self.start("n2")

    def start(self, node):
        resend = self.send if node == "n1" else lambda peer: None
        super().start(node).subscribe(Topic.REPORT, int, self.on_report, resend)

    def on_report(self, peer, sent):
        assert peer == "n1" and self.now - sent < ECHO_AGE_MAX
        assert not self.received or sent > self.received[-1]
        self.received.append(sent)

    def send(self, peer="n2"):
        self.now += MILLISECOND
        self.channels["n1"].send(peer, Topic.REPORT, self.now)

    def report(self):
        """Send the next periodic report, and return whether it arrives."""
        self.now += SECOND // 4
        self.send()
        self.flush()
        return self.received[-1:] == [self.now]


def test_only_the_first_message_needs_a_round_trip():
    network = Reporting(rings=2)
    assert network.report()
    for _ in range(100):
        network.now += SECOND // 2
        network.send()
        network.deliver(network.in_transit.pop(0))
        assert network.received[-1] == network.now
        network.flush()
    assert not any(endpoint.recent_drops() for endpoint in network.endpoints.values())


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_first_message_after_a_restart_arrives(node):
    network = Reporting()
    for _ in range(3):
        assert network.report()
        network.start(node)


def attack(seed):
    """Withhold, reorder and replay datagrams across restarts. `on_report` checks the result."""
    rng, network = random.Random(seed), Reporting(rings=2)
    for _ in range(150):
        is_lossy = rng.random() < 0.5
        network.passes = lambda datagram: not is_lossy or rng.random() < 0.4  # noqa: B023
        assert network.report() or is_lossy
        if rng.random() < 0.1:
            network.start(rng.choice(("n1", "n2")))
        if rng.random() < 0.1:
            network.now += rng.randrange(8 * SECOND)
        for datagram in rng.choices(network.captured[-rng.choice((8, 10_000)) :], k=4):
            network.deliver(datagram)


@pytest.mark.parametrize("seed", range(20))
def test_replays_neither_deliver_old_messages_nor_block_new_ones(seed):
    attack(seed)


def test_attack_succeeds_if_echoes_do_not_expire(monkeypatch):
    monkeypatch.setattr(Session, "_is_recent", lambda self, echo, now: echo.session == self._number)
    with pytest.raises(AssertionError):
        for seed in range(20):
            attack(seed)


def test_replays_are_counted_by_cause():
    network = Reporting()
    network.report()
    report = [each for each in network.captured if each.sender == "n1"][-1]
    network.deliver(report)
    network.deliver(report._replace(sender="n3"))
    network.now += ECHO_AGE_MAX
    network.deliver(report)
    assert network.endpoints["n2"].recent_drops() == {"repeated.n1": 1, "mac.n3": 1, "stale.n1": 1}


def test_one_way_partition_becomes_a_full_one_and_heals_at_once():
    network = Reporting()
    network.report()
    network.passes = lambda datagram: datagram.sender == "n1"
    arrived = [network.report() for _ in range(40)]
    assert all(arrived[:12]) and not any(arrived[20:])
    network.passes = lambda datagram: True
    assert network.report()


def test_two_rings_that_work_in_opposite_directions_suffice():
    network = Reporting(rings=2)
    network.passes = lambda datagram: datagram.ring == (datagram.sender == "n1")
    assert all(network.report() for _ in range(40))


def test_flood_of_replays_stays_on_its_ring():
    network = Reporting(rings=2)
    network.report()
    captured, network.captured = network.captured, []
    for datagram in captured * 100:
        network.deliver(datagram._replace(ring=0))
        network.flush()
    assert sum(datagram.ring for datagram in network.captured) <= 2
