"""The program that finds directories with names that GlusterFS would not heal.

It makes GlusterFS compare all names in them. Doing that for every directory would cost several
round trips for each name after any interruption. There are three cases.

A brick records each name that another copy has missed in an index. When GlusterFS reads that index,
it skips the names with RESERVED_PREFIXES, and then removes the directory's mark. A user's file with
such a name would stay missing on that copy, or return after its deletion. This program finds those
names while the copy is absent. Source: `index_fill_readdir` in xlators/features/index of GlusterFS
10. tests/models/missed_names.pml checks this, and shows what a late search misses (L455).

When a directory is created on an empty copy, the running bricks mark that all its names must be
compared. If a brick that was absent then becomes the source of the healing, GlusterFS heals only
the names in that brick's index, and removes all marks for entries. It never acts on the remaining
mark for data, so the copy would lack the older files forever.

Healing under load can leave a directory with a mark for entries, but without an index of names.
GlusterFS then gives up without a message each time, so the copy would never count as current.
Source: `afr_selfheal_entry_granular` in xlators/cluster/afr of GlusterFS 10.

The program also runs `released_locks`, which removes another obstacle to healing.

The argument is the volume's `description_file`. The program needs a mount namespace of its own.
"""

import os
import stat
import sys
import threading
import time
import uuid
from pathlib import Path

import msgspec

from hamgr.drivers.replicated_directory import marking, released_locks
from hamgr.drivers.replicated_directory.brick_format import handle_name
from hamgr.drivers.replicated_directory.volume import Volume
from hamgr.model.types import NodeName

RESERVED_PREFIXES = ("xattrop-", "dirty-")
_PAUSE_S = 0.5
_CPU_SHARE = 0.05
"""The part of one processor that the search of a large backlog may use."""


def affected_directories(volume: Volume) -> dict[NodeName, list[uuid.UUID]]:
    """Return the directories in which GlusterFS would skip a name, by the copy that is outdated.

    Raises OSError.
    """
    found: dict[NodeName, list[uuid.UUID]] = {}
    indices = volume.directory / "indices"
    if not (indices / "xattrop").exists():  # A new brick has yet to create it.
        return found
    others = {*volume.hosts} - {volume.node}
    with os.scandir(indices / "xattrop") as backlog:
        for entry in backlog:
            handle = volume.directory / "brick/.glusterfs" / handle_name(entry.name)
            if not _is_directory(handle):
                continue
            marks = {node: marking.read_mark(handle, node) for node in others}
            index = f"{indices}/entry-changes/{entry.name}"
            for node, mark in marks.items():
                # Where possible, wait until the third copy is current. The new mark also covers the
                # metadata, and could otherwise leave no copy to heal that from.
                is_third_current = not any(marks[each].metadata for each in others - {node})
                # Only extend an existing mark, so that no current copy counts as outdated. With a
                # mark for both entries and data, GlusterFS already compares all names.
                if mark.entries and not mark.data:
                    is_affected = _has_reserved_name(index)
                    is_affected |= is_third_current and _lacks_index(index, handle, node)
                elif mark.data and not mark.entries:
                    is_affected = is_third_current
                else:
                    is_affected = False
                if is_affected:
                    found.setdefault(node, []).append(uuid.UUID(entry.name))
    return found


def _is_directory(handle: Path) -> bool:
    """A directory's handle is a symbolic link. That of a user's link has a second name."""
    try:
        status = handle.lstat()
    except FileNotFoundError:
        return False
    return stat.S_ISLNK(status.st_mode) and status.st_nlink == 1


def _has_reserved_name(index: str) -> bool:
    try:
        with os.scandir(index) as entries:
            return any(each.name.startswith(RESERVED_PREFIXES) for each in entries)
    except FileNotFoundError:
        return False


def _lacks_index(index: str, handle: Path, node: NodeName) -> bool:
    """Read the mark again last, because a completed healing removes it, and then the index."""
    return not os.path.exists(index) and bool(marking.read_mark(handle, node).entries)


def main(description: Path) -> None:
    """Run until a signal arrives. Raises OSError, after which systemd starts the program again."""
    volume = msgspec.json.decode(description.read_bytes(), type=Volume)
    # Use a thread, because a marking can wait for the very removal that has to be resumed.
    locks = threading.Thread(target=released_locks.watch, args=(volume,), daemon=True)
    locks.start()
    while locks.is_alive():
        began = time.process_time()
        volume = msgspec.json.decode(description.read_bytes(), type=Volume)
        for node, directories in affected_directories(volume).items():
            marking.mark_all_names(volume, node, directories)
        time.sleep(max(_PAUSE_S, (time.process_time() - began) / _CPU_SHARE))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
