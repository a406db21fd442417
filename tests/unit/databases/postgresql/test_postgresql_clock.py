"""A clock that was set back leads to a backup, and does not shorten a restore."""

import asyncio
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.databases.postgresql.archive_state import CLOSED_GAP, GAP, ArchiveState
from hamgr.databases.postgresql.backup.catalog import Catalog, Chain, Commit
from hamgr.databases.postgresql.timelines import Lineage
from hamgr.model.types import SECOND
from tests.support.limitations import expect, known_limitation

pytestmark = pytest.mark.quick

END = 20_000
"""The minutes of two weeks."""


class Archive(Catalog):
    """Has a backup at time 0, and a file with one commit for each of the minutes."""

    def __init__(self, *minutes: int) -> None:
        super().__init__(Mock(settings=Mock(archive_interval=60 * SECOND)), Mock(), Path("/bin"))
        self._segment_bytes = 1
        self._commit_list = [Commit(60 * minute, offset) for offset, minute in enumerate(minutes)]
        self.reads = 0

    async def _earliest_commit(self, lineage: Lineage, start: int) -> float:
        self.reads += 1
        return self._commit_list[start].time

    def refuses(self, minute: int, promotion: int = 0) -> bool:
        commits = self._commit_list
        lineage = Lineage((1, 2), (0, promotion), 0)
        chain = Chain(Mock(timestamp=Mock(start=0)), lineage, len(commits), commits[-1])
        stop = next(each for each in commits if each.time > 60 * minute)
        return asyncio.run(self.has_earlier_commit(chain, stop))


def test_next_primary_asks_for_one_backup_after_a_future_time() -> None:
    now = int(time.time())
    former = ArchiveState(Mock(), "db")
    former.note_recoverable(now + 3600)
    successor = ArchiveState(Mock(), "db")
    for needs_backup in (True, False):
        successor.receive("n1", former.report())
        successor.note_recoverable(now)
        assert successor.has_gap == needs_backup
        successor.merge({CLOSED_GAP: successor[GAP]})


@pytest.mark.parametrize("minute", [0, 150, END - 2])
def test_ordinary_restore_reads_few_files_even_for_a_time_in_an_outage(minute: int) -> None:
    archive = Archive(*range(100), *range(200, END))
    assert not archive.refuses(minute)
    assert archive.reads < 50


def test_only_the_times_that_occurred_twice_are_refused() -> None:
    archive = Archive(*range(500), *range(440, END))
    assert [each for each in range(430, 510) if archive.refuses(each)] == [*range(440, 499)]


def test_clock_that_was_far_behind_leaves_earlier_times_restorable() -> None:
    assert not Archive(*range(500), *range(-9000, -8000), *range(1500, END)).refuses(400)


def test_outage_does_not_hide_the_earlier_times() -> None:
    assert Archive(*range(500), 100, 101, *range(600, END)).refuses(101, promotion=502)


@known_limitation("L330")
def test_second_change_of_the_clock_does_not_hide_the_earlier_times() -> None:
    expect(Archive(*range(500), 100, 101, *range(600, END)).refuses(101), "the restore is refused")
