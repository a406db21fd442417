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

from msgspec import MsgspecError, Struct, msgpack

from hamgr.model.types import NodeName
from hamgr.ports import PEER_STATUS_TIMEOUT_S

PART_BYTES = 1100
PARTS_MAX = 256
STATUS_BYTES_MAX = 4 << 20
RETRY_S = 0.2
LOAD_MAX = 0.05
"""The largest share of its time that the agent spends on building its status for peers."""


class _Request(Struct, array_like=True, tag=0):
    transfer: int
    """A random number, so that a replayed part cannot pass for a current one."""
    index: int


class _Part(Struct, array_like=True, tag=1):
    transfer: int
    index: int
    count: int
    data: bytes


class PeerStatusExchange:
    """Implements the port `PeerStatus`."""

    def __init__(self, send: Callable[[NodeName, bytes, int | None], None]) -> None:
        """`send` authenticates and sends a message on the given ring, or with None on all."""
        self._send = send
        self._build: Callable[[], bytes] | None = None
        self._own = b""
        self._rebuild_at = 0.0
        self._served: dict[NodeName, tuple[int, bytes]] = {}
        """The number and the content of each peer's latest transfer."""
        self._fetching: dict[NodeName, asyncio.Task[bytes | None]] = {}
        self._awaited: dict[tuple[NodeName, int, int], asyncio.Future[_Part]] = {}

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

    def receive(self, peer: NodeName, body: bytes, ring: int) -> None:
        """Handle an authenticated message. An invalid one is ignored."""
        try:
            message = msgpack.decode(body, type=_Request | _Part)
        except (MsgspecError, UnicodeDecodeError, RecursionError):
            return
        if isinstance(message, _Request):
            self._answer(peer, message, ring)
        elif awaited := self._awaited.pop((peer, message.transfer, message.index), None):
            awaited.set_result(message)

    def _answer(self, peer: NodeName, request: _Request, ring: int) -> None:
        if self._build is None:
            return
        transfer, content = self._served.get(peer, (None, b""))
        if transfer != request.transfer:
            if request.index:
                return
            if time.monotonic() >= self._rebuild_at:
                started = time.thread_time()
                self._own = zlib.compress(self._build(), 1)
                self._rebuild_at = time.monotonic() + (time.thread_time() - started) / LOAD_MAX
            content = self._own
            self._served[peer] = (request.transfer, content)
        count, start = -(-len(content) // PART_BYTES), request.index * PART_BYTES
        if 0 <= request.index < count:
            part = _Part(request.transfer, request.index, count, content[start:][:PART_BYTES])
            self._send(peer, msgpack.encode(part), ring)

    async def _fetch(self, node: NodeName) -> bytes | None:
        transfer, inflater, status = secrets.randbits(63), zlib.decompressobj(), b""
        with contextlib.suppress(TimeoutError, zlib.error):
            async with asyncio.timeout(PEER_STATUS_TIMEOUT_S):
                for index in range(PARTS_MAX):
                    part = await self._fetch_part(node, _Request(transfer, index))
                    status += inflater.decompress(part.data, STATUS_BYTES_MAX)
                    if inflater.eof:
                        return status
                    if len(status) >= STATUS_BYTES_MAX or index + 1 >= part.count:
                        break
        return None

    async def _fetch_part(self, node: NodeName, request: _Request) -> _Part:
        key = (node, request.transfer, request.index)
        part: asyncio.Future[_Part] = asyncio.get_running_loop().create_future()
        self._awaited[key] = part
        try:
            while not part.done():
                self._send(node, msgpack.encode(request), None)
                await asyncio.wait([part], timeout=RETRY_S)
        finally:
            self._awaited.pop(key, None)
        return part.result()
