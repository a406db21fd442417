"""Channels on a network in memory, with a clock that the test sets."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from hamgr.adapters.datagram.channel import Channel
from hamgr.adapters.datagram.endpoint import Endpoint
from hamgr.model.codec import AGENT_MESSAGES, DATAGRAM_MAX, DatagramCodec
from hamgr.model.types import SECOND

CODEC = DatagramCodec("crm", [bytes(32)])


class Datagram(NamedTuple):
    sender: str
    to: str
    ring: int
    data: bytes


class Network:
    """Connects n1, n2 and n3. Outside an event loop, the test must call `flush`."""

    def __init__(self, rings: int = 1) -> None:
        self.now, self.rings = 100 * SECOND, rings
        self.channels: dict[str, Channel] = {}
        self.endpoints: dict[str, Endpoint] = {}
        self.captured: list[Datagram] = []
        self.in_transit: list[Datagram] = []
        self.passes: Callable[[Datagram], bool] = lambda datagram: True

    def start(self, node: str) -> Channel:
        """Start or restart a node's process. The nodes' clocks differ by hours."""
        endpoint = self.endpoints[node] = _Endpoint(node, self)
        offset = int(node[1:]) * 3600 * SECOND
        self.channels[node] = Channel(endpoint, AGENT_MESSAGES, CODEC, lambda: self.now + offset)
        return self.channels[node]

    def deliver(self, datagram: Datagram) -> None:
        if datagram.to in self.channels:
            self.channels[datagram.to].receive(datagram.data, datagram.ring, datagram.sender)

    def flush(self) -> None:
        """Deliver the datagrams in transit, and all that they cause."""
        while self.in_transit:
            if self.passes(datagram := self.in_transit.pop(0)):
                self.deliver(datagram)


class _Endpoint(Endpoint):
    def __init__(self, node: str, network: Network) -> None:
        addresses = {f"n{number}": (f"10.0.0.{number}",) for number in (1, 2, 3)}
        super().__init__(node, addresses, 7410, DATAGRAM_MAX, lambda *_: None)
        self._network = network

    def send_datagram(self, to: str, datagram: bytes, only_ring: int | None = None) -> None:
        assert len(datagram) <= DATAGRAM_MAX
        network = self._network
        for ring in range(network.rings) if only_ring is None else (only_ring,):
            network.captured.append(Datagram(self.node, to, ring, datagram))
            network.in_transit.append(network.captured[-1])
        with suppress(RuntimeError):
            asyncio.get_running_loop().call_soon(network.flush)
