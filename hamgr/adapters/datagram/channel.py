"""Authentic, fresh and typed messages between the processes on one port (rule 1.11).

A message may be lost, but arrives at most once and never after a later one. Processes that send
regularly always have a stamp to echo. Only the first message after a silence needs a round trip.
"""

import secrets
import time
from collections import defaultdict
from collections.abc import Callable
from enum import IntEnum
from typing import Any, TypeVar

from msgspec import msgpack

from hamgr.adapters.datagram.endpoint import Endpoint
from hamgr.model.codec import KEYS, DatagramCodec, DropReason, WireFormat, unpack
from hamgr.model.freshness import REFRESH, Freshness, Packet, Session, Stamp
from hamgr.model.types import SECOND, Instant, NodeName

T = TypeVar("T")
_PACKETS = msgpack.Decoder(Packet)
_MISSED_MAX = 6
"""A ring may be unreachable once this many datagrams in a row have arrived on the other rings."""


class Topic(IntEnum):
    """The first byte of a message, which selects its type and its receiver."""

    STATUS = 0
    DRILL = 1
    REPORT = 2
    OPERATION = 3
    COMPLAINT = 4
    QUIESCE = 8
    JOB = 10
    ARCHIVE = 11
    BACKUP = 16


class _Peer:
    def __init__(self) -> None:
        self.session = Session(secrets.randbits(63))
        self.key = ""
        self.newest_on_ring: dict[int, Stamp] = {}
        self.received = 0
        self.last_on_ring: dict[int, tuple[int, Instant]] = {}
        """The value of `received` and the time, as of each ring's last new datagram."""
        self.all_rings_challenged_at: Instant = 0


class Channel:
    """Exchanges messages through an endpoint, whose owner passes the datagrams to `receive`."""

    def __init__(
        self,
        endpoint: Endpoint,
        kind: WireFormat,
        codec: DatagramCodec,
        clock: Callable[[], Instant] = time.monotonic_ns,
    ) -> None:
        self.codec = codec
        """The owner replaces it when the keys change."""
        self._endpoint = endpoint
        self._kind = kind
        self._clock = clock
        self._peers: defaultdict[NodeName, _Peer] = defaultdict(_Peer)
        self._topics: dict[int, tuple[msgpack.Decoder[Any], Callable[[NodeName, Any], None]]] = {}
        self._resenders: list[Callable[[NodeName], None]] = []

    def subscribe(
        self,
        topic: Topic,
        message_type: type[T],
        deliver: Callable[[NodeName, T], None],
        resend: Callable[[NodeName], None],
    ) -> None:
        """Pass a topic's messages to `deliver`, with their sender.

        `resend` is called when a peer has missed messages for lack of a stamp, and now takes them.
        """
        self._topics[topic] = msgpack.Decoder(message_type), deliver
        self._resenders.append(resend)

    def send(self, to: NodeName, topic: Topic, message: object) -> None:
        """Send a message on every ring. Errors count as lost datagrams."""
        if to in self._endpoint.peers:
            encoded = bytes((topic,)) + msgpack.encode(message)
            self._send(to, self._peers[to].session.wrap(encoded, self._clock()))

    def is_established(self, peer: NodeName) -> bool:
        """Return whether datagrams have recently passed to a peer and back."""
        return self._peers[peer].session.is_established(self._clock())

    def is_ring_unreachable(self, name: NodeName, ring: int) -> bool:
        """Return whether a peer's recent datagrams have arrived only on other rings."""
        peer = self._peers[name]
        received, at = peer.last_on_ring.get(ring, (0, 0))
        return peer.received - received >= _MISSED_MAX and self._clock() - at >= SECOND

    def signing_key(self, peer: NodeName) -> str:
        """Return the fingerprint of the key of a peer's last accepted datagram, or ""."""
        return self._peers[peer].key

    def receive(self, datagram: bytes, ring: int, sender: NodeName) -> None:
        """Handle any datagram that has the source address of `sender`."""
        packet = self._open(datagram, sender)
        if isinstance(packet, DropReason):
            self._endpoint.count_drop(packet, sender)
            return
        peer = self._peers[sender]
        now = self._clock()
        freshness = peer.session.accept(packet, now)
        if freshness is Freshness.STALE:
            self._refuse(packet, ring, sender)
            return
        self._endpoint.count("received")
        newest = peer.newest_on_ring.get(ring)
        if newest is None or newest.session != packet.stamp.session or newest < packet.stamp:
            peer.newest_on_ring[ring] = packet.stamp
            peer.received += 1
            peer.last_on_ring[ring] = peer.received, now
        elif freshness is Freshness.REPEATED:
            self._endpoint.count_repetition(sender)
        if freshness is Freshness.REPEATED:
            return
        peer.key = datagram[KEYS][:4].hex()
        if packet.is_challenge:
            for resend in self._resenders:
                resend(sender)
        elif packet.message:
            self._deliver(packet.message, sender)
            if peer.session.needs_refresh(now):
                self._send(sender, peer.session.wrap(b"", self._clock()))

    def _open(self, datagram: bytes, sender: NodeName) -> Packet | DropReason:
        body = self.codec.verify(datagram, route(sender, self._endpoint.node), self._kind)
        if isinstance(body, DropReason):
            return body
        return unpack(_PACKETS, body) or DropReason.MALFORMED

    def _refuse(self, packet: Packet, ring: int, sender: NodeName) -> None:
        peer = self._peers[sender]
        now = self._clock()
        if packet.message:
            self._endpoint.count_drop(DropReason.STALE, sender)
        if packet.is_challenge:
            return
        # The ring may work in one direction only, but a flood must not spread to the other rings.
        if uses_all := now - peer.all_rings_challenged_at >= REFRESH:
            peer.all_rings_challenged_at = now
        self._send(sender, peer.session.challenge(packet, now), None if uses_all else ring)

    def _deliver(self, encoded: bytes, sender: NodeName) -> None:
        if encoded[0] not in self._topics:
            return  # A newer version may have more topics.
        decoder, deliver = self._topics[encoded[0]]
        if (message := unpack(decoder, encoded[1:])) is None:
            self._endpoint.count_drop(DropReason.MALFORMED, sender)
        else:
            deliver(sender, message)

    def _send(self, to: NodeName, packet: Packet, only_ring: int | None = None) -> None:
        body = msgpack.encode(packet)
        names = route(self._endpoint.node, to)
        self._endpoint.send_datagram(to, self.codec.sign(body, names, self._kind), only_ring)


def route(sender: NodeName, receiver: NodeName) -> str:
    """Return the names that the MAC covers, so that a forged source address changes no sender."""
    return f"{sender} {receiver}"
