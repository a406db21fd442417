"""What `hamgr status` needs to know about a member, although the database does not report it."""

import asyncio
import time
from collections import deque
from collections.abc import Callable

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.databases.runtime.commit_times import CommitTimes
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.summary import LOGIN_FAILS, LOGIN_REFUSED
from hamgr.model.types import CRASH_WINDOW, CRASHES_MAX, Instant

COMMIT_INTERVAL_S = 1.0
STALLED_AFTER_S = 4.0
LOGIN_INTERVAL_S = 5.0
LOGIN_FAILURES_MAX = 3
"""The number of failed logins in a row after which a server is restarted (rule M14)."""


class CommitBlockedError(ServerError):
    """A test commit has failed because of a lock or another wait in the local server."""


class Evidence:
    """Counts a server's crashes, and tests its logins and a primary's commits (rule M13)."""

    def __init__(self) -> None:
        self._crashes: deque[Instant] = deque(maxlen=CRASHES_MAX + 1)
        self._has_worked = False
        self.last_flush = 0
        """See `Status.last_flush`."""
        self.was_blocked = False
        """The last test commit has raised CommitBlockedError."""
        self._committing_since: float | None = None
        self._times = CommitTimes()
        self._error = ""
        self.login_error = self.login_refusal = ""
        """The fault of the server, or the other cause, for which the last login has failed."""
        self._login_failures = 0

    @property
    def fails_logins(self) -> bool:
        """Whether the server should be restarted, because it keeps failing new sessions."""
        return self._login_failures >= LOGIN_FAILURES_MAX

    def observed(self, *, is_working: bool, has_exited: bool) -> None:
        """Record the server's state. `has_exited` excludes a stop that hamgr has ordered."""
        if not is_working:
            self.login_error = ""
            self.login_refusal = ""
            self._login_failures = 0
        if has_exited and self._has_worked:
            self._crashes.append(time.monotonic_ns())
        self._has_worked = is_working or (self._has_worked and not has_exited)

    async def prove_commits(
        self, commit: Callable[[], None], may_write: Callable[[], bool]
    ) -> None:
        """Call the blocking `commit` until cancelled. Calls that wait do not accumulate."""
        while True:
            if not may_write():
                self.last_flush = 0
                self._times.clear()
                self._error = ""
                self.was_blocked = False
                await asyncio.sleep(until_next_period(COMMIT_INTERVAL_S / 4))
                continue
            self._committing_since = time.monotonic()
            try:
                await run_blocking(commit)
                self._times.record(time.monotonic() - self._committing_since)
                self.last_flush = int(time.time())
                self._error = ""
                self.was_blocked = False
            except (ServerError, OSError) as error:
                self._error = f"a test commit has failed: {error}"
                self.was_blocked = isinstance(error, CommitBlockedError)
            self._committing_since = None
            await asyncio.sleep(until_next_period(COMMIT_INTERVAL_S))

    async def prove_logins(self, log_in: Callable[[], str], is_working: Callable[[], bool]) -> None:
        """Call the blocking `log_in` until cancelled. Open sessions hide a failure of new ones."""
        while True:
            await asyncio.sleep(LOGIN_INTERVAL_S)
            if not is_working():
                continue
            try:
                refusal = await run_blocking(log_in)
                self.login_refusal = refusal and f"{LOGIN_REFUSED}: {refusal}"
                self.login_error = ""
                self._login_failures = 0
            except (ServerError, OSError) as error:
                self.login_error = f"{LOGIN_FAILS}: {error}"
                self._login_failures += 1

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

    def warning(self) -> str:
        """Return the report that the test commits succeed, but mostly slowly, or ""."""
        return "" if self.error() else self._times.warning()
