"""Chooses how restic recognizes unchanged files, which a backup need not read again.

restic compares each file's size, modification time, change time and inode number with a *parent*
snapshot. A backup reads from one of several *sources*: a node's local copy of the files, or the
network mount. Change times and inode numbers differ between sources, so the parent is the latest
snapshot from the same source.

In the first backup from a source, restic compares only sizes and modification times, and can miss a
change. That snapshot gets the tag `unchecked`, with the Unix time from which changes may be
missing. The next backup from the same source reads every file changed since then.
"""

import os
import stat
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hamgr.adapters.restic import ResticError, ResticSnapshot
from hamgr.app.node.file_walk import WalkedFile, walk_subdirectory
from hamgr.app.node.repository import AppRepository
from hamgr.drivers.replicated_directory.local_copy import CurrentFiles

CLOCK_ERROR_S = 60
_RENEWED_MAX = 10_000
"""The maximum number of files that `_renew_change_times` touches. Each costs a synchronous write,
so beyond this number it is faster to let restic read all files."""


@dataclass(frozen=True)
class ChangeDetection:
    """The parent snapshot, restic's options and the value of the tag `unchecked` for one backup."""

    parent: ResticSnapshot | None = None
    options: tuple[str, ...] = ()
    unchecked: str = ""


def prepare_detection(
    snapshots: Sequence[ResticSnapshot], source: CurrentFiles, names: Sequence[str]
) -> ChangeDetection:
    """Choose the parent snapshot and restic's options for a backup of the directories `names`.

    `snapshots` has the earlier snapshots of the files, oldest first. If the parent may have missed
    changes, this updates the change times of the files concerned, so that restic reads them. Raises
    OSError.
    """
    if not snapshots:
        # Keep restic from choosing a snapshot that an interrupted run has left unverified. Its
        # files would count as unchanged, and never be compared with the other copies.
        return ChangeDetection(options=("--force",))
    if (parent := _latest_from(snapshots, source)) is None:
        last = snapshots[-1]
        since = last.value("unchecked") or str(min(last.began, time.time()) - CLOCK_ERROR_S)
        return ChangeDetection(last, (f"--parent={last.id}", "--ignore-inode"), since)
    since = parent.value("unchecked")
    if since and not _renew_change_times(source.directory, names, float(since)):
        return ChangeDetection(options=("--force",))
    return ChangeDetection(parent, (f"--parent={parent.id}",))


def needs_one_scan(snapshots: Sequence[ResticSnapshot], source: CurrentFiles) -> bool:
    """Return whether one scan of `source` gives an exact snapshot, and reads only changed files."""
    parent = _latest_from(snapshots, source)
    return parent is not None and not parent.value("unchecked")


def changed_paths(
    repository: AppRepository, last: ResticSnapshot | None, new: str
) -> Iterator[Path]:
    """Yield what the snapshot `new` has changed since the snapshot `last`. Raises ResticError.

    These are the new and modified entries, and the directories from which one has disappeared. The
    paths are relative, and can be garbled (see `garbled_names`).
    """
    if last:
        # Continue below if the earlier snapshot is damaged, which must not prevent new ones.
        with suppress(ResticError):
            yield from _changed_since(repository, last, new)
            return
    for entry in repository.entries(new):
        yield Path(entry.path[1:])


def _changed_since(repository: AppRepository, last: ResticSnapshot, new: str) -> Iterator[Path]:
    shrunken = {Path()}
    removed = None
    for change in repository.changes(last.id, new):
        path = Path(change.path[1:])
        if not change.is_removal:
            yield path
        elif removed not in path.parents:  # restic lists a removed tree from its top.
            removed = path
            if path.parent not in shrunken:
                shrunken.add(path.parent)
                yield path.parent


def _latest_from(
    snapshots: Sequence[ResticSnapshot], source: CurrentFiles
) -> ResticSnapshot | None:
    own = (each for each in reversed(snapshots) if each.value("source") == source.copy_id)
    return next(own, None)


def _renew_change_times(top: Path, names: Sequence[str], since: float) -> bool:
    """Update the change time of each file that has changed since the Unix time `since`.

    The parent snapshot may have outdated contents for these files, and a new change time makes
    restic read them again. Returns False if they are too many, or not all of them can be updated;
    the caller must then have restic read every file.
    """
    total = count = 0
    for file in _files(top, names):
        total += 1
        count += file.status.st_ctime >= since
    # Leave the times alone if most files have changed, as after a bulk fill. Little reading would
    # be saved, and a copy that is absent now would stay stopped until each of these files has been
    # marked as changed through the mount.
    if count > min(total / 2, _RENEWED_MAX):
        return False
    for file in _files(top, names):
        if file.status.st_ctime < since:
            continue
        # `_renew_change_time` calls chown, which would clear these bits.
        if file.status.st_mode & (stat.S_ISUID | stat.S_ISGID):
            return False
        with suppress(FileNotFoundError):
            _renew_change_time(file)
    return True


def _files(top: Path, names: Sequence[str]) -> Iterator[WalkedFile]:
    for name in names:
        yield from walk_subdirectory(top, name)


def _renew_change_time(file: WalkedFile) -> None:
    """Update a file's change time, by a chown to the owner that it already has.

    Its content and other metadata stay the same, so this node's copy still equals the other nodes'.
    """
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    descriptor = os.open(os.path.basename(file.path), flags, dir_fd=file.parent)
    try:
        os.fchown(descriptor, os.fstat(descriptor).st_uid, -1)
    finally:
        os.close(descriptor)
