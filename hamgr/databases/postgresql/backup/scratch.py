"""The directory of the restore drill. The functions block."""

from contextlib import AbstractContextManager, suppress
from pathlib import Path

from hamgr.databases.backup.scratch import scratch_directory
from hamgr.databases.postgresql.backup.recovery import remove_tree
from hamgr.databases.postgresql.configuration import ServerFiles


def _path(files: ServerFiles) -> Path:
    backup = files.settings.backup
    if backup is not None and backup.drill_directory:
        return Path(backup.drill_directory, f"hamgr-drill-{files.service.name}")
    return files.layout.sibling("hamgr-drill")


def directory(files: ServerFiles, *, wait: bool = True) -> AbstractContextManager[Path]:
    """Yield the empty directory, and remove it afterwards. Raises OSError."""
    return scratch_directory(_path(files), files.directory / "drill-lock", remove_tree, wait=wait)


def discard_leftover(files: ServerFiles) -> None:
    """Free the space of a drill that was killed, unless it is outside the database's disk."""
    backup = files.settings.backup
    if not (backup and backup.drill_directory) and _path(files).exists():
        with suppress(OSError), directory(files, wait=False):
            pass
