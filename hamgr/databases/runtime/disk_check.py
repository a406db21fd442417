"""Tests that the file systems of a database complete writes and reads (rule R12)."""

import asyncio
import errno
import os
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.databases.promotion.flush import CHECK_INTERVAL, FlushMonitor
from hamgr.model.types import SECOND

_Work = Coroutine[Any, Any, str]

_BLOCK_BYTES = 4096
_REPORTED_ELSEWHERE = (errno.ENOENT, errno.ENOTDIR, errno.ENOSPC, errno.EDQUOT)
"""Missing data and a full disk are faults of their own."""


class DiskCheck:
    """Overwrites and flushes one block in place, as a database does with its log, and reads it."""

    def __init__(self, files: Callable[[], Iterable[Path]]) -> None:
        """Each run calls `files`, and uses only the first file on each file system."""
        self._files = files
        self._device: int | None = None
        """The device for which `run` is waiting."""

    async def repeat(
        self,
        flush: FlushMonitor,
        is_in_use: Callable[[], bool],
        through: Callable[[_Work], _Work] = lambda work: work,
    ) -> None:
        """Run one check at a time, by way of `through`, and give the results to `flush`."""
        error = ""
        while True:
            # The data of a stopped server is left alone, so that it can be replaced or unmounted.
            work = run_blocking(self.run) if is_in_use() or error else asyncio.sleep(0, "")
            task = asyncio.create_task(through(work))
            before = None
            while not (await asyncio.wait([task], timeout=CHECK_INTERVAL / SECOND))[0]:
                writes = self.completed_writes()
                if before is not None and writes is not None and writes > before:
                    flush.device_progressed()
                before = writes
            error = task.result()
            flush.checked(error or None)
            await asyncio.sleep(until_next_period(CHECK_INTERVAL / SECOND))

    def run(self) -> str:
        """Return the error, or "". This blocks for as long as a disk hangs."""
        devices = set()
        for file in self._files():
            try:
                self._device = device = file.parent.stat().st_dev
                if device not in devices:
                    devices.add(device)
                    _test_block(file)
            except OSError as error:
                if error.errno not in _REPORTED_ELSEWHERE:
                    return f"cannot write to or read from {file.parent}: {error.strerror}"
            finally:
                self._device = None
        return ""

    def completed_writes(self) -> int | None:
        """Return the write counter of the block device for which `run` waits, or None.

        This does not access the device (Linux, Documentation/block/stat.rst).
        """
        if (device := self._device) is not None:
            with suppress(OSError, IndexError, ValueError):
                file = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
                return int(file.read_text().split()[4])
        return None


def _test_block(file: Path) -> None:
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        os.pwrite(descriptor, os.urandom(_BLOCK_BYTES), 0)  # Storage may skip unchanged data.
        os.fdatasync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # The device must answer.
        os.pread(descriptor, _BLOCK_BYTES, 0)
    finally:
        os.close(descriptor)
