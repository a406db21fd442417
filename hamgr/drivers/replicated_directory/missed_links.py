"""Lets GlusterFS heal a symbolic link that was created and changed while a copy was absent.

A change of the owner or the times, as by `cp -a`, marks the link. If all current copies have that
mark, GlusterFS assumes that the returning copy has the link under another name, and tries forever
to add a hard link to it. Without the mark, it asks that copy, marks the link again, and creates it.
Source: `afr_new_entry_mark_status` in xlators/cluster/afr of GlusterFS 10.
"""

import errno
import os
import stat
import uuid
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from hamgr.drivers.replicated_directory.brick_format import ID_ATTRIBUTE, MARK_PREFIX, handle_name
from hamgr.drivers.replicated_directory.brick_walk import entries, opened, path_of
from hamgr.drivers.replicated_directory.marking import mounted
from hamgr.drivers.replicated_directory.volume import Volume, client_name, client_volfile
from hamgr.model.types import NodeName


def unmark_missed_links(volume: Volume) -> None:
    """Remove the local marks of links that another copy lacks entirely.

    The caller needs a mount namespace of its own. Raises OSError, also if that copy is unreachable.
    """
    for node in volume.hosts:
        if node != volume.node and _has_marked_link(volume, node):
            with mounted(volume, "links", client_volfile(volume, node)) as copy:
                for link in _marked_links(volume.directory / "brick", node):
                    # A copy that has the link needs the mark to receive the new owner and times.
                    if _lacks(copy, link):
                        os.removexattr(link, _mark_name(node))


def _has_marked_link(volume: Volume, node: NodeName) -> bool:
    """Read only the index, which spares most backlogs a scan of the disk."""
    with os.scandir(volume.directory / "indices/xattrop") as index:
        for entry in index:
            handle = Path(".glusterfs", handle_name(entry.name))
            with suppress(FileNotFoundError), opened(volume.directory / "brick", handle) as file:
                if _is_marked_link(file, node):
                    return True
    return False


def _marked_links(brick: Path, node: NodeName) -> Iterator[Path]:
    """Yield those in marked directories, whose marks keep the copy from counting as current."""
    for path in entries(brick, Path(), (".glusterfs",)):
        with suppress(FileNotFoundError, NotADirectoryError), opened(brick, path) as entry:
            if _is_marked_link(entry, node):
                with opened(brick, path.parent) as parent:
                    if _is_marked(parent, node):
                        yield path_of(entry)


def _lacks(copy: Path, link: Path) -> bool:
    identity = uuid.UUID(bytes=os.getxattr(link, ID_ATTRIBUTE))
    try:
        (copy / ".gfid" / str(identity)).lstat()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE):
            raise
        # The directory that a client leaves when it exits would look like an empty copy.
        return copy.is_mount()
    return False


def _is_marked_link(entry: int, node: NodeName) -> bool:
    return stat.S_ISLNK(os.fstat(entry).st_mode) and _is_marked(entry, node)


def _is_marked(entry: int, node: NodeName) -> bool:
    name = _mark_name(node)
    return name in os.listxattr(path_of(entry)) and any(os.getxattr(path_of(entry), name))


def _mark_name(node: NodeName) -> str:
    return MARK_PREFIX + client_name(node)
