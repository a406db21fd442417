"""Exchanges the members' reports as authenticated UDP datagrams.

A datagram is an HMAC-SHA256 followed by a MessagePack `Envelope`. The protocol tolerates delayed
and repeated reports, so replaying a datagram cannot lose a commit.
"""

import asyncio
import contextlib
import hmac
import socket
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Generic, Protocol, TypeVar

from msgspec import DecodeError, Struct, msgpack

from hamgr.drivers.replicated.messages import Operation
from hamgr.model.types import NodeName

_MAC_BYTES = 32
_DATAGRAM_MAX = 65535


class NodeReport(Protocol):
    """The state that a worker sends to its peers: a struct that names its sender."""

    @property
    def node(self) -> NodeName:
        """The sender."""


ReportT = TypeVar("ReportT", bound=NodeReport)


class Order(Struct, frozen=True, array_like=True):
    """An operator's request to another member. It is repeated until that member has answered."""

    id: str
    operation: Operation
    ticket: str
    """The `Envelope.ticket` of the member. A ticket is valid once, which prevents replays."""


class Envelope(Struct, Generic[ReportT], frozen=True, array_like=True):
    """The content of a datagram."""

    run: str
    """Identifies the sending process."""
    sequence: int
    report: ReportT
    details: dict[str, str]
    ticket: str
    orders: tuple[Order, ...]
    answer: tuple[str, str]
    """The ID of the last order that the sender has executed, and its refusal or ""."""


class Transport(Generic[ReportT]):
    """Sends to all addresses of all peers, and passes on the newest envelopes that arrive."""

    def __init__(
        self,
        port: int,
        report_type: type[ReportT],
        deliver: Callable[[Envelope[ReportT], bytes], None],
    ) -> None:
        """`deliver` receives an envelope and the key that signed it."""
        self._port, self._report_type, self._deliver = port, report_type, deliver
        self._sockets: dict[socket.AddressFamily, socket.socket] = {}
        self._peers: Mapping[NodeName, Sequence[str]] = {}
        self._keys: Sequence[bytes] = ()
        self._newest: dict[NodeName, tuple[str, int]] = {}

    def configure(self, peers: Mapping[NodeName, Sequence[str]], keys: Sequence[bytes]) -> None:
        """Set the peers and keys, and open the sockets that they need. Raises OSError."""
        self._peers, self._keys = peers, keys
        families = {_family(address) for addresses in peers.values() for address in addresses}
        for family in families - self._sockets.keys():
            endpoint = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            try:
                if family is socket.AF_INET6:
                    endpoint.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                endpoint.bind(("", self._port))
            except OSError as error:
                endpoint.close()
                raise OSError(f"cannot use UDP port {self._port}: {error.strerror}") from None
            self._sockets[family] = endpoint
            asyncio.get_running_loop().add_reader(endpoint, self._receive, endpoint)

    def send(self, envelope: Envelope[ReportT]) -> None:
        """Send an envelope to every peer. Errors count as lost datagrams."""
        datagram = sign(envelope, self._keys[0])
        for addresses in self._peers.values():
            for address in addresses:
                with contextlib.suppress(OSError, KeyError):
                    self._sockets[_family(address)].sendto(datagram, (address, self._port))

    def _receive(self, endpoint: socket.socket) -> None:
        try:
            opened = verify(endpoint.recv(_DATAGRAM_MAX), self._keys, self._report_type)
        except OSError:
            return
        if opened is None or opened[0].report.node not in self._peers:
            return
        envelope, key = opened
        run, sequence = self._newest.get(envelope.report.node, ("", 0))
        if envelope.run != run or envelope.sequence > sequence:
            self._newest[envelope.report.node] = envelope.run, envelope.sequence
            self._deliver(envelope, key)


def sign(envelope: Envelope[Any], key: bytes) -> bytes:
    """Return the datagram for an envelope."""
    body = msgpack.encode(envelope)
    return hmac.digest(key, body, "sha256") + body


def verify(
    datagram: bytes, keys: Sequence[bytes], report_type: type[ReportT]
) -> tuple[Envelope[ReportT], bytes] | None:
    """Return the envelope in a datagram and the key that signed it, or None if it is invalid."""
    mac, body = datagram[:_MAC_BYTES], datagram[_MAC_BYTES:]
    for key in keys:
        if hmac.compare_digest(mac, hmac.digest(key, body, "sha256")):
            with contextlib.suppress(DecodeError):
                return msgpack.decode(body, type=Envelope[report_type]), key  # type: ignore[valid-type]
    return None


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET
