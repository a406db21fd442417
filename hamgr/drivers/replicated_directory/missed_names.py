"""The program that finds the names in which a stopped copy differs from the other two.

The other nodes have marked the metadata of each recently changed directory (see `marking`). They
cannot tell which names this copy has lost with a snapshot, and GlusterFS would need several round
trips for every name to find out. This program lists each such directory in bulk instead. It adds
the differing names to the local brick's index, which GlusterFS reads when it heals the directory.
Source: `afr_selfheal_entry_do` in GlusterFS 10 and 11. tests/models/missed_names.pml checks this.

The argument is the volume's `description_file`. The program needs a mount namespace of its own.
"""

import errno
import os
import signal
import sys
import tempfile
import uuid
from collections.abc import Iterable
from pathlib import Path

import msgspec

from hamgr import files
from hamgr.drivers.replicated_directory import marking
from hamgr.drivers.replicated_directory.brick_client import DELETED, BrickClient
from hamgr.drivers.replicated_directory.brick_format import ID_ATTRIBUTE, ROOT_ID, handle_name
from hamgr.drivers.replicated_directory.unhealed_names import RESERVED_PREFIXES
from hamgr.drivers.replicated_directory.volume import Volume, client_name, client_volfile
from hamgr.model.types import NodeName

_CONNECT_S = 60
_RENAMES_MAX = 100
"""GlusterFS heals a directory's new name only after its old one, and reads no further in the index
after a batch with such a failure. Too many renamed directories could fill the first batch."""


def mark_missed_names(volume: Volume, other: BrickClient) -> None:
    """Record the differences from one running copy. Raises OSError."""
    unlisted = []
    for entry in other.backlog(client_name(volume.node)):
        try:
            if entry.is_directory and not _list_differences(volume, other, entry.id):
                unlisted.append(entry.id)
        except OSError as error:
            # Ignore only the other brick's answer that the directory has just been deleted.
            if error.errno not in DELETED or error.filename != other.name:
                raise
    if unlisted:
        marking.mark_all_names(volume, volume.node, unlisted)


def _list_differences(volume: Volume, other: BrickClient, identity: uuid.UUID) -> bool:
    """Add a directory's differing names to the index. Return whether that suffices."""
    own = client_name(volume.node)
    mark = other.mark(identity, own)
    if mark.data or not mark.metadata:
        return True
    directory = volume.directory / "brick/.glusterfs" / handle_name(identity)
    if not directory.is_dir():
        return False
    names = _differing_names(directory.resolve(), other.entries(identity))
    if identity.bytes == ROOT_ID:
        names = {name for name in names if not _is_internal(name)}
    if not names:
        return True
    # Without a mark for the entries, GlusterFS would not read the index. Ask again, because a user
    # may have made the first change during the listing.
    if not other.mark(identity, own).entries or not _can_be_indexed(directory, names):
        return False
    index = volume.directory / "indices/entry-changes" / str(identity)
    files.make_directory(index)
    for name in names:
        (index / name).touch(0o600)
    files.sync_directory(index)
    return True


def _is_internal(name: str) -> bool:
    return name == ".glusterfs" or name.startswith(".glusterfs-anonymous-inode-")


def _can_be_indexed(directory: Path, names: set[str]) -> bool:
    if any(name.startswith(RESERVED_PREFIXES) for name in names):
        return False
    with os.scandir(directory) as entries:
        former = sum(each.name in names and each.is_dir(follow_symlinks=False) for each in entries)
    return former <= _RENAMES_MAX


def _differing_names(directory: Path, entries: Iterable[tuple[str, int]]) -> set[str]:
    names = set(os.listdir(directory))
    for name, inode in entries:
        if name in names and _inode(directory / name) == inode:
            names.remove(name)
        else:
            names.add(name)
    return names


def _inode(path: Path) -> int | None:
    """Return the number that clients see: the second half of the ID, if the file has one."""
    try:
        return int.from_bytes(os.getxattr(path, ID_ATTRIBUTE, follow_symlinks=False)[8:])
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
    return None


def _connect(volume: Volume, node: NodeName) -> BrickClient:
    with tempfile.TemporaryDirectory(dir=volume.run_dir) as directory:
        volfile = Path(directory, client_name(node))
        volfile.write_text(client_volfile(volume, node))
        # Only a signal ends the library's wait. The ping timeout limits all later calls.
        signal.alarm(_CONNECT_S)
        client = BrickClient(volfile)
        client.connect()
        signal.alarm(0)
    return client


def main(description: Path) -> None:
    """Compare the local copy with both others, as either can be outdated. Raises OSError."""
    volume = msgspec.json.decode(description.read_bytes(), type=Volume)
    for node in volume.hosts:
        if node != volume.node:
            mark_missed_names(volume, _connect(volume, node))


if __name__ == "__main__":
    # The library's threads could crash during an ordinary exit.
    try:
        main(Path(sys.argv[1]))
    except OSError as failure:
        os.write(sys.stderr.fileno(), os.fsencode(str(failure)))
        os._exit(1)
    os._exit(0)
