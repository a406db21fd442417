"""The SQLite database with the event log and measurements. Times are Unix times in seconds.

Each node stores what all nodes have observed, so the data survives the loss of any of them.
"""

import sqlite3
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import Struct

from hamgr.control import DeliveryRecord, Outage, OutageCause, Timeline
from hamgr.model.drill import DrillResult
from hamgr.model.event_log import Entry
from hamgr.model.types import SECOND, GroupName, Instant, NodeName
from hamgr.web.monitoring.samples import Metric, Sample, Series

FILE = "monitoring.db"
STATE_DIR = Path("/var/lib/hamgr-web")
BUCKET_S = 60
"""Measurements are stored as one weighted mean for each period of this length."""
BYTES_MAX = 1 << 30
"""The size above which the oldest measurements are deleted before their time."""
_SCHEMA = """
CREATE TABLE IF NOT EXISTS outage (
    run TEXT, "group" TEXT, id INTEGER, began REAL, ended REAL, data TEXT,
    PRIMARY KEY (run, "group", id));
CREATE TABLE IF NOT EXISTS period (
    run TEXT, online INTEGER, id INTEGER, start REAL, "end" REAL, PRIMARY KEY (run, online, id));
CREATE TABLE IF NOT EXISTS "group" (name TEXT PRIMARY KEY, first_seen REAL, last_seen REAL);
CREATE TABLE IF NOT EXISTS entry (id TEXT PRIMARY KEY, began REAL, ended REAL, data TEXT);
CREATE TABLE IF NOT EXISTS checkpoint (id INTEGER PRIMARY KEY, data TEXT);
CREATE TABLE IF NOT EXISTS drill (id TEXT PRIMARY KEY, "group" TEXT, at REAL, data TEXT);
CREATE TABLE IF NOT EXISTS sample (
    bucket INTEGER, metric TEXT, "group" TEXT, source TEXT, count REAL, total REAL, maximum REAL,
    PRIMARY KEY (bucket, metric, "group", source)) WITHOUT ROWID;
"""


class ObservedOutage(Struct, frozen=True, kw_only=True):
    """An outage of a group according to one node, with Unix times in seconds."""

    group: GroupName
    cause: OutageCause
    detail: str
    origin: NodeName
    """The node on which the group ran before; empty if unknown."""
    target: NodeName
    """The node on which it became active; empty while the outage lasts, or if unknown."""
    began: float
    released: float | None
    """When the origin had stopped the group, or was found to have failed."""
    starting: float | None
    ended: float | None


class ObservedPeriod(NamedTuple):
    """A period in which one run of an agent noticed all outages."""

    run: str
    online: bool
    """The agent was in contact with a majority of the voters."""
    start: float
    end: float
    booted: float
    """When the monotonic clock of the agent's machine began."""


class Point(NamedTuple):
    """The measurements of one series in one period."""

    time: float
    mean: float
    maximum: float
    weight: float
    """The sum of the weights of the samples."""


class MonitoringCheckpoint(Struct, frozen=True, kw_only=True):
    """What a web process needs to continue the event log and the alerts after a restart."""

    cluster_id: str = ""
    revision: int = 0
    """The last revision of the configuration that the log has."""
    holders: dict[GroupName, NodeName] = {}
    records: tuple[DeliveryRecord, ...] = ()
    """One for each receiver."""
    end_to_end: tuple[GroupName, ...] = ()
    """The groups that have an end-to-end check."""
    databases: tuple[GroupName, ...] = ()
    """The groups that have a database."""


