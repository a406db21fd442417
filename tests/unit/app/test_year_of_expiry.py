"""A year of daily expiry with a clock that jumps both ways, on the catalogs of all three parts."""

from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace as Fields
from typing import Any
from unittest.mock import Mock

import pytest

from hamgr.adapters.restic import ResticSnapshot
from hamgr.app.node.point_check import is_missed
from hamgr.app.node.point_list import list_points
from hamgr.app.secrets import AppError
from hamgr.databases.mariadb.backup.catalog import ArchiveEntry, SnapshotCatalog
from hamgr.databases.postgresql.backup.expiry import point_backups
from hamgr.model.database.backups import Backup, Period
from hamgr.model.retention import DAY_S, retention_start
from hamgr.options.restore_points import WEEK_S, points_between
from tests.support.file_backups import SavedApplication

pytestmark = pytest.mark.quick

FIRST = int(datetime(2026, 1, 1, 2, tzinfo=UTC).timestamp())
SCAN_S = DAY_S // 4
JUMPS = {130: 400, 131: 400, 180: -40, 181: -40, 222: 20, 264: -3650, 320: 3650, 341: -20}
"""By how many days the clock is wrong on some days of the year."""


class Catalogs:
    def __init__(self, directory: Path) -> None:
        self.job = SavedApplication(directory, directory, point_retention="90d").job()
        self.files = self.job._repository
        self.files.snapshots = []
        self.mariadb = SnapshotCatalog([])
        self.postgresql: list[Any] = []
        self.serial = self.last = self.since = 0

    def live_day(self, now: int, *, is_right: bool) -> None:
        for at in range(now, now + DAY_S, SCAN_S):
            self._record(at, is_backup=at == now)
        expired = self.job._expired(self.last, 14)
        self.files.snapshots = [each for each in self.files.snapshots if each not in expired]
        start = retention_start((each.time for each in self.mariadb.backups), self.last, 14)
        gone = self.mariadb.expired(start, self.last, 90)
        self.mariadb = SnapshotCatalog(each for each in self.mariadb.entries if each not in gone)
        if is_right:  # pgBackRest refuses past times, and the operator must discard future ones.
            self.postgresql.append(Fields(label=now, reference=None, timestamp=Fields(stop=now)))
        start = retention_start((each.timestamp.stop for each in self.postgresql), now, 14)
        kept = point_backups(self.postgresql, (), start, 90)
        self.postgresql = [b for b in self.postgresql if b in kept or b.timestamp.stop >= start]

    def _record(self, at: int, *, is_backup: bool) -> None:
        self.serial += 1
        name = str(self.serial)
        step = at - self.last
        self.since = self.since if step == SCAN_S else self.serial
        self.last = at
        tags = ("part=files", f"serial={name}", f"since={self.since}", f"step={step}")
        self.files.snapshots.append(ResticSnapshot(name, datetime.fromtimestamp(at, UTC), "", tags))
        era = self.mariadb.era_at(at, "h")
        starts = [str(self.serial - 1), *[""] * is_backup]
        new = (ArchiveEntry(start=s, end=name, time=at, history="h", era=era) for s in starts)
        self.mariadb = SnapshotCatalog([*self.mariadb.entries, *new])

    def common_points(self) -> list[int]:
        """Return the points for which each part has exactly the backups of that time."""
        found = []
        periods = self.files.periods()
        for at in points_between(FIRST, self.last):
            has_backup = any(0 < at - each.timestamp.stop < DAY_S for each in self.postgresql)
            has_logs = any(0 < each.time - at < SCAN_S for each in self.mariadb.entries)
            if has_backup and has_logs and any(each.start <= at <= each.end for each in periods):
                point = self.files.point(at)
                assert point.older and point.newer
                assert point.newer.began - point.older.began == 2 * SCAN_S
                assert 0 < at - self.mariadb.choose(at)[0].time < DAY_S
                found.append(at)
        return found


@pytest.mark.ci
def test_promised_points_exist_throughout_a_year(tmp_path: Path) -> None:
    catalogs = Catalogs(tmp_path)
    for day in range(366):
        catalogs.live_day(FIRST + (day + JUMPS.get(day, 0)) * DAY_S, is_right=day not in JUMPS)
        if day > 100 and day not in JUMPS and day % 5 == 0:
            points = catalogs.common_points()
            ages = [catalogs.last - at for at in points]
            assert ages[0] >= 90 * DAY_S, day
            assert sum(age < 6 * WEEK_S for age in ages) >= 5, day
            assert all(a - b <= 5 * WEEK_S for a, b in pairwise(ages)), day
    assert ages[0] < 150 * DAY_S
    assert len(catalogs.files.snapshots) < 30 * DAY_S / SCAN_S
    assert len(catalogs.mariadb.backups) < 30
    expired = points[0] + 3 * DAY_S
    for periods in (catalogs.files.periods(), catalogs.mariadb.periods):
        assert not any(each.start <= expired <= each.end for each in periods)
    with pytest.raises(AppError):
        catalogs.files.point(expired)


def test_thinning_during_an_expiry_leaves_a_point_its_earlier_snapshot(tmp_path: Path) -> None:
    catalogs = Catalogs(tmp_path)
    [at] = points_between(FIRST, FIRST + WEEK_S)
    for began in (*range(at - 301, at + 300, 60), *range(at + DAY_S, at + 20 * DAY_S, DAY_S)):
        catalogs.last = began - SCAN_S
        catalogs._record(began, is_backup=False)
    older = catalogs.files.point(at).older
    assert older
    catalogs.job._growth.redundant = [older.id]
    catalogs.job._restic = restic = Mock()
    catalogs.job.remove_obsolete(catalogs.last)
    assert older.id not in restic.remove.call_args.args[0]


def test_point_has_the_size_of_the_backups_that_restore_it() -> None:
    backups = [
        Backup(label="", is_full=not day, finished_at=at, database_bytes=0, stored_bytes=10**day)
        for day, at in enumerate(range(FIRST, FIRST + WEEK_S, DAY_S))
    ]
    [point] = list_points(Mock(configured_at=0), [Period(FIRST, FIRST + WEEK_S)], backups)
    assert point.database_bytes == 1001


def test_point_in_a_gap_of_either_part_is_missed() -> None:
    whole = [Period(0, 100)]
    broken = [Period(10, 40), Period(60, 100)]
    assert is_missed(50, (whole, broken)) and is_missed(50, (broken, []))
    assert not any(is_missed(at, (whole, broken)) for at in (5, 40, 70))
