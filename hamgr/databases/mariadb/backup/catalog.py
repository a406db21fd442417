"""Derives the recoverable periods from the snapshots in the repository.

Each snapshot ends at a marker (see `binlog`). Logs also begin at one, so a backup reaches as far as
logs link to it. No logs lead to restored data, so a time means the database as it was at that time.

A new *era* begins whenever the writer's clock is behind the last snapshot. Times are compared only
within an era, so a wrong clock does not change the order. A replay stops at the first transaction
after its target, so a restore to a time also needs a backup of the same era.

Each Galera history also begins an era. What a former node still stores after `hamgr recover` thus
precedes all snapshots of the survivor, even if its time is later (rule 28.7).
"""

import math
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress

from msgspec import Struct, json

from hamgr.databases.backup import periods
from hamgr.databases.runtime.system import ServerError
from hamgr.model import retention
from hamgr.model.database.backups import Backup, Period
from hamgr.options import restore_points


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
    era: int = 0
    content: str = ""
    """The `ContentCount` of a backup, in JSON."""

    @property
    def order(self) -> tuple[int, int]:
        """The key for the order of writing."""
        return self.era, self.time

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
    """The contents of a repository. All lists are in order of writing."""

    def __init__(self, entries: Iterable[ArchiveEntry]) -> None:
        self.entries = sorted(entries, key=lambda each: each.order)
        self.backups = [each for each in self.entries if not each.start]
        self.logs = {each.end: each for each in self.entries if each.start}
        self._following: defaultdict[str, list[ArchiveEntry]] = defaultdict(list)
        for log in self.logs.values():
            self._following[log.start].append(log)
        self.bases: dict[str, ArchiveEntry] = {}
        """The oldest backup of the same era that reaches each marker."""
        for backup in self.backups:
            pending = [backup]
            while pending:
                if (end := pending.pop().end) not in self.bases:
                    self.bases[end] = backup
                    pending += (log for log in self._following[end] if log.era == backup.era)

    def era_at(self, now: int, history: str) -> int:
        """Return the era of a new entry with this Unix time and Galera history."""
        if not self.entries:
            return 0
        last = self.entries[-1]
        is_new = history != last.history or retention.is_future(last.time, now)
        return last.era + 1 if is_new else last.era

    def of_era(self, era: int) -> "SnapshotCatalog":
        """Return the catalog of one era."""
        return SnapshotCatalog(each for each in self.entries if each.era == era)

    @property
    def counts(self) -> list[retention.ContentCount]:
        """The numbers of rows in the backups."""
        texts = (each.content for each in self.backups if each.content)
        return [json.decode(text, type=retention.ContentCount) for text in texts]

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
        if target is None:
            for entry in reversed(usable.entries):
                if chain := usable._chain(entry.end, math.inf):
                    return chain
        known = usable.periods
        if target is None or not known:
            raise ServerError(
                f"the repository has no backup {label}".strip()
                + " with the logs that it needs; see `hamgr database backup --list`"
            )
        # A former node's logs can cover the same time as those of the survivor.
        history = usable.entries[-1].history
        latest = SnapshotCatalog(each for each in usable.entries if each.history == history)
        if any(each.start <= target <= each.end for each in latest.periods):
            usable = latest
        for entry in sorted(usable.entries, key=lambda each: each.time):
            chain = usable._chain(entry.end, target) if entry.time >= target else []
            if chain and chain[0].era == entry.era:
                return chain
        raise periods.outside(target, known)

    def _chain(self, marker: str, at: float) -> list[ArchiveEntry]:
        backups = {each.end: each for each in self.backups if each.time < at}
        logs = []
        while marker not in backups:
            if marker not in self.logs:
                return []
            logs.append(self.logs[marker])
            marker = logs[-1].start
        return [backups[marker], *reversed(logs)]

    def _needed_by_points(self, since: float, days: int) -> set[ArchiveEntry]:
        needed = set[ArchiveEntry]()
        for point in restore_points.kept_points((each.time for each in self.backups), since, days):
            with suppress(ServerError):  # No logs reach this point.
                chain = self.choose(point)
                # A log that a wrong clock has dated far ahead would make the expired times up to
                # that date seem recoverable.
                if chain[-1].time < point + restore_points.WEEK_S:
                    needed.update(chain)
        return needed

    def expired(self, since: float, now: float, point_days: int = 0) -> list[ArchiveEntry]:
        """Return the entries that neither the times from `since` on nor the weekly points need."""
        count = retention.expired_count([each.time for each in self.backups], since, now)
        oldest = (0, 0)
        if self.backups and self.backups[count].time < since:
            oldest = self.backups[count].order

        def is_replaced(log: ArchiveEntry) -> bool:
            if log.is_final or self._following.get(log.end):
                return False
            others = reversed(self._following[log.start])
            return any(each.era == log.era and each.time > log.time for each in others)

        current = [each for each in self.entries if not (each.start and is_replaced(each))]
        kept = SnapshotCatalog(current)._needed_by_points(since, point_days)
        kept.update(each for each in current if each.order >= oldest)
        return [each for each in self.entries if each not in kept]
