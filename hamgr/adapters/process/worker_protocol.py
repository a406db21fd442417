"""The messages between the agent and a worker process (see `worker`).

Each message is a four-byte big-endian length followed by that many bytes of MessagePack.
"""

import asyncio
from typing import Any

from msgspec import Raw, Struct, msgpack

MESSAGE_BYTES_MAX = 1 << 20
"""Maximum size of a message. It bounds the time that the agent spends on decoding one."""


class Call(Struct, tag=True):
    """To the worker: handle a request. Exactly one `Reply` or `Failure` follows."""

    number: int
    request: Raw
    deadline: float
    """Seconds on CLOCK_MONOTONIC, which both processes share."""


class CancelCall(Struct, tag="Cancel"):
    """To the worker: the caller no longer waits for this call."""

    number: int


class Ping(Struct, tag=True):
    """To the worker, which returns it to show that its event loop runs."""


class Reply(Struct, tag=True):
    """To the agent: the result of a call."""

    number: int
    result: Raw


class Failure(Struct, tag=True):
    """To the agent: the handler of a call raised an exception or exceeded the deadline."""

    number: int
    message: str
    timed_out: bool = False


class Pushed(Struct, tag=True):
    """To the agent: an event that no call asked for."""

    event: Raw


class Logged(Struct, tag=True):
    """To the agent: a log record of the worker."""

    logger: str
    level: int
    message: str


ToWorker = Call | CancelCall | Ping
ToAgent = Reply | Failure | Pushed | Logged | Ping


def raw(value: object) -> Raw:
    """Return a value in encoded form, for embedding in a message."""
    return Raw(msgpack.encode(value))


def frame(message: ToWorker | ToAgent) -> bytes:
    """Return the bytes to send for a message. Raises ValueError if the message is too large."""
    body = msgpack.encode(message)
    if len(body) > MESSAGE_BYTES_MAX:
        raise ValueError(f"a message of {len(body)} bytes exceeds the limit of {MESSAGE_BYTES_MAX}")
    return len(body).to_bytes(4, "big") + body


async def receive(reader: asyncio.StreamReader, message_type: Any) -> Any:
    """Return the next message. Raises EOFError, OSError, or ValueError for an invalid message."""
    size = int.from_bytes(await reader.readexactly(4), "big")
    if size > MESSAGE_BYTES_MAX:
        raise ValueError(f"a message of {size} bytes exceeds the limit of {MESSAGE_BYTES_MAX}")
    return msgpack.decode(await reader.readexactly(size), type=message_type)
