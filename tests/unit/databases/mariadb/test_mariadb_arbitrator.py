"""Tests when the arbitrator is restarted to forget an eviction (rule M19)."""

import asyncio
from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from hamgr.databases.bootstrap.membership import BootstrapObservation, ServerPhase
from hamgr.databases.mariadb import arbitrator

pytestmark = pytest.mark.quick

Reports = Sequence[BootstrapObservation]


class EndOfHistoryError(Exception):
    """Ends the supervision, which would otherwise run until it is cancelled."""


def working(*component: str, lists_evicted: bool = False) -> BootstrapObservation:
    return BootstrapObservation(
        phase=ServerPhase.REPLICA,
        system="cluster",
        component=component,
        has_arbitrator=True,
        lists_evicted=lists_evicted,
    )


COMPLETE = [working("a", "b")] * 2
EVICTED = [working("a", lists_evicted=True)]


def count_starts(monkeypatch: pytest.MonkeyPatch, *history: Reports) -> int:
    """Return how often garbd starts if the members report `history` after its first start."""
    starts = 0
    # The last state lasts for several polls, which leaves time for a restart.
    remaining = [*history, *[history[-1]] * 10]

    async def garbd(*_: object) -> None:
        nonlocal starts
        starts += 1
        await asyncio.Event().wait()

    def peers(_: int) -> dict[int, Mock]:
        if not remaining:
            raise EndOfHistoryError
        servers = remaining.pop(0) if starts else COMPLETE
        return {index: Mock(server=each, is_entering=False) for index, each in enumerate(servers)}

    monkeypatch.setattr(arbitrator, "_run", garbd)
    for delay in ("_POLL_S", "_STOP_S", "JOIN_STAGGER"):
        monkeypatch.setattr(arbitrator, delay, 0)
    config = Mock(node="w", policy=Mock(members=("a", "b"), voters=("a", "b", "w")))
    with pytest.raises(EndOfHistoryError):
        asyncio.run(arbitrator.Arbitrator(lambda: config, Mock(peers=peers)).supervise())
    return starts


def test_restarts_once_when_all_members_work_again(monkeypatch):
    assert count_starts(monkeypatch, EVICTED, [working("a")], COMPLETE) == 2


def test_does_not_restart_without_an_eviction(monkeypatch):
    assert count_starts(monkeypatch, [working("a")], COMPLETE) == 1


@pytest.mark.parametrize(
    "later",
    [[], [working("a")], [working("a", "b")], [working("a"), working("a", "b")]],
    ids=["no_quorum", "one_member", "one_report", "joining"],
)
def test_does_not_restart_while_its_vote_may_be_needed(monkeypatch, later):
    assert count_starts(monkeypatch, EVICTED, later) == 1


def test_does_not_restart_while_a_member_remembers_the_eviction(monkeypatch):
    assert count_starts(monkeypatch, [working("a", "b", lists_evicted=True), COMPLETE[0]]) == 1
