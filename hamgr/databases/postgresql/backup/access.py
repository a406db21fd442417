"""Finds out before a failover whether a replica could use the repository."""

from hamgr.databases.backup.monitor import require_writable
from hamgr.databases.postgresql.backup.monitor import BackupMonitor
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.runtime.system import ServerError


async def check_access(files: ServerFiles, monitor: BackupMonitor) -> None:
    """Raise ServerError or OSError if the replica could not archive."""
    repository = files.repository()
    if not monitor.has_used(repository):
        return  # The primary has yet to create the stanza, and reports that itself.
    settings = repository.settings
    if await repository.read_stanza() is None:
        raise ServerError(f"it finds no backups in {settings.repository}", "mount the repository")
    if not settings.url.scheme:
        await require_writable(f"{settings.url.path}/archive/{repository.stanza}")
