"""The program that gives a brick's files their missing handles.

A brick creates a file first, and then its *handle* in `.glusterfs`, by which it finds the file from
its ID. A full disk or a crash can come between the two. The other copies then record the missed
writes, but GlusterFS never heals the file, because it looks for the handle. The agent runs this
program while a backlog persists. It also removes the other known obstacles to healing (see
`remove_unfinished` and `missed_links`). The argument is the volume's `description_file`.
"""

import errno
import itertools
import os
import stat
import sys
import time
import uuid
from contextlib import suppress
from pathlib import Path

import msgspec

from hamgr.drivers.replicated_directory.brick_format import ID_ATTRIBUTE, handle_name
from hamgr.drivers.replicated_directory.brick_walk import entries, opened, path_of
from hamgr.drivers.replicated_directory.missed_links import unmark_missed_links
from hamgr.drivers.replicated_directory.transfer import DISCARDED_PREFIX
from hamgr.drivers.replicated_directory.volume import FILL, SEED, Volume

_SKIPPED = (".glusterfs", FILL, SEED, DISCARDED_PREFIX)
"""A restore's directory is examined, because its files are healed like the users'."""
_SETTLE_S = 2.0
_CREATION_S = 30.0
"""No creation is in progress for this long, because the agent suspends a brick whose disk hangs."""
_ENTRIES_MAX = 10_000
"""Limits the memory. The next run takes the remaining entries."""


def restore_handles(brick: Path) -> None:
    """Scan the local disk once, and create the handles. Raises OSError."""
    found = ((path, _missing_handle(brick, path)) for path in entries(brick, Path(), _SKIPPED))
    missing = ((path, handle) for path, handle in found if handle)
    candidates = list(itertools.islice(missing, _ENTRIES_MAX))
    # Look twice, because an entry also lacks its handle while it is created, renamed or deleted.
    time.sleep(_SETTLE_S)
    for path, handle in candidates:
        if _missing_handle(brick, path) == handle:
            _create(brick, path, handle)


def remove_unfinished(brick: Path, age_s: float = _CREATION_S) -> None:
    """Remove the empty entries that a crash has left without an ID. Raises OSError.

    The brick has never confirmed their creation. GlusterFS cannot delete them, so it would never
    finish healing a directory in which the other copies no longer have that name.
    """
    for path in entries(brick, Path(), _SKIPPED):
        with suppress(FileNotFoundError, NotADirectoryError), opened(brick, path.parent) as parent:
            entry = path_of(parent) / path.name
            # A directory without an ID has lost its attributes, so its entries may be complete.
            if _is_unfinished(entry, age_s) and ID_ATTRIBUTE in os.listxattr(path_of(parent)):
                try:
                    entry.unlink()
                except IsADirectoryError:
                    entry.rmdir()


def _is_unfinished(entry: Path, age_s: float) -> bool:
    if ID_ATTRIBUTE in os.listxattr(entry, follow_symlinks=False):
        return False
    status = entry.lstat()
    if abs(time.time() - status.st_ctime) < age_s:
        return False
    if stat.S_ISDIR(status.st_mode):
        return not os.listdir(entry)
    # A second link is the handle of a complete file that has lost its ID.
    return status.st_nlink == 1 and (stat.S_ISLNK(status.st_mode) or not status.st_size)


def _missing_handle(brick: Path, path: Path) -> Path | None:
    try:
        with opened(brick, path) as entry:
            handle = brick / ".glusterfs" / _handle_name(entry)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ENODATA):
            raise
        return None
    return None if os.path.lexists(handle) else handle


def _create(brick: Path, path: Path, handle: Path) -> None:
    with opened(brick, path.parent) as parent, opened(brick, path) as entry:
        if _handle_name(entry).name != handle.name:
            return
        handle.parent.mkdir(0o700, parents=True, exist_ok=True)
        if stat.S_ISDIR(os.fstat(entry).st_mode):
            handle.symlink_to("../.." / _handle_name(parent) / path.name)
        else:
            # With a `src_dir_fd`, Python calls linkat(2), which resolves the path in /proc.
            os.link(path_of(entry), handle, src_dir_fd=parent)


def _handle_name(entry: int) -> Path:
    identity = uuid.UUID(bytes=os.getxattr(path_of(entry), ID_ATTRIBUTE))
    return Path(handle_name(identity))


def main(description: Path) -> None:
    """Remove the local obstacles to healing. Raises OSError."""
    volume = msgspec.json.decode(description.read_bytes(), type=Volume)
    restore_handles(volume.directory / "brick")
    remove_unfinished(volume.directory / "brick")
    unmark_missed_links(volume)


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]))
    except OSError as failure:
        sys.exit(str(failure))
