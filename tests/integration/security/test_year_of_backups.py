"""A year of expiry with real restic, pgBackRest and both databases. Only their clocks change.

Backups run around the points of some weeks. tests/unit/app/test_year_of_expiry.py has every day.
"""

import asyncio
import shutil
import time
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from hamgr.adapters.rclone import ObjectStore
from hamgr.app.node.backup import CREATE
from hamgr.app.node.second_repository import SecondRepository
from hamgr.app.secrets import AppError
from hamgr.databases.runtime.system import ServerError, run
from hamgr.model.database.backups import DISCARD_FUTURE, TaskKind
from hamgr.model.retention import DAY_S
from hamgr.model.types import SECOND
from hamgr.options.backup import DAY
from hamgr.options.restore_points import WEEK_S, next_point
from hamgr.options.values import LongTimeSpan
from tests.integration.backup import mariadb_server as mariadb
from tests.integration.backup import postgresql_server as postgresql
from tests.integration.backup import saved_files as files
from tests.support.file_backups import SavedApplication

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]
own, writer, machine = files.own, mariadb.writer, postgresql.machine

BEGAN = time.time()


def point(week: int) -> int:
    return next_point(BEGAN) + week * WEEK_S


def first_of_month(week: int) -> int:
    """Return the first week whose point is in the same month as that of `week`."""
    return week - (time.gmtime(point(week)).tm_mday - 1) // 7


WEEKS = (1, *map(first_of_month, (32, 37, 42, 47, 52)))
"""No two are in one month. The last point is within the retention, and four more must stay.

A backup during the jump of the clock can add the next week's point, which must not begin a month.
"""
EXPIRED, OLDEST = WEEKS[:2]
JUMP_WEEK = WEEKS[3]


def calendar() -> Iterator[tuple[int, int, int]]:
    """Yield each week, with the numbers of days from now until before and after its point."""
    for week in WEEKS:
        days = round((point(week) - BEGAN) / DAY_S)
        yield week, days - 1, days + 1


def test_oldest_point_of_the_files_restores(own: SavedApplication) -> None:
    own.retention = "1d"
    own.point_retention = "90d"

    def back_up(days: int, name: str) -> None:
        shutil.rmtree(own.uploads)
        own.uploads.mkdir()
        files.write(own, **{name: "text"})
        with files.clock_ahead(days):
            own.back_up(CREATE)

    for week, before, after in calendar():
        own.version = str(week)
        back_up(before, f"week{week}")
        if week == JUMP_WEEK:
            back_up(after + 400, "future")
            back_up(after - 400, "past")
    # Expired snapshots otherwise wait for the next day, to be removed in one batch.
    own.job().remove_obsolete(time.time() + before * DAY_S, is_urgent=True)
    repository = own.repository()
    for week in WEEKS[1:-1]:
        assert f"week{week}" in files.restored(own, point(week))
    assert repository.configuration(point(OLDEST)).version == str(OLDEST)
    assert repository.stored_bytes(repository.point(point(OLDEST)))
    with pytest.raises(AppError):
        repository.point(point(EXPIRED))


def test_oldest_point_of_mariadb_restores(writer: mariadb.Writer) -> None:
    archive = writer.archive
    archive.table = replace(
        archive.table, retention=LongTimeSpan(DAY), point_retention=LongTimeSpan(90 * DAY)
    )
    for week, before, after in calendar():
        writer.back_up(before)
        writer.query(f"INSERT crm.t VALUES (-{week})")
        writer.day = after
        writer.query(f"INSERT crm.t VALUES (-100 - {week})")
        asyncio.run(archive.store_logs(is_final=True))
        if week == JUMP_WEEK:
            writer.back_up(after + 400)
            writer.back_up(after - 400)
    assert writer.restored_rows(point(OLDEST)) == 2003
    with pytest.raises(ServerError):
        writer.restored_rows(point(EXPIRED))


@postgresql.in_event_loop
async def test_oldest_point_of_postgresql_restores_from_the_second_repository(
    machine: postgresql.BackedUp, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = machine.directory("repository/database")
    machine.backup |= {"repository": str(database), "retention": DAY, "point_retention": 90 * DAY}
    machine.backup["archive_interval"] = 20 * SECOND
    clock = machine.adjustable_server_clock()

    def set_clock(days: int) -> None:
        clock.write_text(f"{days:+}d")
        machine.advance_clock_of_jobs(days, monkeypatch)

    async with machine.backed_up():
        for week, before, after in calendar():
            set_clock(before)
            assert await machine.job("backup", DISCARD_FUTURE)
            if week == OLDEST:
                unneeded = machine.fill_wal(14)[-1]
                assert await machine.job("backup")  # A differential one, which the point uses
            machine.insert(week)
            set_clock(after)
            machine.insert(-week)
            if week == JUMP_WEEK:
                for days in (after + 400, after - 400):
                    machine.advance_clock_of_jobs(days, monkeypatch)
                    await machine.job("backup")
        periods = (await machine.result(TaskKind.LIST)).periods
        kept = [week for week in WEEKS if any(p.start <= point(week) <= p.end for p in periods)]
        assert kept == [*WEEKS[1:]]
        assert not any(database.rglob(f"{unneeded}-*"))
        (machine.directory("repository/application") / "config").write_text("identity")
        second = machine.directory("second")
        with machine.archiving_blocked():
            SecondRepository(*map(ObjectStore.directory, (machine.repository, second))).prove()
            await run("chown", "-R", "postgres", second)
            machine.repository.rename(machine.base / "lost")
            second.rename(machine.repository)
        assert await machine.restore(point(OLDEST)) == ""
        assert machine.rows() == [-EXPIRED, EXPIRED, OLDEST]
