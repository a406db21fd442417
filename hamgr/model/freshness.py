"""Decides whether an authentic message was sent recently (protocol rule 1.11).

Each packet has a stamp of its sender, and echoes the newest stamp that the sender has accepted from
the receiver. The receiver compares the echo with its own clock, so the clocks need not agree. A
packet that is not accepted changes no state, so replays cannot disturb the current exchange.
"""

from enum import Enum, auto
from typing import NamedTuple

from msgspec import Struct

from hamgr.model.types import SECOND, Duration, Instant

ECHO_AGE_MAX: Duration = 5 * SECOND
"""How long after its creation a stamp is accepted as an echo."""
ECHO_USE_MAX: Duration = 4 * SECOND
"""How long after its arrival a stamp is echoed. The rest of ECHO_AGE_MAX is for the transit."""
REFRESH: Duration = SECOND
"""How often a process that only receives sends a new stamp."""


class Stamp(NamedTuple):
    """Identifies one packet to one peer."""

    session: int
    """A random number that the sender never uses again."""
    time: Instant
    """The sender's monotonic clock. It increases with each packet."""


class Packet(Struct, frozen=True, array_like=True):
    """The body of every datagram other than a heartbeat. Newer versions may append fields."""

    stamp: Stamp
    echo: Stamp | None
    is_challenge: bool = False
    """The sender has refused the echoed packet, and asks for its message with this stamp."""
    message: bytes = b""


class Freshness(Enum):
    """The result of checking a packet."""

    FRESH = auto()
    REPEATED = auto()
    """This packet or a later one has been accepted already."""
    STALE = auto()
    """The packet may be of any age."""


class Session:
    """The stamps that this process exchanges with one peer."""

    def __init__(self, number: int) -> None:
        """`number` must be random, so that no earlier packet echoes it."""
        self._number = number
        self._stamped_at: Instant = 0
        self._newest: Stamp | None = None
        self._accepted_at: Instant = 0
        self._challenged_at: Instant = 0
        self._sent_at: Instant = 0

    def is_established(self, now: Instant) -> bool:
        """Return whether packets have recently passed in both directions."""
        return self._newest is not None and now - self._accepted_at < ECHO_USE_MAX

    def needs_refresh(self, now: Instant) -> bool:
        """Return whether the peer should get a new stamp even without a message."""
        return now - self._sent_at >= REFRESH

    def wrap(self, message: bytes, now: Instant) -> Packet:
        """Return the packet for a message or, without a stamp to echo, one that asks for it."""
        self._sent_at = now
        if not self.is_established(now):
            return Packet(self._stamp(now), None)
        return Packet(self._stamp(now), self._newest, message=message)

    def challenge(self, stale: Packet, now: Instant) -> Packet:
        """Return the answer to a stale packet that is not itself a challenge."""
        return Packet(self._stamp(now), stale.stamp, is_challenge=True)

    def accept(self, packet: Packet, now: Instant) -> Freshness:
        """Check a packet, and remember its stamp if it is fresh."""
        echo = packet.echo
        newest = self._newest
        if echo is None or not self._is_recent(echo, now):
            return Freshness.STALE
        if packet.is_challenge and echo.time <= self._challenged_at:
            return Freshness.REPEATED
        # An echo from after the last accepted packet proves the order, even across a restart.
        if newest is not None and echo.time <= self._accepted_at:
            if packet.stamp.session != newest.session:
                return Freshness.STALE
            if packet.stamp.time <= newest.time:
                return Freshness.REPEATED
        self._newest = packet.stamp
        self._accepted_at = self._stamp(now).time
        if packet.is_challenge:
            self._challenged_at = self._accepted_at
        return Freshness.FRESH

    def _is_recent(self, echo: Stamp, now: Instant) -> bool:
        return echo.session == self._number and now - ECHO_AGE_MAX < echo.time <= self._stamped_at

    def _stamp(self, now: Instant) -> Stamp:
        self._stamped_at = max(now, self._stamped_at + 1)
        return Stamp(self._number, self._stamped_at)
