"""Chooses how restic recognizes the files that it need not read.

restic compares each file's size, modification time, change time and inode number with a *parent*
snapshot. The last two differ between the copies and the mount, so the parent is the latest snapshot
with the same tag `source`. A source without one compares only the first two. That can miss a
change, so its snapshot gets the tag `unchecked`: the time from which the next scan reads them all.
"""

import os
import stat
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hamgr.adapters.restic import ResticSnapshot
from hamgr.app.node.file_walk import WalkedFile, walk_subdirectory
from hamgr.drivers.replicated_directory.local_copy import CurrentFiles

CLOCK_ERROR_S = 60
_RENEWED_MAX = 10_000
"""Each renewal is a synchronous write, so with more it is faster to read all files."""


@dataclass(frozen=True)
class ChangeDetection:
    """The arguments of one scan."""

    parent: ResticSnapshot | None = None
    options: tuple[str, ...] = ()
    unchecked: str = ""


def prepare_detection(
    snapshots: Sequence[ResticSnapshot], source: CurrentFiles, names: Sequence[str]
) -> ChangeDetection:
    """Prepare a scan of the directories `names`, after these snapshots. Raises OSError."""
    if not snapshots:
        return ChangeDetection()
    own = (each for each in reversed(snapshots) if each.value("source") == source.copy_id)
    if (parent := next(own, None)) is None:
        last = snapshots[-1]
        since = last.value("unchecked") or str(min(last.began, time.time()) - CLOCK_ERROR_S)
        return ChangeDetection(last, (f"--parent={last.id}", "--ignore-inode"), since)
    since = parent.value("unchecked")
    if since and not _renew_change_times(source.directory, names, float(since)):
        return ChangeDetection(options=("--force",))
    return ChangeDetection(parent, (f"--parent={parent.id}",))


def _renew_change_times(top: Path, names: Sequence[str], since: float) -> bool:
    """Make restic read the files that have changed since a Unix time. Return whether it will."""
    files = (file for name in names for file in walk_subdirectory(top, name))
    changed = (file for file in files if file.status.st_ctime >= since)
    for count, file in enumerate(changed):
        # The renewal would clear a set-ID bit.
        if count >= _RENEWED_MAX or file.status.st_mode & (stat.S_ISUID | stat.S_ISGID):
            return False
        with suppress(FileNotFoundError):
            _renew_change_time(file)
    return True


def _renew_change_time(file: WalkedFile) -> None:
    """Set the owner that the file has already, which changes nothing that the copies share."""
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    descriptor = os.open(os.path.basename(file.path), flags, dir_fd=file.parent)
    try:
        os.fchown(descriptor, os.fstat(descriptor).st_uid, -1)
    finally:
        os.close(descriptor)
