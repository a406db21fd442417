"""Keeps the timelines of a last survivor apart from those of the former nodes (rule 28.7).

The former nodes may have been promoted without the survivor's knowledge. If it used the same
timeline number, their WAL files would have the names of its own in the backup repository. Its first
promotion therefore skips numbers. PostgreSQL chooses the first one for which it finds no history
file (`findNewestTimeLine`), so each skipped number gets an empty file.

The functions block, and raise OSError.
"""

from collections.abc import Iterable
from pathlib import Path

from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.timelines import history_name
from hamgr.files import sync_directory, write_file

SKIPPED = 100
"""More than the promotions that a survivor can plausibly have missed. A restore to an earlier time
asks the repository for each of these numbers, so a much larger gap would delay it."""


def timelines_to_skip(files: ServerFiles) -> int:
    """Return how many numbers the next promotion must leave unused."""
    # A replica could not follow, because it asks its primary for every history file in between.
    is_alone = len(files.service.policy.members) == 1
    return SKIPPED if is_alone and _new_site(files) else 0


def reserve(wal: Path, timelines: Iterable[int]) -> None:
    """Keep the next promotion from using these numbers."""
    for timeline in timelines:
        (wal / history_name(timeline)).touch(0o600)
    sync_directory(wal)


def discard_unused(wal: Path) -> None:
    """Undo a `reserve` that no promotion has followed. No replica starts on an empty timeline."""
    for file in sorted(wal.glob("*.history"), reverse=True):
        if file.stat().st_size:
            return
        file.unlink()


def note_promotion(files: ServerFiles) -> None:
    """Record that this node has been promoted with the present `backup.site`."""
    if site := _new_site(files):
        write_file(_record(files), site)


def _new_site(files: ServerFiles) -> bytes:
    """Return the digits of `backup.site` if no promotion has recorded them, or else b""."""
    backup = files.settings.backup
    if backup is None or not backup.site:
        return b""
    site = str(backup.site).encode()
    record = _record(files)
    return b"" if record.exists() and record.read_bytes() == site else site


def _record(files: ServerFiles) -> Path:
    return files.layout.sibling("hamgr-site")
