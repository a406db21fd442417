"""The crashes and the flush proof of a self-electing database's member."""

import asyncio

from hamgr.drivers.replicated.driver import member_details
from hamgr.drivers.self_electing.evidence import Evidence
from hamgr.replication.model import State
from hamgr.replication.summary import LAST_FLUSH, MemberSummary


def shown(evidence):
    return member_details(MemberSummary(node="n1", state=State.PRIMARY, details=evidence.details()))


def test_each_exit_of_a_working_server_counts_once():
    evidence = Evidence()
    for state in ["working", "silent", "exited", "exited"] * 2:
        evidence.observed(is_working=state == "working", has_exited=state == "exited")
    assert shown(evidence).crashes == 2


def test_only_a_successful_flush_is_a_proof(tmp_path):
    async def first_result(directory):
        evidence = Evidence()
        task = asyncio.create_task(evidence.prove_flushes(directory, lambda: True))
        while not evidence.details():
            await asyncio.wait([task], timeout=0.01)
        return shown(evidence)

    assert LAST_FLUSH in asyncio.run(first_result(tmp_path)).values
    failure = asyncio.run(first_result(tmp_path / "missing"))
    assert failure.problem and LAST_FLUSH not in failure.values
