"""The crashes and the commit proof of a self-electing database's member."""

import asyncio

import pytest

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
