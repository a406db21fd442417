"""A PostgreSQL primary reports slow commits, but not a single stall, a bulk load or idleness."""

import itertools

import pytest

from hamgr.databases.postgresql.commit_waits import IDLE_S, CommitWaits, Transactions

pytestmark = pytest.mark.quick
POLL_S = 0.25


class Primary:
    """Gives `CommitWaits` the observations of a server, on a simulated clock."""

    def __init__(self) -> None:
        self._waits = CommitWaits()
        self._ids = map(str, itertools.count(1))
        self._first_unfinished = "0"
        self._now = 1000.0

    @property
    def warns(self) -> bool:
        return bool(self._waits.times.warning())

    def run(self, duration_s: float, running=(), waiting=()) -> None:
        for _ in range(round(duration_s / POLL_S)):
            self._now += POLL_S
            self._waits.observe(Transactions(self._first_unfinished, running, waiting), self._now)

    def commit(self, wait_s: float, *, clients: int = 1, then_idle_s: float = POLL_S) -> None:
        ids = list(itertools.islice(self._ids, clients))
        self.run(wait_s, ids, ids)
        self._first_unfinished = ids[-1]
        self.run(then_idle_s)

    def pause_observer(self, duration_s: float) -> None:
        self._now += duration_s


@pytest.fixture
def primary() -> Primary:
    primary = Primary()
    for _ in range(40):
        primary.commit(0)
    return primary


@pytest.mark.parametrize(("wait_s", "then_idle_s"), [(1.5, POLL_S), (2, 20), (2 * IDLE_S, POLL_S)])
def test_slow_commits_are_reported_until_they_are_fast(primary, wait_s, then_idle_s):
    for _ in range(3):
        assert not primary.warns
        primary.commit(wait_s, then_idle_s=then_idle_s)
    assert primary.warns
    for _ in range(3):
        primary.commit(0, then_idle_s=1)
    assert not primary.warns


def test_clients_whose_slow_commits_overlap_are_reported(primary):
    for first in range(40):
        ids = [f"overlapping {number}" for number in range(first, first + 8)]
        primary.run(POLL_S, ids, ids)
    assert primary.warns


def test_warning_ends_when_the_clients_leave(primary):
    for _ in range(5):
        primary.commit(2)
    primary.run(IDLE_S + 1)
    assert not primary.warns


def test_one_stall_of_many_clients_is_not_reported(primary):
    primary.commit(20, clients=200, then_idle_s=5)
    assert not primary.warns


def test_bulk_load_that_waits_for_the_wal_is_not_reported(primary):
    for _ in range(10):
        primary.run(2, ["load"], ["load"])
        primary.run(POLL_S, ["load"])
        assert not primary.warns


def test_pauses_of_the_observer_are_not_reported(primary):
    for number in range(10):
        primary.run(POLL_S, [f"brief {number}"], [f"brief {number}"])
        primary.pause_observer(3)
        assert not primary.warns
