"""Temporary copies of a database, which must not fill its disk. The functions raise OSError."""

import asyncio
import fcntl
import os
import shutil
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from hamgr.databases.runtime.system import ServerError
from hamgr.drivers.disk_usage import LOW_PERCENT
from hamgr.drivers.replicated_directory import volume as volumes

_RESERVE_MAX = 4 << 30
_MARGIN_PERCENT = 2
"""Room for the uploads that arrive while a copy exists."""
_POLL_S = 0.1


def remove_tree(path: Path) -> None:
    """Remove as much of a directory as is possible. Blocks."""
    shutil.rmtree(path, ignore_errors=True)


@contextmanager
def scratch_directory(
    path: Path,
    lock_file: Path,
    remove: Callable[[Path], None] = remove_tree,
    *,
    wait: bool = True,
) -> Iterator[Path]:
    """Yield `path` as an empty directory, and remove it afterwards. Blocks."""
    with open(lock_file, "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        remove(path)
        path.mkdir(0o700)
        try:
            yield path
        finally:
            remove(path)


def claim_directory(directory: Path, user: str) -> None:
    """Make the directory of an operator's copy private. Raises ServerError unless it is empty."""
    try:
        directory.mkdir(0o700, exist_ok=True)
        if any(directory.iterdir()):
            raise ServerError(f"{directory} is not empty", "choose a new directory")
        directory.chmod(0o700)
    except OSError as error:
        raise ServerError(f"{error}", f"run `install -d -o {user} {directory}`") from None


def copy_reserve(directory: Path, *, avoids_alert: bool = False) -> int:
    """Return the bytes that a copy beside the working database leaves free. Blocks.

    On the disk of the replicated directories, that exceeds the reserve at which they refuse writes.
    With `avoids_alert`, it also exceeds the threshold of `disk_nearly_full`. Backups and restores
    go without that, because their failure would be worse than the alert.
    """
    disk = shutil.disk_usage(directory)
    reserve = min(disk.total // 10, _RESERVE_MAX)
    with suppress(FileNotFoundError):
        if os.stat(volumes.DATA).st_dev == os.stat(directory).st_dev:
            percent = LOW_PERCENT if avoids_alert else volumes.RESERVE_PERCENT
            # Unlike the callers, both thresholds count the blocks that only root may use as free.
            root_only = disk.total - disk.used - disk.free
            return max(reserve, disk.total * (percent + _MARGIN_PERCENT) // 100 - root_only)
    return reserve


async def keeping_free(
    reserve: int, paths: Collection[Path], work: Coroutine[Any, Any, None]
) -> None:
    """Await `work`. Cancel it, and raise ServerError, if a disk has less than `reserve` bytes."""
    task = asyncio.create_task(work)
    try:
        while not (await asyncio.wait([task], timeout=_POLL_S))[0]:
            for path in filter(Path.exists, paths):
                if shutil.disk_usage(path).free < reserve:
                    raise ServerError(f"the disk of {path} is almost full", "free some space")
        task.result()
    finally:
        if task.cancel():
            await asyncio.wait([task])
