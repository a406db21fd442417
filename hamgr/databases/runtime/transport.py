"""A worker's UDP port, which carries the members' reports and operators' requests."""

from collections.abc import Callable, Coroutine
from typing import Any, Generic, Protocol, TypeVar

from msgspec import Struct

from hamgr.adapters.datagram.calls import Calls, DatagramCall
from hamgr.adapters.datagram.channel import Channel, Topic
from hamgr.adapters.datagram.endpoint import Addresses, Endpoint
from hamgr.databases.runtime.messages import Configure
from hamgr.model.codec import WORKER_MESSAGES, DatagramCodec, DropReason, fingerprint
from hamgr.model.database.backups import Task, TaskState
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.summary import Traffic
from hamgr.model.types import NodeName


class NodeReport(Protocol):
    """The state that a worker sends to its peers: a struct that names its sender."""

    @property
    def node(self) -> NodeName:
        """The sender."""


ReportT = TypeVar("ReportT", bound=NodeReport)


class Envelope(Struct, Generic[ReportT], frozen=True, array_like=True):
    """A report, and further values for `hamgr status`."""

    report: ReportT
    details: dict[str, str]


class ReportTransport(Generic[ReportT]):
    """Connects a worker to its peers. Without a socket, it behaves like a failed network."""

    def __init__(
        self,
        configure: Configure,
        report_type: type[ReportT],
        deliver: Callable[[Envelope[ReportT], bytes], None],
        resend: Callable[[], None],
        execute: Callable[[MemberOperation], Coroutine[Any, Any, str]],
    ) -> None:
        """Create the transport. The first call of `configure` opens the sockets.

        `deliver` receives a fresh envelope and the key that signed it. `resend` must send the
        current report, and `execute` returns the refusal of a peer's request, or "".
        """
        node = configure.node
        self._deliver = deliver
        self._addresses: Addresses = {node: ()}
        self._keys: dict[str, bytes] = {}
        self._endpoint = Endpoint(
            node, self._addresses, configure.port, WORKER_MESSAGES.size_max, self._receive
        )
        codec = DatagramCodec(configure.cluster, configure.keys)
        self._channel = Channel(self._endpoint, WORKER_MESSAGES, codec)
        envelope_type = Envelope[report_type]  # type: ignore[valid-type]
        self._channel.subscribe(Topic.REPORT, envelope_type, self._on_report, lambda _: resend())
        self.operations = Calls(
            self._channel,
            Topic.OPERATION,
            DatagramCall[MemberOperation, str],
            lambda _, each: execute(each),
        )

    def serve_tasks(self, handle: Callable[[Task], TaskState]) -> Calls[Task, TaskState]:
        """Answer the peers' backup tasks, and return the means to send them some."""

        async def execute(_: NodeName, task: Task) -> TaskState:
            return handle(task)

        return Calls(self._channel, Topic.BACKUP, DatagramCall[Task, TaskState], execute)

    def configure(self, configure: Configure) -> None:
        """Set the peers and keys. A port that cannot be bound is no error, so a stop works."""
        node = configure.node
        keys = configure.keys
        addresses = configure.addresses
        if tuple(self._keys.values()) != keys:
            self._keys = {fingerprint(key): key for key in keys}
            self._channel.codec = DatagramCodec(configure.cluster, keys)
        if node not in addresses or len(addresses) == 1:
            addresses = {node: ()}
        if addresses != self._addresses:
            self._addresses = addresses
            self._endpoint.configure(addresses)

    def send(self, envelope: Envelope[ReportT]) -> None:
        """Send an envelope to every peer. Errors count as lost datagrams."""
        for peer in self._endpoint.peers:
            self._channel.send(peer, Topic.REPORT, envelope)

    def unreachable_addresses(self) -> frozenset[str]:
        """Return the peers' addresses from which nothing arrives, although another ring works."""
        return frozenset(
            address
            for peer in self._endpoint.peers
            for ring, address in enumerate(self._addresses[peer])
            if self._channel.is_ring_unreachable(peer, ring)
        )

    def traffic(self) -> Traffic:
        """Return what `hamgr status` needs to know about the port."""
        dropped = dict(self._endpoint.recent_drops())
        peers = self._endpoint.peers
        connected = tuple(filter(self._channel.is_established, peers))
        refused = (peer for peer in peers if f"{DropReason.FORMAT.value}.{peer}" in dropped)
        return Traffic(
            dropped=dropped,
            connected=connected,
            incompatible=tuple(peer for peer in refused if peer not in connected),
            bind_error=self._endpoint.bind_error,
        )

    async def close(self) -> None:
        """Close the sockets."""
        await self._endpoint.close()

    def _receive(self, datagram: bytes, ring: int, peer: NodeName) -> None:
        self._channel.receive(datagram, ring, peer)

    def _on_report(self, peer: NodeName, envelope: Envelope[ReportT]) -> None:
        if envelope.report.node == peer:
            self._deliver(envelope, self._keys[self._channel.signing_key(peer)])
        else:
            self._endpoint.count_drop(DropReason.MALFORMED, peer)
