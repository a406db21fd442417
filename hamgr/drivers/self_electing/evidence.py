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
from hamgr.replication.summary import CRASHES, ERROR, LAST_FLUSH

FLUSH_INTERVAL_S = 1.0
STALLED_AFTER_S = 4.0


class Evidence:
    """Counts a server's crashes, and proves that a primary's data disk completes writes."""

    def __init__(self) -> None:
        self._crashes: deque[Instant] = deque(maxlen=CRASHES_MAX + 1)
        self._has_worked = False
        self._flushed_at = 0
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
                self._flushed_at, self._error = 0, ""
            else:
                self._flushing_since = time.monotonic()
                try:
                    await run_blocking(lambda: _flush(directory))
                    self._flushed_at, self._error = int(time.time()), ""
                except OSError as error:
                    self._error = f"cannot write to {directory}: {error.strerror}"
                self._flushing_since = None
            await asyncio.sleep(FLUSH_INTERVAL_S)

    def details(self) -> dict[str, str]:
        """Return the values for the member's report."""
        error, since = self._error, self._flushing_since
        if since is not None and time.monotonic() - since > STALLED_AFTER_S:
            error = "a write to the data disk does not complete; check the storage"
        crashes = sum(time.monotonic_ns() - at < CRASH_WINDOW for at in self._crashes)
        values = {LAST_FLUSH: self._flushed_at, CRASHES: crashes, ERROR: error}
        return {name: str(value) for name, value in values.items() if value}


def _flush(directory: Path) -> None:
    with tempfile.TemporaryFile(buffering=0, prefix=".hamgr-", dir=directory) as file:
        file.write(b"\n")
        os.fdatasync(file.fileno())
