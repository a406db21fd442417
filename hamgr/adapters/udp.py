"""The UDP transport for heartbeats, with one socket per ring.

Ring n consists of the n-th address of every node. Each socket is bound to this node's address on
its ring, so a failure of one ring does not affect another. If the address does not exist yet,
binding is retried every second.

Network errors are counted, not raised. Each wake-up reads a limited number of datagrams, so that a
flood cannot delay the lease timers. The kernel drops datagrams from addresses of no node.
"""

import asyncio
import contextlib
import errno
import logging
import socket
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping
from weakref import WeakKeyDictionary

from hamgr.adapters.hardware import read_hardware_id
from hamgr.adapters.net.port_owner import describe_udp_owner
from hamgr.adapters.net.source_filter import accept_only, kernel_drops
from hamgr.model.codec import (
    DATAGRAM_MAX,
    KEYS,
    STATUS_MAGIC,
    DropReason,
    HeartbeatCodec,
    fingerprints,
)
from hamgr.model.events import HeartbeatReceived
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.types import MICROSECOND, SECOND, NodeName
from hamgr.ports import Post

log = logging.getLogger(__name__)

DRAINED_MAX = 64
"""Maximum number of datagrams read per wake-up, which takes about 0.3 ms."""
BIND_AGAIN_S = 1.0
RECEIVE_BUFFER = 256 * 1024
"""Receive buffer size in bytes: about 100 full-size datagrams including kernel overhead."""
TRAFFIC_CLASS = 0xC0
"""DSCP CS6, network control (RFC 2474, RFC 4594), so that switches prioritize heartbeats."""
PRIORITY = 6
"""The highest SO_PRIORITY that needs no privilege (socket(7))."""
WINDOW_S = 60
COUNT_DROPS_S = 5
"""The interval at which the kernel's drop counters are read."""
OUTAGE = 50
"""A gap of this many heartbeats counts as a ring outage, not as packet loss."""
TRANSIT_AGE_MAX = 2 * SECOND


