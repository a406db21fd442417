"""Finds out before a failover whether a replica could use the repository."""

import asyncio

from hamgr.databases.postgresql.backup.monitor import RETRY_S, BackupMonitor
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.pgbackrest.repository import ProgramError, execute
from hamgr.databases.runtime.system import ServerError
from hamgr.model.types import SECOND


class AccessCheck:
    """Runs while the server is a replica. It never changes the repository."""

    def __init__(self, files: ServerFiles, monitor: BackupMonitor) -> None:
        self.warning = ""
        self._files, self._monitor = files, monitor
        self._settings = files.settings.backup
        self._task: asyncio.Task[None] | None = None

    def update(self, *, is_replica: bool) -> None:
        """Start or stop the checks. This never waits for the repository."""
        wanted = self._files.settings.backup if is_replica else None
        if self._task is not None and wanted != self._settings:
            self._task.cancel()
            self._task, self.warning = None, ""
        if self._task is None and wanted is not None:
            self._settings = wanted
            self._task = asyncio.create_task(self._run(wanted.archive_interval / SECOND))

    async def _run(self, interval_s: float) -> None:
        await asyncio.sleep(min(interval_s, RETRY_S))  # The server may be about to be promoted.
        while True:
            warning = ""
            try:
                await self._check()
            except Exception as error:  # Nothing in a repository may end the checks.
                warning = f"this replica could not archive after a failover: {error}"
            if self._task is not asyncio.current_task():  # A library may ignore the cancellation.
                return
            self.warning = warning
            await asyncio.sleep(min(interval_s, RETRY_S) if warning else interval_s)

    async def _check(self) -> None:
        repository = self._files.repository()
        if not self._monitor.has_used(repository):
            return  # The primary has yet to create the stanza, and reports that itself.
        settings = repository.settings
        if await repository.read_stanza() is None:
            raise ServerError(f"it finds no backups in {settings.repository}; mount the repository")
        if not settings.url.scheme:
            path = f"{settings.url.path}/archive/{repository.stanza}"
            try:
                await execute("test", "-w", path)
            except ProgramError:
                raise ServerError(
                    f"it cannot write to {path}; check the mount and the owner"
                ) from None
