"""Keeps the list of a mounted repository's snapshots from one backup to the next.

To list them, restic derives its key and decrypts each one, which costs more than a small backup.
A snapshot never changes and its file is named by its ID, so the names show whether a list is valid.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, Struct, json

from hamgr.adapters.restic import Restic, ResticSnapshot
from hamgr.files import write_file

_AGE_MAX_S = 3600
"""Only restic's own listing notices a damaged snapshot."""


class _StoredList(Struct):
    listed_at: float
    snapshots: list[ResticSnapshot]


class SnapshotCache:
    """The list in one file."""

    def __init__(self, restic: Restic, file: Path) -> None:
        self._restic = restic
        self._file = file
        self._listed_at = time.time()

    def take(self) -> list[ResticSnapshot] | None:
        """Return the list if it is valid. It is removed, so that a failed run leaves none."""
        with suppress(OSError, DecodeError):
            stored = json.decode(self._file.read_bytes(), type=_StoredList)
            self._file.unlink()
            names = {name[:8] for name in os.listdir(f"{self._restic.location}/snapshots")}
            is_recent = 0 <= time.time() - stored.listed_at < _AGE_MAX_S
            if is_recent and names == {each.id[:8] for each in stored.snapshots}:
                self._listed_at = stored.listed_at
                return stored.snapshots
        return None

    def store(self, snapshots: list[ResticSnapshot]) -> None:
        """Keep the list for the next run, if possible."""
        if self._restic.location.startswith("/"):
            content = json.encode(_StoredList(self._listed_at, snapshots))
            with suppress(OSError):
                write_file(self._file, content, durable=False)
