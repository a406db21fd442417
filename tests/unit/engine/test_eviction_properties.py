"""An evicted lease ID has no valid lease and never regains one (rules 4, 8, 9).

The nodes consist only of a failure detector and a lease. Their clocks drift, and the network loses
and delays heartbeats.
"""

from collections.abc import Sequence
from random import Random

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st

from hamgr.engine.detector import FailureDetector, Quorum
from hamgr.engine.lease import Lease
from hamgr.engine.sender import current_suspicions
from hamgr.model.heartbeat import Echo, Heartbeat, Suspicion
from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND, NO_LEASE_ID, SECOND, Duration, Instant, LeaseId
from tests.support import heartbeats

pytestmark = pytest.mark.quick


TIMING = Timing()
STEP = 10 * MILLISECOND
INTERVAL_STEPS = 10
"""The number of steps between two heartbeats of a node."""
LEASE_ID = LeaseId(1, 1)
RATES = (92, 100, 108)
"""Clock rates in percent, covering the 8% slew that the protocol tolerates."""
HOLDER = "n1"


class Node:
    """A voter with its own clock, failure detector and lease."""

    def __init__(self, name: str, names: Sequence[str], rate: int) -> None:
        self.name, self.rate = name, rate
        self.others = [other for other in names if other != name]
        self.detector = FailureDetector(name, 1, self.others, TIMING, self.clock(0))
        self.lease = Lease(TIMING.lease)
        self.sequence = 0

    def clock(self, now: Instant) -> Instant:
        return SECOND + now * self.rate // 100

    def heartbeat_for(self, to: str, now: Instant) -> Heartbeat:
        self.sequence += 1
        peer = self.detector.peers[to]
        echo = peer.echo
        if echo is not None:
            echo = echo._replace(
                acked=not peer.suspected >= LeaseId(echo.incarnation, echo.generation)
            )
        return heartbeats.heartbeat(
            self.name,
            self.sequence,
            sent=self.clock(now),
            lease=TIMING.lease,
            echo=echo,
            suspicions=current_suspicions(self.detector),
        )

    def receive(self, heartbeat: Heartbeat, now: Instant) -> None:
        at = self.clock(now)
        if self.detector.receive(heartbeat, 0, at):
            echo = heartbeat.echo
            if echo is not None and echo.acked and echo.sent <= at:
                self.lease.add_ack(heartbeat.sender, echo.sent)


class Network:
    """The nodes and the heartbeats in flight between them."""

    def __init__(self, rates: Sequence[int], rng: Random) -> None:
        names = [f"n{number}" for number in range(1, len(rates) + 1)]
        self.quorum = Quorum(tuple(names))
        self.nodes = [Node(name, names, rate) for name, rate in zip(names, rates, strict=True)]
        self.holder = self.nodes[0]
        self.rng, self.now, self.steps = rng, 0, 0
        self.cut: set[tuple[str, str]] = set()
        self.loss = 0.0
        self._in_flight: list[tuple[Instant, Node, Heartbeat]] = []
        self.evicted_by = ""

    def step(self) -> None:
        self.now += STEP
        self.steps += 1
        for number, node in enumerate(self.nodes):
            if (self.steps + 3 * number) % INTERVAL_STEPS == 0:
                self._send(node)
        due = [item for item in self._in_flight if item[0] <= self.now]
        self._in_flight = [item for item in self._in_flight if item[0] > self.now]
        for _, to, heartbeat in due:
            to.receive(heartbeat, self.now)
        for node in self.nodes:
            if node.detector.suspect_unreachable(node.clock(self.now)):
                self._send(node)  # Rule 8.3: a suspicion is sent immediately.
        self.check()

    def _send(self, node: Node) -> None:
        for to in self.nodes:
            if to is not node:
                heartbeat = node.heartbeat_for(to.name, self.now)
                if (node.name, to.name) not in self.cut and self.rng.random() >= self.loss:
                    delay: Duration = self.rng.choice((0, 0, 0, STEP, 5 * STEP, 40 * STEP))
                    self._in_flight.append((self.now + delay, to, heartbeat))

    def check(self) -> None:
        for node in self.nodes[1:]:
            suspecters = node.detector.suspecters(HOLDER, LEASE_ID, node.clock(self.now))
            if self.quorum.evicts(HOLDER, suspecters):
                self.evicted_by = self.evicted_by or node.name
        deadline = self.holder.lease.deadline(self.quorum, HOLDER)
        assert not self.evicted_by or deadline <= self.holder.clock(self.now), (
            f"{self.evicted_by} considers the holder evicted, but its lease is valid"
        )


