"""The heartbeat network, with delay, loss, duplication and cuts for each ring and direction."""

import random
from collections.abc import Callable
from typing import NamedTuple

from hamgr.model.heartbeat import Heartbeat
from hamgr.model.types import MICROSECOND, MILLISECOND, Duration, Instant, NodeName
from tests.simulator.hosts.clock import Scheduler

Datagram = bytes | Heartbeat
"""A heartbeat in transit. Most runs skip the encoding to save time."""
Deliver = Callable[[NodeName, Datagram, int], None]
Link = tuple[int, NodeName, NodeName]

DELAY_MIN = 100 * MICROSECOND
DELAY_SPREAD = 400 * MICROSECOND
TAIL_SHARE = 0.002
TAIL_DELAY = 25 * MILLISECOND
"""The occasional delay of a busy switch. Longer delays require a `LinkProfile`."""


class LinkProfile(NamedTuple):
    """Probabilities of loss, duplication and delay for the datagrams to and from a node."""

    node: NodeName
    """The affected node, or "" for all nodes."""
    loss: float = 0.0
    duplicate: float = 0.0
    late: float = 0.0
    """The probability of an extra delay of up to `lateness`, which can reorder datagrams."""
    lateness: Duration = 0


class Network:
    """Links between all pairs of nodes. Cuts are counted, so overlapping faults can be undone."""

    def __init__(
        self, scheduler: Scheduler, rng: random.Random, rings: int, deliver: Deliver
    ) -> None:
        self.rings = rings
        self.sent = 0
        self.duplicates: dict[NodeName, str] = {}
        """The second machine that also receives a node's datagrams, by node."""
        self.overtook_at: dict[NodeName, Instant] = {}
        """When each node last sent a datagram that overtook its predecessor without a fault."""
        self._arrivals: dict[Link, Instant] = {}
        self._scheduler = scheduler
        self._rng = rng
        self._deliver = deliver
        self._cuts: dict[Link, int] = {}
        self._profiles: list[LinkProfile] = []

    def cut(self, sender: NodeName, receiver: NodeName, ring: int | None = None) -> None:
        """Drop all datagrams from `sender` to `receiver` on one heartbeat network, or on all if
        None.
        """
        for link in self._links(sender, receiver, ring):
            self._cuts[link] = self._cuts.get(link, 0) + 1

    def restore(self, sender: NodeName, receiver: NodeName, ring: int | None = None) -> None:
        """Undo one call of `cut` for the link from `sender` to `receiver`."""
        for link in self._links(sender, receiver, ring):
            left = self._cuts.pop(link, 0) - 1
            if left > 0:
                self._cuts[link] = left

    def is_open(self, sender: NodeName, receiver: NodeName, ring: int = 0) -> bool:
        """Return whether the link from `sender` to `receiver` is intact."""
        return (ring, sender, receiver) not in self._cuts

    def add_profile(self, profile: LinkProfile) -> None:
        """Start applying a set of packet loss, duplication and delay probabilities."""
        self._profiles.append(profile)

    def remove_profile(self, profile: LinkProfile) -> None:
        """Stop applying a set of packet loss, duplication and delay probabilities, if active."""
        if profile in self._profiles:
            self._profiles.remove(profile)

    def heal(self) -> None:
        """Restore all cut links, and end all injected packet loss, duplication and delay."""
        self._cuts.clear()
        self._profiles.clear()

    def cuts(self) -> list[Link]:
        """Return the cut links as a sorted list of (ring, sender, receiver)."""
        return sorted(self._cuts)

    def send(self, sender: NodeName, receiver: NodeName, datagram: Datagram) -> None:
        """Send one datagram over every heartbeat network."""
        if receiver in self.duplicates:
            self.send(sender, self.duplicates[receiver], datagram)
        for ring in range(self.rings):
            if self._cuts and (ring, sender, receiver) in self._cuts:
                continue
            self.sent += 1
            delay = DELAY_MIN + int(self._rng.random() * DELAY_SPREAD)
            if self._rng.random() < TAIL_SHARE:
                delay += int(self._rng.random() * TAIL_DELAY)
            if self._profiles:
                self._send_impaired(sender, receiver, datagram, ring, delay)
            else:
                now, link = self._scheduler.now, (ring, sender, receiver)
                if now + delay < self._arrivals.get(link, 0):
                    self.overtook_at[sender] = now
                self._arrivals[link] = now + delay
                self._scheduler.after(delay, self._deliver, receiver, datagram, ring)

    def _send_impaired(
        self, sender: NodeName, receiver: NodeName, datagram: Datagram, ring: int, delay: Duration
    ) -> None:
        copies = 1
        for profile in self._profiles:
            if profile.node and profile.node not in (sender, receiver):
                continue
            if self._rng.random() < profile.loss:
                return
            if self._rng.random() < profile.late:
                delay += int(self._rng.random() * profile.lateness)
            if self._rng.random() < profile.duplicate:
                copies += 1
        for copy in range(copies):
            after = delay + copy * int(self._rng.random() * 200 * MILLISECOND)
            self._scheduler.after(after, self._deliver, receiver, datagram, ring)

    def _links(self, sender: NodeName, receiver: NodeName, ring: int | None) -> list[Link]:
        rings = range(self.rings) if ring is None else (ring,)
        return [(number, sender, receiver) for number in rings]
