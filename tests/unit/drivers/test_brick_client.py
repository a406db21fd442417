"""The counterexamples of local_copy.pml whose timing a real volume does not produce on demand."""

import uuid
from collections.abc import Iterator

import pytest

from hamgr.drivers.replicated_directory.brick_client import BacklogEntry, currency_obstacle

pytestmark = pytest.mark.quick
DIRECTORY = BacklogEntry(uuid.uuid4(), is_directory=True, is_marked=False)
MISSED = BacklogEntry(uuid.uuid4(), is_directory=False, is_marked=True)


class Brick:
    name = "copy"

    def __init__(self, *passes: list[BacklogEntry]) -> None:
        self._passes = iter(passes)

    def backlog(self, copy: str) -> Iterator[BacklogEntry]:
        return iter(next(self._passes, []))


def test_mark_that_moves_from_a_directory_to_its_file_is_found() -> None:
    assert currency_obstacle(Brick(), [Brick(), Brick([DIRECTORY], [MISSED])])
    assert not currency_obstacle(Brick(), [Brick(), Brick(*[[DIRECTORY]] * 20)])


def test_outdated_copy_does_not_answer_alone() -> None:
    assert currency_obstacle(Brick([MISSED]), [Brick()])
    assert not currency_obstacle(Brick([MISSED]), [Brick(), Brick()])
