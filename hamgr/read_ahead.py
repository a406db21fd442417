"""Lets the kernel read small files before they are needed, so that many requests overlap.

The kernel reads ahead only within a file. A program that reads one small file after another waits
for the disk once for each of them. See POSIX_FADV_WILLNEED in posix_fadvise(2).
"""

import os
import stat
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TypeVar

_T = TypeVar("_T")
FILES_AHEAD = 128
_BYTES_AHEAD = 1 << 18
"""The part of each file that is requested. The kernel's own read-ahead covers the rest."""


def read_ahead(items: Iterable[_T], request: Callable[[_T], None]) -> Iterator[_T]:
    """Yield `items` in their order. `request` gets each one up to FILES_AHEAD items earlier."""
    requested: deque[_T] = deque()
    for item in items:
        request(item)
        requested.append(item)
        if len(requested) > FILES_AHEAD:
            yield requested.popleft()
    yield from requested


def request_content(path: Path | str | bytes, directory: int | None = None) -> None:
    """Begin to read a regular file into the page cache, without waiting. It raises nothing.

    A relative `path` begins at the descriptor `directory`.
    """
    # Ignore errors, because the real read reports them if the file is still needed then.
    with suppress(OSError), ExitStack() as stack:
        entry = os.open(path, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
        stack.callback(os.close, entry)
        # Open only a regular file, because opening a device or a pipe can have side effects.
        if stat.S_ISREG(os.fstat(entry).st_mode):
            file = os.open(f"/proc/self/fd/{entry}", os.O_NONBLOCK)
            stack.callback(os.close, file)
            os.posix_fadvise(file, 0, _BYTES_AHEAD, os.POSIX_FADV_WILLNEED)
