"""Fetches the status of other agents over the heartbeat port, on demand (rule 1.9).

Heartbeats have no room for service details and full error texts, and ZooKeeper may be down when an
operator needs them. The status is compressed and transferred in parts. Each part is requested
separately, so that a transfer cannot fill the receive buffer and displace heartbeats.
"""

import asyncio
import contextlib
import secrets
import time
import zlib
from collections.abc import Callable, Iterable

from msgspec import Struct

from hamgr.adapters.datagram.calls import Calls, DatagramCall
from hamgr.adapters.datagram.channel import Channel, Topic
from hamgr.model.types import NodeName
from hamgr.ports import PEER_STATUS_TIMEOUT_S

PART_BYTES = 1100
PARTS_MAX = 256
STATUS_BYTES_MAX = 4 << 20
LOAD_MAX = 0.05
"""The largest share of its time that the agent spends on building its status for peers."""


class _Request(Struct, array_like=True):
    transfer: int
    """A random number. All parts of one transfer come from the same status."""
    index: int


class PeerStatusExchange:
    """Implements the port `PeerStatus`."""

    def __init__(self, channel: Channel) -> None:
        self._calls = Calls(channel, Topic.STATUS, DatagramCall[_Request, bytes], self._part)
        self._build: Callable[[], bytes] | None = None
        self._own = b""
        self._rebuild_at = 0.0
        self._served: dict[NodeName, tuple[int, bytes]] = {}
        """The number and the content of each peer's latest transfer."""
        self._fetching: dict[NodeName, asyncio.Task[bytes | None]] = {}

    def serve(self, build: Callable[[], bytes]) -> None:
        """Answer the requests of peers with the result of `build`."""
        self._build = build

    async def fetch(self, nodes: Iterable[NodeName]) -> dict[NodeName, bytes]:
        """Return the status of each node that sends it in time. Callers share running transfers."""
        tasks = {}
        for node in nodes:
            if node not in self._fetching or self._fetching[node].done():
                self._fetching[node] = asyncio.create_task(self._fetch(node))
            tasks[node] = self._fetching[node]
        if tasks:
            await asyncio.wait(tasks.values())
        return {node: status for node, task in tasks.items() if (status := task.result())}

    async def _part(self, peer: NodeName, request: _Request) -> bytes:
        """Return a part of the compressed status, or nothing if there is no such part."""
        if self._build is None:
            return b""
        transfer, content = self._served.get(peer, (None, b""))
        if transfer != request.transfer:
            if request.index:
                return b""
            if time.monotonic() >= self._rebuild_at:
                started = time.thread_time()
                self._own = zlib.compress(self._build(), 1)
                self._rebuild_at = time.monotonic() + (time.thread_time() - started) / LOAD_MAX
            content = self._own
            self._served[peer] = (request.transfer, content)
        return content[request.index * PART_BYTES :][:PART_BYTES]

    async def _fetch(self, node: NodeName) -> bytes | None:
        transfer = secrets.randbits(63)
        inflater = zlib.decompressobj()
        status = b""
        with contextlib.suppress(TimeoutError, zlib.error):
            async with asyncio.timeout(PEER_STATUS_TIMEOUT_S):
                for index in range(PARTS_MAX):
                    part = await self._calls.call(node, _Request(transfer, index))
                    status += inflater.decompress(part, STATUS_BYTES_MAX)
                    if inflater.eof:
                        return status
                    if len(status) >= STATUS_BYTES_MAX or not part:
                        break
        return None
