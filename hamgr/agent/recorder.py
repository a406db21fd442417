"""The flight recorder: a size-limited log on disk of the most recent events and effects.

Entries are encoded immediately, which takes a few microseconds. The disk thread compresses and
writes them within one second, or five seconds in the steady state. The files are not synced, so a
power failure loses the last few seconds.

The segment files `recorder.0` and `recorder.1` are filled alternately. When one is full, the other
is truncated. A segment is a sequence of blocks. A block consists of the bytes `HGR1`, the payload
length (4 bytes, big-endian), and the payload, a zlib-compressed MessagePack array.

The array starts with [instant, wall time, block number]. Each further element is [instant, event
name, event fields, [[effect name, effect fields], ...]]. Instants are nanoseconds on
CLOCK_MONOTONIC. Block numbers continue across restarts and define the order, because the wall clock
can be set back.
"""

import logging
import struct
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from hamgr.model.effects import Effect
from hamgr.model.events import Event
from hamgr.model.types import SECOND, Duration, Instant

SEGMENT_BYTES = 8 << 20
BUFFER_BYTES_MAX = 1 << 20
"""Maximum size of the entries that wait for the disk. Further entries are dropped and counted."""
TAIL_ENTRIES = 500
CLOCK_JUMP_MIN: Duration = SECOND
"""A change of the wall clock by more than this is logged. NTP slewing stays far below it."""
MAGIC = b"HGR1"
_HEADER = struct.Struct(">4sI")
_ARRAY_32 = struct.Struct(">BI")
"""The header of a MessagePack array, which joins separately encoded entries into one value."""


logger = logging.getLogger("hamgr.recorder")


class RecorderEntry(Struct, frozen=True, kw_only=True):
    """One entry of the event log: an event and the actions (effects) that the engine returned for
    it.
    """

    at: Instant
    """The time on CLOCK_MONOTONIC, which is comparable only within one boot."""
    wall_ns: int
    """The wall clock time in nanoseconds since 1970, accurate to about a second."""
    event: str
    fields: dict[str, Any]
    effects: tuple[tuple[str, dict[str, Any]], ...] = ()


