"""Keeps the content that `check` replaces, beside the brick of the node that runs it.

Two equal copies can both be wrong, because healing and seeding copy a silently damaged file like
any other. The outvoted content is then the only good one, so only the administrator deletes it.
"""

import hashlib
import os
from collections.abc import Sequence
from pathlib import Path

from hamgr import files
from hamgr.drivers.disk_usage import LOW_PERCENT, lacks_inodes
from hamgr.drivers.replicated_directory.brick_format import blocks
from hamgr.drivers.replicated_directory.volume import OUTVOTED


def is_outvoted(own: object, others: Sequence[object]) -> bool:
    """Return whether at least two other copies have answered, all alike and unlike one's own."""
    return len(others) > 1 and all(each == others[0] != own for each in others)


def keep_content(directory: Path, source: Path, path: Path, digest: bytes) -> Path:
    """Copy `source`, whose relative path in the volume is `path`, durably. Return the new file.

    `directory` is `Volume.directory`. Raises OSError if there is no room, or if the content no
    longer has the SHA-256 `digest`.
    """
    target = directory / OUTVOTED / digest.hex()[:16] / path
    if target.is_file():
        return target
    _require_room(directory, source.stat().st_size)
    incomplete = directory / f"{OUTVOTED}.new"
    copied = hashlib.sha256()
    try:
        incomplete.touch(0o600)
        with source.open("rb") as reader, incomplete.open("wb") as writer:
            for block in blocks(reader.fileno()):
                copied.update(block)
                writer.write(block)
            writer.flush()
            os.fsync(writer)
        if copied.digest() != digest:
            raise OSError("the file has changed")
        files.make_directory(directory / OUTVOTED)
        files.make_directory(target.parent)
        incomplete.rename(target)
        files.sync_directory(target.parent)
    finally:
        incomplete.unlink(missing_ok=True)
    return target


def _require_room(directory: Path, size: int) -> None:
    """Raise OSError unless the disk keeps the space and the inodes that the users need."""
    disk = os.statvfs(directory)
    free = disk.f_bfree * disk.f_frsize - size
    lacks_space = free * 100 < disk.f_blocks * disk.f_frsize * LOW_PERCENT
    if lacks_space or lacks_inodes(disk, LOW_PERCENT):
        raise OSError(f"the disk of {directory} is nearly full")
