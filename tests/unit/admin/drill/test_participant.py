"""The steps of a drill between two agents (rule 1.10), and the record of the results."""

import asyncio

import pytest
from msgspec.structs import replace

from hamgr.adapters.datagram import calls
from hamgr.adapters.drill import participant
from hamgr.adapters.drill.participant import DrillParticipant
from hamgr.adapters.drill.results import RECORD, RESULTS_MAX, DrillResults
from hamgr.model.drill import (
    DrillFault,
    DrillKind,
    DrillResult,
    DrillState,
    Inject,
    Release,
    Reserve,
)
from tests.support.channels import Network

pytestmark = pytest.mark.quick


FAULT = DrillFault(kind=DrillKind.ISOLATE, group="g", node="n2", duration_s=300)
RESERVE = Reserve(FAULT, "root@n1")


class Pair:
    """The observer n1 and the target n2, whose faults are recorded instead of injected."""

    def __init__(self):
        self.events, self.obstacle, self.replies_to_lose = [], "", 0
        self.network = Network()
        self.network.passes = self._passes
        self.observer = DrillParticipant("n1", self.network.start("n1"), self, DrillResults())
        self.restart_target()

    def restart_target(self):
        self.target = DrillParticipant("n2", self.network.start("n2"), self, DrillResults())

    def call(self, step):
        return self.observer.call("n2", step)

    async def wait_for(self, events):
        async with asyncio.timeout(30):
            while self.events != events:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def prepare(self, fault):
        if self.obstacle:
            raise OSError(self.obstacle)

        async def inject():
            self.events.append("inject")

        return inject

    async def undo(self, fault):
        self.events.append("undo")

    def _passes(self, datagram):
        self.replies_to_lose -= datagram.sender == "n2"
        return datagram.sender == "n1" or self.replies_to_lose < 0


@pytest.fixture
def pair(monkeypatch):
    monkeypatch.setattr(participant, "INJECTION_DELAY_S", 0)
    monkeypatch.setattr(calls, "RETRY_S", 0.001)
    return Pair()


def test_repeated_call_injects_once_and_release_undoes_the_fault(pair):
    async def scenario():
        token = (await pair.call(RESERVE)).token
        pair.replies_to_lose = 3
        assert not (await pair.call(Inject(token))).error
        assert (await pair.call(Inject(token))).error
        await pair.call(Release(token))
        assert pair.events == ["inject", "undo"]
        assert not (await pair.call(RESERVE)).error

    asyncio.run(scenario())


def test_fault_is_undone_without_a_release(pair):
    async def scenario():
        token = (await pair.call(Reserve(replace(FAULT, duration_s=1), "root"))).token
        await pair.call(Inject(token))
        await pair.wait_for(["inject", "undo"])

    asyncio.run(scenario())


def test_reservation_excludes_other_drills_and_other_tokens(pair):
    async def scenario():
        await pair.call(RESERVE)
        await pair.call(Release("guess"))
        assert (await pair.call(RESERVE)).error and (await pair.call(Inject("guess"))).error

    asyncio.run(scenario())


def test_delayed_injection_is_refused(pair, monkeypatch):
    async def scenario():
        token = (await pair.call(RESERVE)).token
        monkeypatch.setattr(participant, "RESERVATION_MARGIN_S", 0)
        assert (await pair.call(Inject(token))).error

    asyncio.run(scenario())


def test_replayed_drill_injects_and_reserves_nothing(pair):
    async def scenario():
        await pair.call(Inject((await pair.call(RESERVE)).token))
        await pair.wait_for(["inject"])
        pair.restart_target()
        for datagram in pair.network.captured[:]:
            pair.network.deliver(datagram)
            await asyncio.sleep(0.01)
        assert pair.events == ["inject"]
        assert (await pair.call(RESERVE)).token

    asyncio.run(scenario())


def test_impossible_fault_is_refused_and_reserves_nothing(pair):
    async def scenario():
        pair.obstacle = "no nft"
        assert (await pair.call(RESERVE)).error == "no nft"
        pair.obstacle = ""
        assert (await pair.call(RESERVE)).token

    asyncio.run(scenario())


def test_agents_agree_on_the_latest_results_and_restore_a_lost_record():
    first, second = DrillResults(), DrillResults()
    for number in range(RESULTS_MAX + 5):
        result = DrillResult(
            id=str(number), at=number / 1, by="", fault=FAULT, observer="", probe=""
        )
        first.add(result)
    outdated = first.merged(RECORD, None)
    second.add(replace(first.latest[-1], state=DrillState.PASSED))
    stored = second.merged(RECORD, outdated)
    for results in (first, second):
        results.read(RECORD, stored)
        results.read(RECORD, outdated)
        assert results.merged(RECORD, stored) is None and results.merged(RECORD, None) == stored
    assert len(first.latest) == RESULTS_MAX and first.latest[-1].state is DrillState.PASSED
