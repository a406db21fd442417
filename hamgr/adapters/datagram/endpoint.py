"""One UDP port of a node, with one socket per ring.

Ring n consists of the n-th address of every node. Each socket is bound to this node's address on
its ring, so a failure of one ring does not affect another. If the address does not exist yet,
binding is retried every second.

Network errors are counted, not raised. Each wake-up reads a limited number of datagrams, so that a
flood cannot delay the lease timers. The kernel drops datagrams from addresses of no node.
"""

import asyncio
import errno
import logging
import socket
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from weakref import WeakKeyDictionary

from hamgr.adapters.net.port_owner import describe_udp_owner
from hamgr.adapters.net.source_filter import accept_only, kernel_drops
from hamgr.model.codec import DropReason
from hamgr.model.types import SECOND, NodeName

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

Addresses = Mapping[NodeName, tuple[str, ...]]
"""The addresses of all nodes, including this one, in ring order."""


class Endpoint:
    """Sends datagrams to peers, and passes on those that come from a peer's address."""

    def __init__(
        self,
        node: NodeName,
        addresses: Addresses,
        port: int,
        size_max: int,
        receive: Callable[[bytes, int, NodeName], None],
    ) -> None:
        """`receive` gets each datagram, cut to `size_max` + 1 bytes, with its ring and its peer.

        Raises KeyError if this node has no entry, and ValueError if an address is not numeric.
        """
        self.node = node
        self._port = port
        self._size_max = size_max
        self._receive = receive
        self._route(addresses)
        self._sockets: list[socket.socket | None] = [None] * len(self._own)
        self._bind_errors: dict[int, str] = {}
        self._counters: Counter[str] = Counter()
        self._recent_drops = WindowCounter()
        self._kernel_drops: WeakKeyDictionary[socket.socket, int] = WeakKeyDictionary()
        """The drop counter of each socket, as last read."""
        self._drops_counted_at = 0
        self._binding: list[asyncio.Task[None]] = []

    @property
    def peers(self) -> Collection[NodeName]:
        """The other nodes."""
        return self._peers.keys()

    @property
    def own_addresses(self) -> list[str]:
        """This node's address on each ring."""
        return [end[0] for _, end in self._own]

    @property
    def bind_error(self) -> str:
        """Why an existing address cannot be bound, or "". Binding is retried."""
        return next(iter(self._bind_errors.values()), "")

    def _route(self, addresses: Addresses) -> None:
        own = addresses[self.node]
        self._own = [_socket_address(address, self._port) for address in own]
        self._peers = {
            name: [_socket_address(address, self._port) for address in theirs[: len(own)]]
            for name, theirs in addresses.items()
            if name != self.node
        }
        self._sources = {
            end[0].partition("%")[0]: name for name, ends in self._peers.items() for _, end in ends
        }

    def configure(self, addresses: Addresses) -> None:
        """Switch to a new set of nodes and addresses. Raises like the constructor.

        The socket of a ring stays open if this node's address on it is unchanged. The others are
        opened now or, if that fails, as soon as possible.
        """
        before = list(zip(self._own, self._sockets, strict=True))
        self._route(addresses)
        for task in self._binding:
            task.cancel()
        self._binding.clear()
        self._bind_errors.clear()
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
        before = self._bind_errors.pop(ring, None)
        try:
            return self._open(ring)
        except OSError as error:
            self._bind_errors[ring] = (
                f"cannot use UDP port {self._port} of {self.own_addresses[ring]}: {error.strerror}"
            )
            if self._bind_errors[ring] != before:
                log.error("%s; retrying every second", self._bind_errors[ring])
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

    def send_datagram(self, to: NodeName, datagram: bytes, only_ring: int | None = None) -> None:
        """Send a datagram on every ring, or on one. Errors are counted by peer, ring and cause."""
        if time.monotonic_ns() >= self._drops_counted_at + COUNT_DROPS_S * SECOND:
            self._count_kernel_drops()
        for ring, (_, end) in enumerate(self._peers.get(to, ())):
            if only_ring not in (None, ring):
                continue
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

    def count(self, name: str, amount: int = 1) -> None:
        """Increase one of the `counters`."""
        self._counters[name] += amount

    def count_drop(self, reason: DropReason, peer: NodeName) -> None:
        """Count a datagram that the receiver has refused."""
        self._counters[f"dropped.{reason.value}"] += 1
        self._recent_drops.count(f"{reason.value}.{peer}")

    def count_repetition(self, peer: NodeName) -> None:
        """Count a datagram that is not newer than an earlier one on the same ring."""
        self._counters["repeated"] += 1
        self._recent_drops.count(f"repeated.{peer}")

    def has_address(self) -> bool:
        """Return whether this machine has the node's address on at least one ring."""
        return any(_is_local(family, end) for family, end in self._own)

    def source_addresses(self) -> tuple[str, ...]:
        """Return the local addresses from which this machine would reach its peers."""
        sources = (_source(*end) for ends in self._peers.values() for end in ends)
        return tuple(dict.fromkeys(filter(None, sources)))

    def counters(self) -> Mapping[str, int]:
        """Return the counters of sent, unsent, received, dropped, lost and repeated datagrams.

        `lost` counts gaps in the sequence numbers, by peer and ring. `repeated` counts duplicated,
        late or replayed datagrams. A late heartbeat counts as both.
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
                "displace datagrams; raise net.core.optmem_max or filter with nftables",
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
                datagram, source = sock.recvfrom(self._size_max + 1)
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


class WindowCounter:
    """Counters over a sliding window of one minute."""

    def __init__(self) -> None:
        self._seconds: deque[tuple[int, Counter[str]]] = deque(maxlen=WINDOW_S)

    def count(self, name: str, amount: int = 1) -> None:
        """Increase a counter."""
        second = time.monotonic_ns() // SECOND
        if not self._seconds or self._seconds[-1][0] != second:
            self._seconds.append((second, Counter()))
        self._seconds[-1][1][name] += amount

    def sum(self) -> dict[str, int]:
        """Return the counts of the last minute."""
        since = time.monotonic_ns() // SECOND - WINDOW_S
        found: Counter[str] = Counter()
        for second, counted in self._seconds:
            if second > since:
                found += counted
        return dict(found)


def _socket_address(address: str, port: int) -> tuple[socket.AddressFamily, tuple[str, int]]:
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
