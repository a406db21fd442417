"""Fetches the status of other agents over the heartbeat port, on demand (rule 1.9).

Heartbeats have no room for service details and full error texts, and ZooKeeper may be down when an
operator needs them. The status is compressed and transferred in parts. Each part is requested
separately, so that a transfer cannot fill the receive buffer and displace heartbeats.

Each part wakes both agents, and `hamgr web` asks every second. The status of the previous transfer
therefore serves as the preset dictionary (RFC 1950), so that mostly the changes are transferred.
"""

import asyncio
import contextlib
import secrets
import time
import zlib
from collections.abc import Callable, Iterable
from typing import NamedTuple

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
_WINDOW_BYTES = 1 << zlib.MAX_WBITS
"""zlib refers no further back, so a longer status is useless as a dictionary."""


class _Request(Struct, array_like=True):
    transfer: int
    """A random number. All parts of one transfer come from the same status."""
    index: int
    previous: int | None = None
    """The last transfer that the sender has received completely."""


class _Transfer(NamedTuple):
    number: int | None = None
    status: bytes = b""


class PeerStatusExchange:
    """Implements the port `PeerStatus`."""

    def __init__(self, channel: Channel) -> None:
        self._calls = Calls(channel, Topic.STATUS, DatagramCall[_Request, bytes], self._part)
        self._build: Callable[[], bytes] | None = None
        self._own = b""
        self._compressed: dict[bytes, bytes] = {}
        """The compressed forms of `_own`, by their dictionary."""
        self._rebuild_at = 0.0
        self._served: dict[NodeName, tuple[_Transfer, bytes]] = {}
        """Each peer's latest transfer, and its compressed content."""
        self._received: dict[NodeName, _Transfer] = {}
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
        last, content = self._served.get(peer, (_Transfer(), b""))
        if last.number != request.transfer:
            if request.index:
                return b""
            is_usable = last.number == request.previous and len(last.status) < _WINDOW_BYTES
            content = self._compress(self._build, last.status if is_usable else b"")
            self._served[peer] = (_Transfer(request.transfer, self._own), content)
        return content[request.index * PART_BYTES :][:PART_BYTES]

    def _compress(self, build: Callable[[], bytes], dictionary: bytes) -> bytes:
        """Renew `_own` if LOAD_MAX allows that, and return it in compressed form."""
        started = time.thread_time()
        if time.monotonic() >= self._rebuild_at:
            self._own = build()
            self._compressed = {}
            self._rebuild_at = time.monotonic()
        if dictionary not in self._compressed:
            # The fastest level ends its search before it finds the long matches in a dictionary.
            level = zlib.Z_DEFAULT_COMPRESSION if dictionary else zlib.Z_BEST_SPEED
            deflater = zlib.compressobj(level, zdict=dictionary)
            self._compressed[dictionary] = deflater.compress(self._own) + deflater.flush()
            self._rebuild_at += (time.thread_time() - started) / LOAD_MAX
        return self._compressed[dictionary]

    async def _fetch(self, node: NodeName) -> bytes | None:
        transfer = secrets.randbits(63)
        previous = self._received.get(node, _Transfer())
        inflater = zlib.decompressobj(zdict=previous.status)
        status = b""
        with contextlib.suppress(TimeoutError, zlib.error):
            async with asyncio.timeout(PEER_STATUS_TIMEOUT_S):
                for index in range(PARTS_MAX):
                    part = await self._calls.call(node, _Request(transfer, index, previous.number))
                    status += inflater.decompress(part, STATUS_BYTES_MAX)
                    if inflater.eof:
                        self._received[node] = _Transfer(transfer, status)
                        return status
                    if len(status) >= STATUS_BYTES_MAX or not part:
                        break
        return None
