"""What `hamgr status` needs to know about a member, although the database does not report it."""

import asyncio
import time
from collections import deque
from collections.abc import Callable

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.runtime.system import ServerError
from hamgr.model.types import CRASH_WINDOW, CRASHES_MAX, Instant

COMMIT_INTERVAL_S = 1.0
STALLED_AFTER_S = 4.0


class CommitBlockedError(ServerError):
    """A test commit has failed because of a lock or another wait in the local server."""


class Evidence:
    """Counts a server's crashes, and proves that a primary can commit (rule M13)."""

    def __init__(self) -> None:
        self._crashes: deque[Instant] = deque(maxlen=CRASHES_MAX + 1)
        self._has_worked = False
        self.last_flush = 0
        """See `Status.last_flush`."""
        self.was_blocked = False
        """The last test commit has raised CommitBlockedError."""
        self._committing_since: float | None = None
        self._error = ""

    def observed(self, *, is_working: bool, has_exited: bool) -> None:
        """Record the server's state. `has_exited` excludes a stop that hamgr has ordered."""
        if has_exited and self._has_worked:
            self._crashes.append(time.monotonic_ns())
        self._has_worked = is_working or (self._has_worked and not has_exited)

    async def prove_commits(
        self, commit: Callable[[], None], may_write: Callable[[], bool]
    ) -> None:
        """Call the blocking `commit` until cancelled. Calls that wait do not accumulate."""
        while True:
            if not may_write():
                self.last_flush, self._error, self.was_blocked = 0, "", False
                await asyncio.sleep(COMMIT_INTERVAL_S / 5)
                continue
            self._committing_since = time.monotonic()
            try:
                await run_blocking(commit)
                self.last_flush, self._error, self.was_blocked = int(time.time()), "", False
            except (ServerError, OSError) as error:
                self._error = f"a test commit has failed: {error}"
                self.was_blocked = isinstance(error, CommitBlockedError)
            self._committing_since = None
            await asyncio.sleep(COMMIT_INTERVAL_S)

    def crash_times(self) -> tuple[Instant, ...]:
        """Return the latest crashes within CRASH_WINDOW."""
        return tuple(at for at in self._crashes if time.monotonic_ns() - at < CRASH_WINDOW)

    def is_waiting(self) -> bool:
        """Return whether the test commit in progress is overdue."""
        since = self._committing_since
        return since is not None and time.monotonic() - since > STALLED_AFTER_S

    def error(self) -> str:
        """Return why the primary cannot commit, or ""."""
        if self.is_waiting():
            return "a test commit does not complete; check the locks, the replicas and the storage"
        return self._error