class UdpTransport:
    """Implements the port Transport for one node."""

    def __init__(
        self,
        node: NodeName,
        addresses: Mapping[NodeName, tuple[str, ...]],
        port: int,
        wire: HeartbeatCodec,
        post: Post,
    ) -> None:
        """`addresses` holds the addresses of all nodes, including this one, in ring order.

        Raises KeyError if this node is missing, and ValueError if an address is not numeric.
        """
        self._node = node
        self._port = port
        self._route(addresses)
        self._wire = wire
        self._post = post
        self.add: Callable[[NodeName, Heartbeat], Heartbeat] = lambda to, heartbeat: heartbeat
        """A hook that adds data, such as attribute updates, to each outgoing heartbeat."""
        self.on_status_message: Callable[[NodeName, bytes, int], None] = lambda *message: None
        """Receives the sender, body and ring of each authentic datagram of a status transfer."""
        self._sockets: list[socket.socket | None] = [None] * len(self._own)
        self._counters: Counter[str] = Counter()
        self._recent_drops = _WindowCounter()
        self._rings = _WindowCounter()
        self._newest: dict[tuple[NodeName, int], tuple[int, int, int]] = {}
        """The incarnation, sequence and fragment of the newest datagram, by peer and ring."""
        self._arrivals: dict[tuple[NodeName, int], tuple[int, int, int]] = {}
        """By peer and ring: the number of heartbeats, and when the newest was sent and arrived."""
        self._keys: dict[NodeName, bytes] = {}
        """The key identifiers in each peer's last authenticated datagram."""
        self._kernel_drops: WeakKeyDictionary[socket.socket, int] = WeakKeyDictionary()
        """The drop counter of each socket, as last read."""
        self._drops_counted_at = 0
        self._binding: list[asyncio.Task[None]] = []

    def _route(self, addresses: Mapping[NodeName, tuple[str, ...]]) -> None:
        own = addresses[self._node]
        self._own = [_endpoint(address, self._port) for address in own]
        self._peers = {
            name: [_endpoint(address, self._port) for address in theirs[: len(own)]]
            for name, theirs in addresses.items()
            if name != self._node
        }
        self._sources = {
            end[0].partition("%")[0]: name for name, ends in self._peers.items() for _, end in ends
        }

    def configure(self, addresses: Mapping[NodeName, tuple[str, ...]]) -> None:
        """Switch to a new set of nodes and addresses. Raises like the constructor.

        The socket of a ring stays open if this node's address on it is unchanged.
        """
        before = list(zip(self._own, self._sockets, strict=True))
        self._route(addresses)
        for task in self._binding:
            task.cancel()
        self._binding.clear()
        kept = [old for (end, old), new in zip(before, self._own, strict=False) if end == new]
        for _, sock in before:
            if sock is not None and sock not in kept:
                asyncio.get_running_loop().remove_reader(sock.fileno())
                sock.close()
        self._sockets = [sock if sock in kept else None for _, sock in before][: len(self._own)]
        self._sockets += [None] * (len(self._own) - len(self._sockets))
        for ring, sock in enumerate(self._sockets):
            if sock is not None:
                self._filter(sock, ring)
            elif not self._reopened(ring):
                self._binding.append(asyncio.create_task(self._retry_open(ring)))

    def _reopened(self, ring: int) -> bool:
        """Try to open a ring's socket and return whether it succeeded. Errors are counted."""
        try:
            return self._open(ring)
        except OSError as error:
            self._counters[f"unbound.{ring}.{_name(error)}"] += 1
            return False

    async def start(self) -> None:
        """Open one socket per ring. An address that does not exist yet is bound later.

        Raises OSError if an existing address cannot be bound. The message names the process that
        occupies the port.
        """
        for ring, (_, end) in enumerate(self._own):
            try:
                is_bound = self._open(ring)
            except OSError as error:
                await self.close()
                if error.errno != errno.EADDRINUSE:
                    raise
                owner = await asyncio.to_thread(describe_udp_owner, end[0], self._port)
                raise OSError(
                    error.errno,
                    f"UDP port {self._port} of {end[0]} is in use by {owner or 'another process'}; "
                    f"stop that process, which `ss -uapn sport = :{self._port}` shows",
                ) from None
            if not is_bound:
                log.warning("ring %d: local address %s does not exist yet; waiting", ring, end[0])
                self._binding.append(asyncio.create_task(self._retry_open(ring)))

    def send(self, to: NodeName, heartbeat: Heartbeat) -> None:
        """Send a heartbeat on every ring. Failures are counted by peer, ring and error."""
        if time.monotonic_ns() >= self._drops_counted_at + COUNT_DROPS_S * SECOND:
            self._count_kernel_drops()
        datagram = self._wire.encode(self.add(to, heartbeat), to)
        for ring, (_, end) in enumerate(self._peers.get(to, ())):
            sock = self._sockets[ring]
            if sock is None:
                self._counters[f"unsent.{to}.{ring}.unbound"] += 1
                continue
            try:
                sock.sendto(datagram, end)
            except OSError as error:
                self._counters[f"unsent.{to}.{ring}.{_name(error)}"] += 1
            else:
                self._counters["sent"] += 1

    def send_status_message(self, to: NodeName, body: bytes, ring: int | None) -> None:
        """Send a datagram of a status transfer on one ring, or on all. Errors are ignored."""
        datagram = self._wire.sign(body, to, STATUS_MAGIC)
        for index, (_, end) in enumerate(self._peers.get(to, ())):
            if ring in (None, index) and (sock := self._sockets[index]) is not None:
                with contextlib.suppress(OSError):
                    sock.sendto(datagram, end)

    def has_address(self) -> bool:
        """Return whether this machine has the node's address on at least one ring."""
        return any(_is_local(family, end) for family, end in self._own)

    def hardware_id(self) -> str:
        """Return what identifies this machine across boots, or "" if unknown (rule 26.5)."""
        return read_hardware_id([end[0] for _, end in self._own])

    def source_addresses(self) -> tuple[str, ...]:
        """Return the local addresses from which this machine would reach its peers."""
        sources = (_source(*end) for ends in self._peers.values() for end in ends)
        return tuple(dict.fromkeys(filter(None, sources)))

    def use(self, wire: HeartbeatCodec) -> None:
        """Use a codec with different keys for all further datagrams."""
        self._wire = wire

    def keys(self) -> dict[NodeName, tuple[str, ...]]:
        """Return the key fingerprints of each node, with the signing key first.

        A peer's keys come from its last authenticated heartbeat. Peers without one are omitted.
        """
        return {
            self._node: self._wire.keys,
            **{peer: fingerprints(ids) for peer, ids in self._keys.items()},
        }

    def counters(self) -> Mapping[str, int]:
        """Return the counters of sent, unsent, received, dropped, lost and repeated datagrams.

        `lost` counts gaps in the sequence numbers, by peer and ring. `repeated` counts duplicated,
        late or replayed datagrams, which are still passed to the engine (rule 3). A late datagram
        counts as both.
        """
        self._count_kernel_drops()
        return dict(self._counters)

    def recent_drops(self) -> Mapping[str, int]:
        """Return the last minute's dropped and repeated datagrams by `<reason>.<peer>`.

        The key `source` counts datagrams from unknown addresses, and those that overflowed a
        receive buffer. The kernel has one counter for both.
        """
        self._count_kernel_drops()
        return self._recent_drops.sum()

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
        statistics, now = {}, time.monotonic_ns()
        for (peer, ring), (count, sent, arrived) in self._arrivals.items():
            if peer in self._peers:
                statistics[f"received.{peer}.{ring}"] = count
                if now - arrived < TRANSIT_AGE_MAX:
                    statistics[f"transit_us.{peer}.{ring}"] = (arrived - sent) // MICROSECOND
        return statistics

    async def close(self) -> None:
        """Close the sockets."""
        for task in self._binding:
            task.cancel()
        self._binding.clear()
        loop = asyncio.get_running_loop()
        for ring, sock in enumerate(self._sockets):
            if sock is not None:
                loop.remove_reader(sock.fileno())
                sock.close()
                self._sockets[ring] = None

    def _open(self, ring: int) -> bool:
        """Bind a ring's socket. Return False if its address does not exist, or raise OSError."""
        family, end = self._own[ring]
        sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            _set_options(sock, family)
            self._filter(sock, ring)
            sock.bind(end)
        except OSError as error:
            sock.close()
            if error.errno == errno.EADDRNOTAVAIL:
                return False
            raise
        self._sockets[ring] = sock
        asyncio.get_running_loop().add_reader(sock.fileno(), self._drain, sock, ring)
        return True

    def _filter(self, sock: socket.socket, ring: int) -> None:
        try:
            accept_only(sock, self._sources)
        except OSError as error:
            log.warning(
                "ring %d: cannot filter source addresses in the kernel (%s), so a flood can "
                "displace heartbeats; raise net.core.optmem_max or filter with nftables",
                ring,
                error.strerror,
            )

    def _count_kernel_drops(self) -> None:
        self._drops_counted_at = time.monotonic_ns()
        for sock in filter(None, self._sockets):
            total = kernel_drops(sock)
            if count := (total - self._kernel_drops.get(sock, 0)) % 2**32:
                self._kernel_drops[sock] = total
                self._counters["dropped.source"] += count
                self._recent_drops.count("source", count)

    async def _retry_open(self, ring: int) -> None:
        while True:
            await asyncio.sleep(BIND_AGAIN_S)
            if self._reopened(ring):
                log.info("ring %d: bound to local address %s", ring, self._own[ring][1][0])
                return

    def _drain(self, sock: socket.socket, ring: int) -> None:
        for _ in range(DRAINED_MAX):
            try:
                datagram, source = sock.recvfrom(DATAGRAM_MAX + 1)
            except BlockingIOError:
                return
            except OSError as error:
                self._counters[f"unreceived.{ring}.{_name(error)}"] += 1
                return
            peer = self._sources.get(source[0])
            if peer is not None:
                self._receive(datagram, ring, peer)
            else:
                self._counters["dropped.source"] += 1
                self._recent_drops.count("source")

    def _receive(self, datagram: bytes, ring: int, peer: NodeName) -> None:
        if datagram.startswith(STATUS_MAGIC):
            body = self._wire.verify(datagram, self._node, STATUS_MAGIC)
            if not isinstance(body, DropReason):
                self.on_status_message(peer, body, ring)
                return
        heartbeat = self._wire.decode(datagram, self._node)
        if isinstance(heartbeat, DropReason):
            self._counters[f"dropped.{heartbeat.value}"] += 1
            self._recent_drops.count(f"{heartbeat.value}.{peer}")
            return
        self._counters["received"] += 1
        if heartbeat.sender == peer:
            self._track_sequence(heartbeat, ring, datagram[KEYS])
        self._post(HeartbeatReceived(heartbeat=heartbeat, ring=ring))

    def _track_sequence(self, heartbeat: Heartbeat, ring: int, keys: bytes) -> None:
        """Update the loss and repetition counters from a heartbeat's sequence number."""
        peer = heartbeat.sender
        number = (heartbeat.incarnation, heartbeat.sequence, heartbeat.fragment)
        newest = self._newest.get((peer, ring), (0, 0, 0))
        if number <= newest:
            self._counters["repeated"] += 1
            self._recent_drops.count(f"repeated.{peer}")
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
            self._counters[f"lost.{peer}.{ring}"] += lost
            if lost < OUTAGE:
                self._rings.count(f"lost.{peer}.{ring}", lost)