phases = st.lists(
    st.tuples(
        st.integers(5, 80),
        st.sampled_from((0.0, 0.2, 0.7)),
        st.lists(st.tuples(st.integers(0, 4), st.integers(0, 4)), max_size=6),
    ),
    min_size=1,
    max_size=6,
)


@pytest.mark.ci
@settings(max_examples=60)
@given(
    st.lists(st.sampled_from(RATES), min_size=2, max_size=5),
    phases,
    st.randoms(use_true_random=False),
)
def test_rule_9_evicted_node_never_has_a_valid_lease(
    rates: list[int], history: list[tuple[int, float, list[tuple[int, int]]]], rng: Random
) -> None:
    network = Network(rates, rng)
    for _ in range(30):
        network.step()
    for steps, loss, cuts in history:
        names = network.quorum.names
        network.loss = loss
        network.cut = {(names[a % len(names)], names[b % len(names)]) for a, b in cuts}
        for _ in range(steps):
            network.step()
    event("evicted" if network.evicted_by else "never evicted")


lease_ids = st.builds(LeaseId, st.integers(1, 3), st.integers(1, 4))
steps = st.lists(
    st.tuples(
        st.sampled_from(("heartbeat", "reply", "learn", "late", "times", "wait")),
        lease_ids,
        st.integers(0, 500).map(lambda ms: ms * MILLISECOND),
    ),
    max_size=30,
)


@pytest.mark.ci
@settings(max_examples=500)
@given(steps, st.lists(st.integers(0, 12), min_size=31, max_size=31))
def test_rule_8_suspicion_is_never_early_and_never_withdrawn(
    history: list[tuple[str, LeaseId, int]], numbers: list[int]
) -> None:
    """The timeout counts from the last heartbeat or new lease ID, plus any event loop delay."""
    detector = FailureDetector("n1", 1, ("n2",), TIMING, started=0)
    peer, now, allowed_at = detector.peers["n2"], 0, TIMING.failure_timeout
    suspected: list[LeaseId] = []
    for (kind, lease_id, amount), number in zip(history, numbers, strict=False):
        known, newest = peer.known, peer.heartbeat
        if kind == "wait":
            now += amount
        elif kind == "late":
            detector.extend_timeouts(amount)
            allowed_at += amount
        elif kind == "learn":
            detector.learn("n2", lease_id, now)
        elif kind == "times":
            detector.set_timing(Timing(failure_timeout=TIMING.failure_timeout + amount), now)
        else:
            heartbeat = heartbeats.heartbeat(
                "n2",
                number,
                incarnation=lease_id.incarnation,
                generation=lease_id.generation,
                sent=0,
                is_reply=kind == "reply",
                lease=TIMING.lease,
                echo=Echo(1, 1, 0, True),
            )
            detector.receive(heartbeat, 0, now)
            assert peer.heartbeat is newest or lease_id.incarnation >= known.incarnation
            if kind == "heartbeat" and peer.heartbeat is not newest:
                allowed_at = now + detector.timing.failure_timeout
        if peer.known > known:
            allowed_at = max(allowed_at, now + detector.timing.failure_timeout)
        assert peer.known >= known, "rule 3: the known lease ID never decreases"
        suspicions = detector.suspect_unreachable(now)
        assert not suspicions or now >= allowed_at
        assert all(item.lease_id == peer.known for item in suspicions), (
            "rule 8.1: a suspicion names the highest known lease ID"
        )
        suspected += [item.lease_id for item in suspicions]
        for past in suspected:
            assert detector.suspecters("n2", past, now) == ("n1",)
            assert detector.suspecters("n2", NO_LEASE_ID._replace(incarnation=1), now), (
                "rule 8.3: a suspicion covers earlier lease IDs"
            )
        current = current_suspicions(detector)
        assert current == (
            ()
            if peer.suspected < peer.known or not suspected
            else (Suspicion("n2", *peer.suspected),)
        )
