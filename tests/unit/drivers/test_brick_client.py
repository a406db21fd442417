"""The counterexamples of local_copy.pml whose timing a real volume does not produce on demand."""

import uuid
from collections.abc import Iterable, Iterator

import pytest

from hamgr.drivers.replicated_directory.brick_client import BacklogEntry, currency_obstacle

pytestmark = pytest.mark.quick
DIRECTORY = BacklogEntry(uuid.uuid4(), is_directory=True, is_marked=False)
SUBDIRECTORY = BacklogEntry(uuid.uuid4(), is_directory=True, is_marked=False)
MISSED = BacklogEntry(uuid.uuid4(), is_directory=False, is_marked=True)


class Brick:
    """Each argument is the index during one pass."""

    name = "copy"

    def __init__(self, *passes: list[BacklogEntry], lacks: Iterable[BacklogEntry] = ()) -> None:
        self._passes = iter(passes)
        self._entries: dict[uuid.UUID, BacklogEntry] = {}
        self._lacks = {each.id for each in lacks}
        self.reads: list[uuid.UUID] = []

    def index(self) -> Iterator[uuid.UUID]:
        self._entries = {each.id: each for each in next(self._passes, [])}
        return iter(self._entries)

    def entry(self, copy: str, file: uuid.UUID) -> BacklogEntry:
        self.reads.append(file)
        return self._entries[file]

    def has(self, file: uuid.UUID) -> bool:
        return file not in self._lacks


def test_mark_that_moves_from_a_directory_to_its_file_is_found() -> None:
    assert currency_obstacle(Brick(), [Brick(), Brick([DIRECTORY], [MISSED])])
    assert not currency_obstacle(Brick(), [Brick(), Brick(*[[DIRECTORY]] * 100)])


def test_mark_that_moves_through_entries_that_were_listed_before_is_found() -> None:
    """They were in the index because the third copy lacks them too."""
    unmarked = [DIRECTORY, SUBDIRECTORY, MISSED._replace(is_marked=False)]
    other = Brick(unmarked, unmarked, [MISSED])
    assert currency_obstacle(Brick(lacks=[SUBDIRECTORY, MISSED]), [Brick(), other])


def test_backlog_of_another_copy_is_read_once() -> None:
    other = Brick([DIRECTORY], *[[DIRECTORY, SUBDIRECTORY]] * 100)
    assert not currency_obstacle(Brick(), [Brick(), other])
    assert other.reads == [DIRECTORY.id, SUBDIRECTORY.id]


def test_outdated_copy_does_not_answer_alone() -> None:
    assert currency_obstacle(Brick([MISSED]), [Brick()])
    assert not currency_obstacle(Brick([MISSED]), [Brick(), Brick()])
