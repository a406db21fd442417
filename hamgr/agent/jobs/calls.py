"""Forwards the requests of `hamgr job`. Arguments and output can be users' data (rule 1.11)."""

import asyncio
import logging
from collections.abc import Callable

from msgspec import MsgspecError, msgpack

from hamgr.adapters.datagram.calls import Calls, DatagramCall
from hamgr.adapters.datagram.channel import Channel, Topic
from hamgr.adapters.process.cipher import TIMEOUT_S, Cipher
from hamgr.adapters.process.worker import WorkerError
from hamgr.model.jobs import JobReply, JobRequest
from hamgr.model.types import NodeName

log = logging.getLogger(__name__)


class JobCalls:
    """Makes and serves encrypted requests."""

    def __init__(
        self,
        channel: Channel,
        keys: Callable[[], tuple[bytes, ...]],
        execute: Callable[[JobRequest], JobReply],
    ) -> None:
        self._cipher = Cipher(keys, b"hamgr job")
        self._execute = execute
        self._calls = Calls(channel, Topic.JOB, DatagramCall[bytes, bytes], self._serve)

    async def call(self, peer: NodeName, request: JobRequest) -> JobReply | None:
        """Return a peer's reply, or None if the outcome is unknown."""
        try:
            data = await self._cipher.encrypt(msgpack.encode(request))
        except WorkerError as error:
            return JobReply(refusal=f"cannot encrypt the request: {error}; repeat it on {peer}")
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reply = await self._cipher.decrypt(await self._calls.call(peer, data))
            return msgpack.decode(reply, type=JobReply)
        except (TimeoutError, WorkerError, MsgspecError):
            return None

    async def close(self) -> None:
        """End the worker."""
        await self._cipher.close()

    async def _serve(self, peer: NodeName, data: bytes) -> bytes:
        try:
            request = msgpack.decode(await self._cipher.decrypt(data), type=JobRequest)
            return await self._cipher.encrypt(msgpack.encode(self._execute(request)))
        except (WorkerError, MsgspecError) as error:
            log.warning("cannot answer `hamgr job` on %s: %s; run it on this node", peer, error)
            return b""
