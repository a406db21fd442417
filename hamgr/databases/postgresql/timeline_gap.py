"""Keeps the timelines of a last survivor apart from those of the former nodes (rule 28.7).

The former nodes may have been promoted without the survivor's knowledge. If it used the same
timeline number, their WAL files would have the names of its own in the backup repository. Its first
promotion therefore skips the archived numbers, and some more. PostgreSQL chooses the first one for
which it finds no history file (`findNewestTimeLine`), so each skipped number gets an empty file.
If the number is in use nevertheless, `BackupMonitor` refuses to archive (rule 28.10).

The functions block, and raise OSError.
"""

import asyncio
import logging
import re
import time
from collections.abc import Iterable
from pathlib import Path

from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.timelines import history_name, timeline_of
from hamgr.databases.runtime.system import ServerError
from hamgr.files import sync_directory, write_file

log = logging.getLogger(__name__)

SKIPPED = 100
"""More than the promotions that the repository can plausibly have missed. A restore to an earlier
time asks the repository for each of these numbers, so a much larger gap would delay it."""
_DISTANCE_MAX = 10_000
"""A number that is further ahead is ignored, because so many empty files could fill pg_wal."""
_ANSWER_WAIT_S = 10
"""The repository may have been lost with the former nodes, and must not prevent the promotion."""
_ANSWER_LIFETIME_S = 60
_ARCHIVED = re.compile(r"(?m)^[0-9A-F]{8}")
"""The start of the name of a history file, or of a directory with WAL files."""


class TimelineGap:
    """Asks the repository in the background, so that no observation waits for it."""

    def __init__(self, files: ServerFiles) -> None:
        self._files = files
        self._task: asyncio.Task[set[int]] | None = None
        self._asked_at = 0.0

    def timelines_to_skip(self, known: int) -> int | None:
        """Return how many numbers after `known` must stay unused, or None until that is known."""
        # A replica could not follow, because it asks its primary for every history file in between.
        is_alone = len(self._files.service.policy.members) == 1
        if not (is_alone and _new_site(self._files)):
            return 0
        if self._task is None or time.monotonic() - self._asked_at > _ANSWER_LIFETIME_S:
            self._task = asyncio.create_task(self._archived_timelines())
            self._asked_at = time.monotonic()
        if not self._task.done():
            return None
        ahead = (each for each in self._task.result() if known < each <= known + _DISTANCE_MAX)
        newest = max(ahead, default=known)
        return newest - known + SKIPPED

    async def _archived_timelines(self) -> set[int]:
        listing = ""
        try:
            async with asyncio.timeout(_ANSWER_WAIT_S):
                repository = self._files.repository()
                if stanza := await repository.read_stanza():
                    listing = await repository.list_archive(stanza, recurse=False)
        except (ServerError, OSError) as error:
            log.warning(
                "cannot list the archived timelines, so the promotion may reuse one: %s; repair "
                "the repository, and then see `hamgr status`",
                str(error) or "the repository does not answer",
            )
        return {timeline_of(name) for name in _ARCHIVED.findall(listing)}


def is_contested(first: int, used: Iterable[int]) -> bool:
    """Return whether a survivor that begins with timeline `first` can reach a `used` number."""
    return any(first <= each < first + _DISTANCE_MAX // 2 for each in used)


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
