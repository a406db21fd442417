"""Keeps the list of a mounted repository's snapshots from one backup to the next.

To list the snapshots, restic derives its key and decrypts each of them, which costs more than a
small backup. A snapshot never changes, and its file is named by its ID. The cached list is
therefore valid as long as its IDs equal the file names in the repository's `snapshots` directory.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, Struct, json

from hamgr.adapters.restic import Restic, ResticSnapshot
from hamgr.files import write_file

_AGE_MAX_S = 3600
"""After this time, restic lists the snapshots again even if the cached list still looks valid,
because only restic notices a damaged snapshot."""


class _StoredList(Struct):
    listed_at: float
    snapshots: list[ResticSnapshot]


class SnapshotCache:
    """A local file that caches the list of a repository's snapshots."""

    def __init__(self, restic: Restic, file: Path) -> None:
        self._restic = restic
        self._file = file
        self._listed_at = time.time()

    def take(self) -> list[ResticSnapshot] | None:
        """Return the cached snapshots if the list is recent and matches the repository, else None.

        Deletes the cache file, so that the run after a failed backup gets a fresh list from restic.
        """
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
        """Cache the list for the next backup, if the repository is a directory.

        Write errors are ignored.
        """
        if self._restic.location.startswith("/"):
            content = json.encode(_StoredList(self._listed_at, snapshots))
            with suppress(OSError):
                write_file(self._file, content, durable=False)
