"""The crashes and the commit proof of a self-electing database's member."""

import asyncio
from types import SimpleNamespace

import pytest

from hamgr.databases.self_electing import evidence as module
from hamgr.databases.self_electing.evidence import Evidence

pytestmark = pytest.mark.quick


def test_each_exit_of_a_working_server_counts_once():
    evidence = Evidence()
    for state in ["working", "silent", "exited", "exited"] * 2:
        evidence.observed(is_working=state == "working", has_exited=state == "exited")
    assert len(evidence.crash_times()) == 2


def test_only_a_successful_commit_is_a_proof(tmp_path):
    async def first_result(directory):
        evidence = Evidence()
        task = asyncio.create_task(evidence.prove_commits((directory / "row").touch, lambda: True))
        while not (evidence.last_flush or evidence.error()):
            await asyncio.wait([task], timeout=0.01)
        return evidence

    assert asyncio.run(first_result(tmp_path)).last_flush
    failure = asyncio.run(first_result(tmp_path / "missing"))
    assert failure.error() and not failure.last_flush


@pytest.mark.parametrize(
    ("durations_s", "is_reported"),
    [
        ((0.1, 0.6, 1.7, 1.4, 2.0), True),
        ((1.7, 1.4, 2.0, 0.9, 1.3), True),
        ((0.9, 0.9, 0.9, 0.9, 0.9), False),
        ((0.1, 0.1, 0.1, 0.1, 50.0), False),
        ((2.0, 2.0, 2.0, 2.0, 0.1, 0.1, 0.1), False),
    ],
)
def test_commits_are_reported_while_most_are_slow(durations_s, is_reported, monkeypatch):
    evidence, remaining, clock = Evidence(), list(durations_s), SimpleNamespace(now_s=0.0)
    fake_time = SimpleNamespace(monotonic=lambda: clock.now_s, time=lambda: clock.now_s)
    monkeypatch.setattr(module, "time", fake_time)
    monkeypatch.setattr(module, "COMMIT_INTERVAL_S", 0.001)

    def commit():
        clock.now_s += remaining.pop(0)

    async def warnings():
        found = asyncio.Queue()

        def may_write():
            if not remaining:
                found.put_nowait(evidence.warning())
            return bool(remaining)

        task = asyncio.create_task(evidence.prove_commits(commit, may_write))
        as_primary, as_replica = await found.get(), await found.get()
        task.cancel()
        return as_primary, as_replica

    as_primary, as_replica = asyncio.run(warnings())
    assert bool(as_primary) == is_reported
    assert not as_replica
