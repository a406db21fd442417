"""Derives the recoverable periods from the snapshots in the repository.

Each snapshot ends at a marker (see `binlog`). Logs also begin at one, so a backup reaches as far as
logs link to it. No logs lead to restored data, so a time means the database as it was at that time.
"""

import math
import time
from collections import defaultdict
from collections.abc import Iterable

from msgspec import Struct

from hamgr.databases.backup import periods
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.backups import Backup, Period


class ArchiveEntry(Struct, frozen=True, kw_only=True):
    """A backup, or a range of logs. The fields other than `id` are the tags of its snapshot."""

    id: str = ""
    start: str = ""
    """The marker at which logs begin, or "" for a backup."""
    end: str
    time: int
    """A Unix time. Every commit that was acknowledged before it precedes the marker `end`."""
    history: str
    """The UUID of the Galera history."""
    size: int = 0
    is_final: bool = False
    """A backup ends at the same marker, so the next logs must begin there."""

    @property
    def label(self) -> str:
        """The name of a backup."""
        return time.strftime("%Y%m%d-%H%M%S", time.gmtime(self.time))

    def describe(self) -> Backup:
        """Return what commands show of a backup. The backups share their stored data."""
        return Backup(
            label=self.label,
            is_full=True,
            finished_at=self.time,
            database_bytes=self.size,
            stored_bytes=0,
        )


class SnapshotCatalog:
    """The contents of a repository. All lists are ordered by time."""

    def __init__(self, entries: Iterable[ArchiveEntry]) -> None:
        self.entries = sorted(entries, key=lambda each: each.time)
        self.backups = [each for each in self.entries if not each.start]
        self.logs = {each.end: each for each in self.entries if each.start}
        self._following: defaultdict[str, list[ArchiveEntry]] = defaultdict(list)
        for log in self.logs.values():
            self._following[log.start].append(log)
        self.bases: dict[str, ArchiveEntry] = {}
        """The oldest backup that reaches each marker."""
        for backup in self.backups:
            pending = [backup]
            while pending:
                if (end := pending.pop().end) not in self.bases:
                    self.bases[end] = backup
                    pending += self._following[end]

    @property
    def periods(self) -> tuple[Period, ...]:
        """The times that can be restored."""
        reached = (each for each in self.entries if each.end in self.bases)
        found = (Period(self.bases[each.end].time + 1, each.time) for each in reached)
        return periods.merge(each for each in found if each.start <= each.end)

    def choose(self, target: int | None, label: str = "") -> list[ArchiveEntry]:
        """Return a backup and its logs up to a time, or with None all. Raises ServerError."""
        usable = SnapshotCatalog(
            each for each in self.entries if each.start or label in ("", each.label)
        )
        if not (known := usable.periods):
            raise ServerError(
                f"the repository has no backup {label}".strip()
                + " with the logs that it needs; see `hamgr database backups`"
            )
        at = known[-1].end if target is None else target
        for entry in usable.entries if target is not None else reversed(usable.entries):
            if entry.time >= at and (chain := usable._chain(entry.end, at)):
                return chain
        raise periods.outside(at, known)

    def _chain(self, marker: str, at: int) -> list[ArchiveEntry]:
        backups, logs = {each.end: each for each in self.backups if each.time < at}, []
        while marker not in backups:
            if marker not in self.logs:
                return []
            logs.append(self.logs[marker])
            marker = logs[-1].start
        return [backups[marker], *reversed(logs)]

    def expired(self, since: float) -> list[ArchiveEntry]:
        """Return the entries that no restore to a time from `since` on needs."""
        oldest = max((each.time for each in self.backups if each.time < since), default=-math.inf)

        def is_replaced(log: ArchiveEntry) -> bool:
            is_needed = log.is_final or self._following.get(log.end)
            return not is_needed and self._following[log.start][-1].time > log.time

        return [e for e in self.entries if e.time < oldest or (e.start and is_replaced(e))]
