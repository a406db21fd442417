"""The kernel's notices of changes in directories; see inotify(7). The functions raise OSError."""

import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamgr.adapters.process.syscalls import call

CONTENT_OR_METADATA = 0xE
MOVED_CREATED_OR_DELETED = 0x3C0
OVERFLOW = 0x4000
WATCH_ENDED = 0x8000
_EVENT = struct.Struct("iIII")


class InotifyEvent(NamedTuple):
    """A change of the entry `name` in a watched directory, or with "" of that directory."""

    watch: int
    mask: int
    name: str


def create() -> int:
    """Return the descriptor of a new queue."""
    return call("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC)


def add_watch(queue: int, directory: Path, mask: int) -> int:
    """Return the number of a directory's watch. A renamed directory keeps its number."""
    return call("inotify_add_watch", queue, bytes(directory), mask)


def remove_watch(queue: int, watch: int) -> None:
    """End a watch, unless it has ended with its directory."""
    with suppress(OSError):
        call("inotify_rm_watch", queue, watch)


def events(queue: int) -> Iterator[InotifyEvent]:
    """Yield the queued events, without waiting."""
    with suppress(BlockingIOError):
        while data := os.read(queue, 4096):
            while data:
                watch, mask, _, length = _EVENT.unpack_from(data)
                end = _EVENT.size + length
                yield InotifyEvent(watch, mask, os.fsdecode(data[_EVENT.size : end].rstrip(b"\0")))
                data = data[end:]
