"""The directory of the restore drill. The functions block."""

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hamgr.databases.postgresql.backup.recovery import remove_tree
from hamgr.databases.postgresql.configuration import ServerFiles


def _path(files: ServerFiles) -> Path:
    backup = files.settings.backup
    if backup is not None and backup.drill_directory:
        return Path(backup.drill_directory, f"hamgr-drill-{files.service.name}")
    return files.layout.sibling("hamgr-drill")


@contextmanager
def directory(files: ServerFiles, *, wait: bool = True) -> Iterator[Path]:
    """Yield the empty directory, and remove it afterwards. Raises OSError."""
    path = _path(files)
    with open(files.directory / "drill-lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        remove_tree(path)
        path.mkdir(0o700)
        try:
            yield path
        finally:
            remove_tree(path)


def discard_leftover(files: ServerFiles) -> None:
    """Free the space of a drill that was killed, unless it is outside the database's disk."""
    backup = files.settings.backup
    if not (backup and backup.drill_directory) and _path(files).exists():
        with suppress(OSError), directory(files, wait=False):
            pass
