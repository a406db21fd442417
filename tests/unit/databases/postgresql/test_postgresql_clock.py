"""A clock that was set back leads to a backup, and does not shorten a restore."""

import asyncio
import math
import time
from itertools import product
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from hamgr.databases.postgresql.archive_state import CLOSED_GAP, GAP, ArchiveState
from hamgr.databases.postgresql.backup.catalog import Chain, Commit
from hamgr.databases.postgresql.backup.commit_order import CommitOrder
from hamgr.databases.postgresql.timelines import Lineage

pytestmark = pytest.mark.quick

END = 20_000
"""The minutes of two weeks."""
SIZE = 1 << 20
BACKUP = Mock(timestamp=Mock(start=0), lsn=Mock(stop="0/0"))


class Order(CommitOrder):
    catalog: Any

    async def _commit_times(self, name: str, start: int) -> set[float]:
        self.catalog.reads += 1
        return {self.catalog.commits[start // SIZE].time}


class Archive:
    """A catalog with a backup at time 0, and a file with one commit for each of the minutes."""

    segment_bytes = SIZE
    stanza = Mock(db=[Mock(id=1)])

    def __init__(self, *minutes: int, promotion: int = 0, recorded: int | None = None) -> None:
        """The primary has read the first `recorded` files, by default all."""
        self.repository = SimpleNamespace(stanza="", read_plain=self.read, write_plain=self.write)
        self.commits = [Commit(60 * minute, SIZE * n) for n, minute in enumerate(minutes)]
        lineage = Lineage((1, 2), (0, SIZE * promotion), 0)
        self.chain = Chain(BACKUP, lineage, SIZE * len(minutes), self.commits[-1])
        names = (lineage.file_at(each.offset, SIZE) for each in self.commits)
        self.segments = {name: name for name in names}
        self.record = ""
        self.reads = 0
        known = self.chain if recorded is None else self.chain._replace(end=SIZE * recorded)
        asyncio.run(self.order().record(known, math.inf))
        self.reads = 0

    def order(self: Any) -> Order:
        return Order(self)

    async def read(self, path: str) -> str:
        return self.record

    async def write(self, path: str, content: bytes) -> None:
        self.record = content.decode()

    def refuses(self, minute: int) -> bool:
        stop = next(each for each in self.commits if each.time > 60 * minute)
        return asyncio.run(self.order().has_earlier_commit(self.chain, stop))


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
    assert Archive(*range(500), 100, 101, *range(600, END), promotion=502).refuses(101)


def test_second_change_of_the_clock_does_not_hide_the_earlier_times() -> None:
    assert Archive(*range(500), 100, 101, *range(600, END)).refuses(101)


@pytest.mark.parametrize("recorded", [0, 12, None])
def test_result_equals_that_of_reading_every_file(recorded: int | None) -> None:
    for later in product((-5, 3, 8, 20), repeat=4):
        archive = Archive(*range(10), *later, promotion=11, recorded=recorded)
        assert archive.refuses(5) == (3 in later), later


def test_record_that_is_damaged_or_describes_other_files_hides_nothing() -> None:
    archive = Archive(*range(20), 3, 30)
    archive.segments = {name: f"{name}-other" for name in archive.segments}
    for record in ("[{", Archive(*range(22)).record):
        archive.record = record
        assert archive.refuses(5)


def test_span_of_a_former_primary_does_not_cover_the_next_timeline() -> None:
    former = Archive(*range(22), promotion=100)
    archive = Archive(*range(20), 3, 30, promotion=20)
    archive.segments |= former.segments
    archive.record = former.record
    assert archive.refuses(5)
