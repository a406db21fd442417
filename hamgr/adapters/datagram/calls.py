"""Requests to a peer, which are repeated until it replies and which its process executes once."""

import asyncio
import secrets
from collections import defaultdict
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from msgspec import Struct

from hamgr.adapters.datagram.channel import Channel, Topic
from hamgr.model.types import NodeName

RETRY_S = 0.1
REPLIES_MAX = 32
"""How many of each peer's latest requests are remembered, so that none is executed again."""

RequestT = TypeVar("RequestT")
ReplyT = TypeVar("ReplyT")


class DatagramCall(Struct, Generic[RequestT, ReplyT], frozen=True, array_like=True):
    """A request, or the reply to the request with the same random number."""

    number: int
    request: RequestT | None = None
    reply: ReplyT | None = None


class Calls(Generic[RequestT, ReplyT]):
    """Makes and serves the requests of one topic."""

    def __init__(
        self,
        channel: Channel,
        topic: Topic,
        call_type: type[DatagramCall[RequestT, ReplyT]],
        execute: Callable[[NodeName, RequestT], Coroutine[Any, Any, ReplyT]],
    ) -> None:
        """`execute` returns the reply to a peer's request. Neither of them may be None."""
        self._channel = channel
        self._topic = topic
        self._execute = execute
        self._awaited: dict[tuple[NodeName, int], tuple[RequestT, asyncio.Future[ReplyT]]] = {}
        self._served: defaultdict[NodeName, dict[int, asyncio.Task[ReplyT]]] = defaultdict(dict)
        channel.subscribe(topic, call_type, self._receive, self._resend)

    async def call(self, peer: NodeName, request: RequestT) -> ReplyT:
        """Return a peer's reply. The caller must limit the time."""
        number = secrets.randbits(63)
        reply: asyncio.Future[ReplyT] = asyncio.get_running_loop().create_future()
        self._awaited[peer, number] = request, reply
        try:
            while not reply.done():
                self._channel.send(peer, self._topic, DatagramCall(number, request))
                await asyncio.wait([reply], timeout=RETRY_S)
        finally:
            self._awaited.pop((peer, number), None)
        return reply.result()

    def _resend(self, peer: NodeName) -> None:
        for (node, number), (request, _) in self._awaited.items():
            if node == peer:
                self._channel.send(peer, self._topic, DatagramCall(number, request))

    def _receive(self, peer: NodeName, call: DatagramCall[RequestT, ReplyT]) -> None:
        if call.request is not None:
            self._serve(peer, call.number, call.request)
        elif call.reply is not None and (awaited := self._awaited.pop((peer, call.number), None)):
            awaited[1].set_result(call.reply)

    def _serve(self, peer: NodeName, number: int, request: RequestT) -> None:
        def reply(task: asyncio.Task[ReplyT]) -> None:
            if not task.cancelled():
                self._channel.send(peer, self._topic, DatagramCall(number, reply=task.result()))

        served = self._served[peer]
        if (task := served.pop(number, None)) is None:
            task = asyncio.create_task(self._execute(peer, request))
            task.add_done_callback(reply)
        elif task.done():
            reply(task)
        served[number] = task  # A request that is still being repeated is forgotten last.
        if len(served) > REPLIES_MAX:
            del served[next(iter(served))]
