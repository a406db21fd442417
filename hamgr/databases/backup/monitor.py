"""Verifies periodically that the primary's commits can be restored, and that a replica could."""

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from pathlib import Path

from hamgr.adapters.repository_hold import require_not_held
from hamgr.databases.backup.programs import execute
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database import backups, remedies
from hamgr.model.database.backups import Period
from hamgr.model.types import SECOND
from hamgr.options.backup import BackupSettings
from hamgr.options.times import format_time

log = logging.getLogger(__name__)

Configured = Callable[[], BackupSettings | None]
FINISHED_FILE = "backup-finished"
"""A backup writes a note into this file. The monitor removes it after the next round."""
RETRY_S = 10.0
DELAY_MAX_S = 90.0
"""By how much the period's end may be older than `archive_interval` before that is reported."""
NO_BACKUP = "the repository has no usable backup yet; hamgr takes one"
DISAPPEARED = (
    "the backups in {} have disappeared; mount the repository, or run `hamgr database backup` to "
    "begin a new one"
)
_POLL_S = 0.5


def describe_foreign(*, is_served: bool) -> str:
    """Return the error of a primary whose repository another cluster has written."""
    remedy = remedies.restore(
        "run {} to take them over, or set another backup.stanza",
        is_served=is_served,
        otherwise="set another backup.stanza, or see docs/how-to/backups.md",
    )
    return f"the repository has the backups of another cluster, so nothing is archived; {remedy}"


def require_original(service: Configure, table: BackupSettings) -> None:
    """Raise ServerError if this machine may be a copy of the repository's owner (rule 28.12)."""
    require_not_held(Path(service.run_dir), table.repository, "database", ServerError)


async def require_writable(path: str) -> None:
    """Raise ServerError unless this user can write to a directory, whose mount may hang."""
    error = ServerError(f"it cannot write to {path}", "check the mount and the owner")
    await execute("test", "-w", path, error=lambda *_: error)


class ArchiveMonitor(ABC):
    """Runs a round in each `archive_interval`, while the server is the primary."""

    def __init__(self, name: str, directory: Path, configured: Configured) -> None:
        self._name = name
        self._finished = directory / FINISHED_FILE
        self._configured = configured
        self._task: asyncio.Task[None] | None = None
        self._settings = configured()
        self._reset()

    def _reset(self) -> None:
        self._period: Period | None = None
        self._error = ""
        self._needs_backup = False
        self._last_backup = 0
        self._step = "archives its latest commits"
        self._advanced_at = time.monotonic()

    @abstractmethod
    async def _verify(self, note: str) -> None:
        """Run a round, and set the values of `_reset`. `note` is that of a new backup, or ""."""

    def _gap_count(self) -> int:
        """Return a number whose change begins the next round."""
        return 0

    def _set_period(self, period: Period | None) -> None:
        if period != self._period:
            self._period = period
            self._advanced_at = time.monotonic()

    def has_archived(self, target: float | None) -> bool:
        """Return whether the archive is known to reach a Unix time. None is the present."""
        period = self._period
        return period is not None and target is not None and target < period.end

    def update(self, *, is_primary: bool) -> None:
        """Start or stop the rounds. This never waits for the repository."""
        wanted = self._configured() if is_primary else None
        if self._task is not None and wanted != self._settings:
            self._task.cancel()
            self._task = None
            self._reset()
        if self._task is None and wanted is not None:
            self._reset()
            self._settings = wanted
            self._task = asyncio.create_task(self._run())

    def details(self) -> dict[str, str]:
        """Return the values for `hamgr status`. Another thread calls this."""
        period = self._period
        error = self._error
        settings = self._settings
        if self._task is None or settings is None:
            return {}
        limit_s = settings.archive_interval / SECOND + DELAY_MAX_S
        is_late = period is not None and time.time() - period.end > limit_s
        if not error and (is_late or time.monotonic() - self._advanced_at > limit_s):
            error = f"no commit of the last {limit_s:g} s is in the repository; check it"
        return {
            backups.RECOVERABLE_FROM: format_time(period.start) if period else "",
            backups.RECOVERABLE_UNTIL: format_time(period.end) if period else "",
            backups.LAST_BACKUP: format_time(self._last_backup) if self._last_backup else "",
            backups.BACKUP_ERROR: error,
            backups.BACKUP_CHECK: "" if period or error else self._step,
            backups.BACKUP_NEEDED: "yes" if self._needs_backup else "",
        }

    async def _run(self) -> None:
        finished = self._finished
        settings = self._settings
        assert settings is not None
        # End when this task has been replaced, even if a library has ignored its cancellation.
        while self._task is asyncio.current_task():
            pause_s = settings.archive_interval / SECOND
            began = time.monotonic()
            has_finished = finished.exists()
            before = self._error
            try:
                await self._verify(finished.read_text() if has_finished else "")
            except Exception as error:
                # Report any error, and try again: a damaged repository must not end the worker of a
                # primary.
                self._error = str(error) or repr(error)
                self._needs_backup = False
                pause_s = min(pause_s, RETRY_S)
            if self._error and self._error != before:
                log.warning("%s: %s", self._name, self._error)
            if has_finished:
                finished.unlink(missing_ok=True)
            gaps = self._gap_count()
            while time.monotonic() - began < pause_s and gaps == self._gap_count():
                if finished.exists():
                    break
                await asyncio.sleep(_POLL_S)


class AccessCheck:
    """Runs while the server is a replica. It never changes the repository."""

    def __init__(
        self, configured: Configured, check: Callable[[], Awaitable[None]], every: int = 1
    ) -> None:
        """`check` raises the problem. It runs once in `every` times `archive_interval`."""
        self.warning = ""
        self._configured = configured
        self._check = check
        self._every = every
        self._settings = configured()
        self._task: asyncio.Task[None] | None = None

    def update(self, *, is_replica: bool) -> None:
        """Start or stop the checks. This never waits for the repository."""
        wanted = self._configured() if is_replica else None
        if self._task is not None and wanted != self._settings:
            self._task.cancel()
            self._task = None
            self.warning = ""
        if self._task is None and wanted is not None:
            self._settings = wanted
            self._task = asyncio.create_task(
                self._run(self._every * wanted.archive_interval / SECOND)
            )

    async def _run(self, interval_s: float) -> None:
        # Delay the first check, because this replica may be about to be promoted.
        await asyncio.sleep(min(interval_s, RETRY_S))
        while True:
            warning = ""
            try:
                await self._check()
            except Exception as error:
                # Turn any error into a warning: a damaged repository must not end the checks.
                warning = f"this replica could not archive after a failover: {error}"
            # End when this task has been replaced, even if a library has ignored its cancellation.
            if self._task is not asyncio.current_task():
                return
            self.warning = warning
            await asyncio.sleep(min(interval_s, RETRY_S) if warning else interval_s)