class Recorder:
    """The flight recorder, an on-disk log of the engine's events and actions.

    It buffers entries in the event loop's thread and writes them as blocks in the disk thread.
    """

    def __init__(self, directory: Path, segment_bytes: int = SEGMENT_BYTES) -> None:
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._encoder = msgspec.msgpack.Encoder()
        self._buffer = bytearray()
        self._count = 0
        self._tail: deque[tuple[Instant, Event, list[Effect]]] = deque(maxlen=TAIL_ENTRIES)
        self._segment = 0
        self._size = 0
        self._next_block = 1
        self._offset: Duration | None = None
        """The wall clock minus CLOCK_MONOTONIC at the time of the last block."""
        self.lost = 0
        """The number of entries dropped because the buffer was full."""

    def open(self) -> None:
        """Open the event log to append after its last complete block. Blocking; raises OSError."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        orders = [_segment_order(path) for path in self._paths()]
        self._segment = int(orders[1] > orders[0])
        path = self._paths()[self._segment]
        if path.exists():
            for body, end in _blocks(path.read_bytes()):
                self._next_block = _block_number(body) + 1
                self._size = end
            with path.open("r+b") as file:
                file.truncate(self._size)

    def record(self, now: Instant, event: Event, effects: list[Effect]) -> None:
        """Buffer an event and the actions that the engine returned for it, for writing to the event
        log.
        """
        self._tail.append((now, event, effects))
        if len(self._buffer) > BUFFER_BYTES_MAX:
            self.lost += 1
            return
        named = [(type(effect).__name__, effect) for effect in effects]
        self._encoder.encode_into((now, type(event).__name__, event, named), self._buffer, -1)
        self._count += 1

    def take_block(self, now: Instant) -> bytes:
        """Empty the buffer and return its content for `write`; b"" if there are no entries."""
        if not self._buffer:
            return b""
        wall = time.time_ns()
        self._compare_clocks(wall - now)
        array = _ARRAY_32.pack(0xDD, self._count + 1)
        payload = array + self._encoder.encode((now, wall, self._next_block)) + self._buffer
        self._next_block += 1
        self._buffer.clear()
        self._count = 0
        return payload

    def write(self, payload: bytes) -> None:
        """Compress a block from `take_block` and append it to the event log. Blocking; raises
        OSError.
        """
        packed = zlib.compress(payload, 1)
        block = _HEADER.pack(MAGIC, len(packed)) + packed
        if self._size + len(block) > self._segment_bytes:
            self._segment = 1 - self._segment
            self._size = 0
        path = self._paths()[self._segment]
        with path.open("r+b" if self._size else "wb") as file:
            # This overwrites a partial block that a full disk may have left.
            file.seek(self._size)
            file.write(block)
            file.truncate()
        self._size += len(block)

    def tail(self, count: int) -> list[dict[str, Any]]:
        """Return the last `count` entries from memory, oldest first."""
        newest = islice(self._tail, max(0, len(self._tail) - count), None)
        return [
            {
                "at": now,
                "event": type(event).__name__,
                "fields": msgspec.to_builtins(event),
                "effects": [
                    [type(effect).__name__, msgspec.to_builtins(effect)] for effect in effects
                ],
            }
            for now, event, effects in newest
        ]

    def _compare_clocks(self, offset: Duration) -> None:
        """Log a warning if the wall clock has jumped since the previous block."""
        before, self._offset = self._offset, offset
        if before is not None and abs(offset - before) > CLOCK_JUMP_MIN:
            direction = "back" if offset < before else "forward"
            logger.warning(
                "the wall clock jumped %s by %.1f s; leases are not affected, but timestamps in "
                "the log and the history jump too",
                direction,
                abs(offset - before) / SECOND,
            )

    def _paths(self) -> tuple[Path, Path]:
        return segments(self._directory)


def segments(directory: Path) -> tuple[Path, Path]:
    """Return the paths of the two files that the event log (flight recorder) writes in turn."""
    return directory / "recorder.0", directory / "recorder.1"


def read(
    directory: Path, damaged: Callable[[str], None] = lambda reason: None, about: bytes = b""
) -> Iterator[RecorderEntry]:
    """Yield the entries recorded in `directory`, oldest first.

    If `about` is given, only blocks that contain these bytes are decoded. `damaged` is called with
    a message for each segment that ends in an incomplete block, which happens if the agent is
    writing or was killed during a write. Raises OSError if a file cannot be read.
    """
    existing = [path for path in segments(directory) if path.exists()]
    for path in sorted(existing, key=_segment_order):
        data = path.read_bytes()
        end = 0
        for body, end in _blocks(data):  # noqa: B007 - `end` is used after the loop
            if about in body:
                yield from _entries(body)
        if end < len(data):
            damaged(f"{path}: the last {len(data) - end} bytes are not a complete block")


def _blocks(data: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield the payload and end offset of each block, up to the first invalid block."""
    start = 0
    while start + _HEADER.size <= len(data):
        magic, length = _HEADER.unpack_from(data, start)
        start += _HEADER.size
        if magic != MAGIC or start + length > len(data):
            return
        try:
            body = zlib.decompress(data[start : start + length])
        except zlib.error:
            return
        start += length
        yield body, start


def _segment_order(path: Path) -> tuple[int, int]:
    """Return a sort key that is greater for the newer of the event log's files.

    The key is the number of the first block, followed by the modification time for files without
    block numbers.
    """
    try:
        with path.open("rb") as file:
            magic, length = _HEADER.unpack(file.read(_HEADER.size))
            body = next(
                (body for body, _ in _blocks(_HEADER.pack(magic, length) + file.read(length))), b""
            )
        return _block_number(body) if body else 0, path.stat().st_mtime_ns
    except (FileNotFoundError, struct.error):
        return 0, 0


def _block_number(body: bytes) -> int:
    clock = msgspec.msgpack.decode(body)[0]
    return int(clock[2]) if len(clock) > 2 else 0


def _entries(body: bytes) -> Iterator[RecorderEntry]:
    clock, *values = msgspec.msgpack.decode(body)
    offset = clock[1] - clock[0]
    for at, event, fields, effects in values:
        yield RecorderEntry(
            at=at,
            wall_ns=at + offset,
            event=event,
            fields=fields,
            effects=tuple((name, effect_fields) for name, effect_fields in effects),
        )