class MonitoringStore:
    """The database. Methods block, raise sqlite3.Error, and must be called from one thread."""

    def __init__(self, directory: Path, *, read_only: bool = False) -> None:
        uri = f"{(directory / FILE).absolute().as_uri()}?mode={'ro' if read_only else 'rwc'}"
        self._db = sqlite3.connect(uri, uri=True)
        if not read_only:
            self._db.executescript(f"PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; {_SCHEMA}")

    def close(self) -> None:
        """Close the database."""
        self._db.close()

    def add_timeline(self, timeline: Timeline, offset_s: float) -> None:
        """Add or update an agent's observations. `offset_s` converts its clock to Unix time."""

        def unix(instant: Instant) -> float:
            return instant / SECOND + offset_s

        with self._db:
            for outage in timeline.outages:
                observed = _observed(outage, offset_s)
                self._db.execute(
                    "INSERT INTO outage VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET "
                    "began = excluded.began, ended = excluded.ended, data = excluded.data "
                    "WHERE ended IS NULL",
                    (
                        *(timeline.run, outage.group, outage.began, observed.began, observed.ended),
                        msgspec.json.encode(observed).decode(),
                    ),
                )
            self._db.executemany(
                "INSERT INTO period VALUES (?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET "
                '"end" = excluded."end" WHERE excluded."end" > "end" + 0.05',
                (
                    (timeline.run, online, start, unix(start), unix(end))
                    for online, periods in ((False, timeline.running), (True, timeline.online))
                    for start, end in periods
                ),
            )

    def add_samples(
        self, now: float, groups: Iterable[GroupName], values: Mapping[Series, Sample]
    ) -> None:
        """Add one measurement of each series, and note which groups exist."""
        bucket = int(now) // BUCKET_S * BUCKET_S
        with self._db:
            self._db.executemany(
                'INSERT INTO "group" VALUES (?1, ?2, ?2) ON CONFLICT DO UPDATE SET last_seen = ?2',
                ((name, now) for name in groups),
            )
            self._db.executemany(
                "INSERT INTO sample VALUES (?1, ?2, ?3, ?4, ?6, ?5 * ?6, ?5) "
                "ON CONFLICT DO UPDATE SET "
                "count = count + ?6, total = total + ?5 * ?6, maximum = max(maximum, ?5)",
                ((bucket, *series, *sample) for series, sample in values.items()),
            )

    def add_entries(self, entries: Iterable[Entry], checkpoint: MonitoringCheckpoint) -> None:
        """Add or extend entries of the event log, and make all earlier changes durable.

        After a power cut of all nodes, the last flush marks the beginning of the outage.
        """
        self._db.execute("PRAGMA synchronous=FULL")
        with self._db:
            self._db.executemany(
                "INSERT INTO entry VALUES (?1, ?2, ?3, ?4) ON CONFLICT DO UPDATE SET "
                "ended = ?3, data = ?4 WHERE ended < ?3",
                ((e.id, e.began, e.ended, msgspec.json.encode(e).decode()) for e in entries),
            )
            self._db.execute(
                "INSERT INTO checkpoint VALUES (0, :data) ON CONFLICT DO UPDATE SET data = :data",
                {"data": msgspec.json.encode(checkpoint).decode()},
            )
        self._db.execute("PRAGMA synchronous=NORMAL")

    def entries(self, since: float, until: float, limit: int = -1) -> list[Entry]:
        """Return the latest `limit` entries that overlap a period, ordered by their beginning."""
        rows = self._db.execute(
            "SELECT data FROM entry WHERE ended >= ? AND began <= ? ORDER BY ended DESC LIMIT ?",
            (since, until, limit),
        )
        entries = (msgspec.json.decode(data, type=Entry) for (data,) in rows)
        return sorted(entries, key=lambda entry: entry.began)

    def checkpoint(self) -> MonitoringCheckpoint:
        """Return the checkpoint that was stored last, or an empty one."""
        row = self._db.execute("SELECT data FROM checkpoint").fetchone()
        return (
            msgspec.json.decode(row[0], type=MonitoringCheckpoint)
            if row
            else MonitoringCheckpoint()
        )

    def add_drills(self, results: Iterable[DrillResult]) -> None:
        """Add or update the results of drills."""
        with self._db:
            self._db.executemany(
                "INSERT INTO drill VALUES (?1, ?2, ?3, ?4) ON CONFLICT DO UPDATE SET data = ?4 "
                "WHERE data != ?4",
                (
                    (result.id, result.fault.group, result.at, msgspec.json.encode(result).decode())
                    for result in results
                ),
            )

    def drills(self, group: GroupName, since: float, until: float) -> tuple[DrillResult, ...]:
        """Return the drills of a group that began in a period, oldest first."""
        rows = self._db.execute(
            'SELECT data FROM drill WHERE "group" = ? AND at BETWEEN ? AND ? ORDER BY at',
            (group, since, until),
        )
        return tuple(msgspec.json.decode(data, type=DrillResult) for (data,) in rows)

    def delete_before(self, time: float) -> None:
        """Delete everything older than `time`. SQLite reuses the space."""
        with self._db:
            self._db.execute("DELETE FROM entry WHERE ended < ?", (time,))
            self._db.execute("DELETE FROM drill WHERE at < ?", (time,))
            self._db.execute("DELETE FROM sample WHERE bucket < ?", (time,))
            self._db.execute('DELETE FROM period WHERE "end" < ?', (time,))
            self._db.execute("UPDATE period SET start = ?1 WHERE start < ?1", (time,))
            self._db.execute('DELETE FROM "group" WHERE last_seen < ?', (time,))
            self._db.execute(
                "DELETE FROM outage WHERE ended < ?1 "
                "OR (began < ?1 AND run NOT IN (SELECT run FROM period))",
                (time,),
            )

    def limit_size(self, bytes_max: int = BYTES_MAX) -> None:
        """Delete the oldest measurements until the data fits. Outages and events are kept."""
        used = (
            "SELECT (page_count - freelist_count) * page_size "
            "FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
        )
        oldest_hour = "DELETE FROM sample WHERE bucket < (SELECT min(bucket) FROM sample) + 3600"
        while self._db.execute(used).fetchone()[0] > bytes_max:
            with self._db:
                if not self._db.execute(oldest_hour).rowcount:
                    return

    def groups(self, since: float, until: float) -> dict[GroupName, tuple[float, float]]:
        """Return the groups that existed in a period, with when each was first and last seen."""
        rows = self._db.execute(
            'SELECT * FROM "group" WHERE last_seen >= ? AND first_seen <= ? ORDER BY name',
            (since, until),
        )
        return {name: (first_seen, last_seen) for name, first_seen, last_seen in rows}

    def surrounding(self, since: float, until: float) -> tuple[float, float]:
        """Return a period, extended at both ends to a second within the nearest observation."""
        before, after = self._db.execute(
            'SELECT (SELECT max("end") FROM period WHERE start < ?), '
            '(SELECT min(start) FROM period WHERE "end" > ?)',
            (since, until),
        ).fetchone()
        return min(since, before or since) - 1, max(until, after or until) + 1

    def periods(self, since: float, until: float) -> list[ObservedPeriod]:
        """Return the periods of observation that overlap the given one."""
        rows = self._db.execute(
            'SELECT run, online, start, "end", id FROM period WHERE "end" > ? AND start < ?',
            (since, until),
        )
        return [
            ObservedPeriod(run, bool(online), start, end, start - instant / SECOND)
            for run, online, start, end, instant in rows
        ]

    def outages(
        self, group: GroupName, since: float, until: float
    ) -> list[tuple[str, ObservedOutage]]:
        """Return the outages that overlap a period, each with the run that observed it."""
        rows = self._db.execute(
            'SELECT run, data FROM outage WHERE "group" = ? AND began < ? '
            "AND (ended IS NULL OR ended >= ?) ORDER BY began",
            (group, until, since),
        )
        return [(run, msgspec.json.decode(data, type=ObservedOutage)) for run, data in rows]

    def points(self, since: float, until: float, step_s: int) -> dict[Series, list[Point]]:
        """Return the measurements in a period, combined into steps of `step_s` seconds."""
        rows = self._db.execute(
            'SELECT metric, "group", source, bucket / ?1 * ?1 AS step, sum(total) / sum(count), '
            "max(maximum), sum(count) FROM sample WHERE bucket > ?2 AND bucket < ?3 "
            "GROUP BY 1, 2, 3, 4 ORDER BY step",
            (step_s, since - BUCKET_S, until),
        )
        points: dict[Series, list[Point]] = {}
        for metric, group, source, *point in rows:
            points.setdefault(Series(Metric(metric), group, source), []).append(Point(*point))
        return points


def _observed(outage: Outage, offset_s: float) -> ObservedOutage:
    def unix(instant: Instant | None) -> float | None:
        return None if instant is None else instant / SECOND + offset_s

    return ObservedOutage(
        group=outage.group,
        cause=outage.cause,
        detail=outage.detail,
        origin=outage.origin,
        target=outage.target,
        began=outage.began / SECOND + offset_s,
        released=unix(outage.released),
        starting=unix(outage.starting),
        ended=unix(outage.ended),
    )