class _WindowCounter:
    """Counters over a sliding window of one minute."""

    def __init__(self) -> None:
        self._seconds: deque[tuple[int, Counter[str]]] = deque(maxlen=WINDOW_S)

    def count(self, name: str, amount: int = 1) -> None:
        second = time.monotonic_ns() // SECOND
        if not self._seconds or self._seconds[-1][0] != second:
            self._seconds.append((second, Counter()))
        self._seconds[-1][1][name] += amount

    def sum(self) -> dict[str, int]:
        since = time.monotonic_ns() // SECOND - WINDOW_S
        found: Counter[str] = Counter()
        for second, counted in self._seconds:
            if second > since:
                found += counted
        return dict(found)


def _endpoint(address: str, port: int) -> tuple[socket.AddressFamily, tuple[str, int]]:
    """Return family and socket address. Raises ValueError if the address is not numeric."""
    try:
        found = socket.getaddrinfo(
            address,
            port,
            type=socket.SOCK_DGRAM,
            flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
        )
    except socket.gaierror as error:
        raise ValueError(f"{address!r} is not a numeric address: {error.strerror}") from error
    family, _, _, _, end = found[0]
    # The extra IPv6 fields are passed through unchanged.
    return family, end  # type: ignore[return-value]


def _source(family: socket.AddressFamily, end: tuple[str, int]) -> str:
    """Return the source address of the route to an endpoint, or "". No packet is sent."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(end)
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def _is_local(family: socket.AddressFamily, end: tuple[str, int]) -> bool:
    """Return whether an address is assigned to this machine.

    bind() cannot tell, because it accepts any address if ip_nonlocal_bind is set.
    """
    if family == socket.AF_INET6:
        return _source(family, end).partition("%")[0] == end[0].partition("%")[0]
    # The route to a secondary IPv4 address has the primary one as its source. IP_MULTICAST_IF
    # accepts exactly the local addresses (ip(7)).
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(end[0]))
    except OSError:
        return False
    return True


def _set_options(sock: socket.socket, family: socket.AddressFamily) -> None:
    """Set the buffer size and priority. IP_TOS comes first because it resets SO_PRIORITY."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER)
    if family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, TRAFFIC_CLASS)
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, TRAFFIC_CLASS)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, PRIORITY)


def _name(error: OSError) -> str:
    return errno.errorcode.get(error.errno or 0, "EUNKNOWN")
