"""What `hamgr status` needs to know about a member, although the database does not report it."""

import asyncio
import os
import tempfile
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.model.types import CRASH_WINDOW, CRASHES_MAX, Instant

FLUSH_INTERVAL_S = 1.0
STALLED_AFTER_S = 4.0


class Evidence:
    """Counts a server's crashes, and proves that a primary's data disk completes writes."""

    def __init__(self) -> None:
        self._crashes: deque[Instant] = deque(maxlen=CRASHES_MAX + 1)
        self._has_worked = False
        self.last_flush = 0
        """See `Status.last_flush`."""
        self._flushing_since: float | None = None
        self._error = ""

    def observed(self, *, is_working: bool, has_exited: bool) -> None:
        """Record the server's state. `has_exited` excludes a stop that hamgr has ordered."""
        if has_exited and self._has_worked:
            self._crashes.append(time.monotonic_ns())
        self._has_worked = is_working or (self._has_worked and not has_exited)

    async def prove_flushes(self, directory: Path, is_primary: Callable[[], bool]) -> None:
        """Flush a file until cancelled. A transaction would change the replicated data."""
        while True:
            if not is_primary():
                self.last_flush, self._error = 0, ""
            else:
                self._flushing_since = time.monotonic()
                try:
                    await run_blocking(lambda: _flush(directory))
                    self.last_flush, self._error = int(time.time()), ""
                except OSError as error:
                    self._error = f"cannot write to {directory}: {error.strerror}"
                self._flushing_since = None
            await asyncio.sleep(FLUSH_INTERVAL_S)

    def crash_times(self) -> tuple[Instant, ...]:
        """Return the latest crashes within CRASH_WINDOW."""
        return tuple(at for at in self._crashes if time.monotonic_ns() - at < CRASH_WINDOW)

    def error(self) -> str:
        """Return why the primary cannot flush, or ""."""
        since = self._flushing_since
        if since is not None and time.monotonic() - since > STALLED_AFTER_S:
            return "a write to the data disk does not complete; check the storage"
        return self._error


def _flush(directory: Path) -> None:
    with tempfile.TemporaryFile(buffering=0, prefix=".hamgr-", dir=directory) as file:
        file.write(b"\n")
        os.fdatasync(file.fileno())
