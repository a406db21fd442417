"""The agent's UDP port, which carries the heartbeats and a channel for requests between agents."""

import time
from collections.abc import Callable, Mapping

from hamgr.adapters.datagram.channel import Channel
from hamgr.adapters.datagram.endpoint import Addresses, Endpoint, WindowCounter
from hamgr.adapters.hardware import read_hardware_id
from hamgr.model.codec import (
    AGENT_MESSAGES,
    DATAGRAM_MAX,
    KEYS,
    NOTICES,
    DropReason,
    HeartbeatCodec,
    fingerprints,
)
from hamgr.model.events import HeartbeatReceived
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.types import MICROSECOND, SECOND, HardwareId, NodeName
from hamgr.ports import Post

OUTAGE = 50
"""A gap of this many heartbeats counts as a ring outage, not as packet loss."""
TRANSIT_AGE_MAX = 2 * SECOND


class UdpTransport(Endpoint):
    """Implements the port Transport. The engine also gets repeated heartbeats (rule 3)."""

    def __init__(
        self, node: NodeName, addresses: Addresses, port: int, wire: HeartbeatCodec, post: Post
    ) -> None:
        """Raises KeyError if this node has no entry, and ValueError for a non-numeric address."""
        super().__init__(node, addresses, port, DATAGRAM_MAX, self._dispatch)
        self._wire = wire
        self._post = post
        self.channel = Channel(self, AGENT_MESSAGES, wire)
        self.add: Callable[[NodeName, Heartbeat], Heartbeat] = lambda to, heartbeat: heartbeat
        """A hook that adds data, such as attribute updates, to each outgoing heartbeat."""
        self.on_notice: Callable[[NodeName, list[str]], None] = lambda survivor, ids: None
        """Gets the cluster IDs that a peer's recovery has replaced (rule 28.4)."""
        self._rings = WindowCounter()
        self._newest: dict[tuple[NodeName, int], tuple[int, int, int]] = {}
        """The incarnation, sequence and fragment of the newest datagram, by peer and ring."""
        self._arrivals: dict[tuple[NodeName, int], tuple[int, int, int]] = {}
        """By peer and ring: the number of heartbeats, and when the newest was sent and arrived."""
        self._keys: dict[NodeName, bytes] = {}
        """The key identifiers in each peer's last authenticated datagram."""

    def send(self, to: NodeName, heartbeat: Heartbeat) -> None:
        """Send a heartbeat on every ring."""
        self.send_datagram(to, self._wire.encode(self.add(to, heartbeat), to))

    def hardware_id(self) -> HardwareId:
        """Return what identifies this machine across boots (rule 26.9)."""
        return read_hardware_id(self.own_addresses)

    def use(self, wire: HeartbeatCodec) -> None:
        """Use a codec with different keys for all further datagrams."""
        self._wire = self.channel.codec = wire

    def keys(self) -> dict[NodeName, tuple[str, ...]]:
        """Return the key fingerprints of each node, with the signing key first.

        A peer's keys come from its last authenticated heartbeat. Peers without one are omitted.
        """
        return {
            self.node: self._wire.keys,
            **{peer: fingerprints(ids) for peer, ids in self._keys.items()},
        }

    def recent_ring_counts(self) -> Mapping[str, int]:
        """Return the last minute's counts `heard.<peer>.<ring>` and `lost.<peer>.<ring>`.

        An outage of a whole ring does not count as loss.
        """
        return self._rings.sum()

    def link_statistics(self) -> Mapping[str, int]:
        """Return the counter `received.<peer>.<ring>` and the time `transit_us.<peer>.<ring>`.

        The transit time is that of the newest heartbeat, if it is recent. It includes the
        difference between the monotonic clocks of the two nodes.
        """
        statistics = {}
        now = time.monotonic_ns()
        for (peer, ring), (count, sent, arrived) in self._arrivals.items():
            if peer in self.peers:
                statistics[f"received.{peer}.{ring}"] = count
                if now - arrived < TRANSIT_AGE_MAX:
                    statistics[f"transit_us.{peer}.{ring}"] = (arrived - sent) // MICROSECOND
        return statistics

    def _dispatch(self, datagram: bytes, ring: int, peer: NodeName) -> None:
        if datagram.startswith(AGENT_MESSAGES.magic):
            self.channel.receive(datagram, ring, peer)
            return
        if datagram.startswith(NOTICES.magic):
            # A notice for the machine that had this address before is no fault of the sender.
            body = self._wire.verify(datagram, self.node, NOTICES)
            if isinstance(body, bytes):
                self.on_notice(peer, body.decode(errors="replace").split())
            return
        heartbeat = self._wire.decode(datagram, self.node)
        if isinstance(heartbeat, DropReason):
            self.count_drop(heartbeat, peer)
            return
        self.count("received")
        if heartbeat.sender == peer:
            self._track_sequence(heartbeat, ring, datagram[KEYS])
        self._post(HeartbeatReceived(heartbeat=heartbeat, ring=ring))

    def _track_sequence(self, heartbeat: Heartbeat, ring: int, keys: bytes) -> None:
        """Update the loss and repetition counters from a heartbeat's sequence number."""
        peer = heartbeat.sender
        number = (heartbeat.incarnation, heartbeat.sequence, heartbeat.fragment)
        newest = self._newest.get((peer, ring), (0, 0, 0))
        if number <= newest:
            self.count_repetition(peer)
            return
        self._newest[peer, ring] = number
        self._keys[peer] = keys
        if number[:2] == newest[:2]:
            return  # This is another fragment of the same heartbeat.
        self._rings.count(f"heard.{peer}.{ring}")
        count = self._arrivals.get((peer, ring), (0, 0, 0))[0]
        self._arrivals[peer, ring] = (count + 1, heartbeat.sent, time.monotonic_ns())
        lost = heartbeat.sequence - newest[1] - 1
        if heartbeat.incarnation == newest[0] and lost:
            self.count(f"lost.{peer}.{ring}", lost)
            if lost < OUTAGE:
                self._rings.count(f"lost.{peer}.{ring}", lost)
