"""Tests of submitting operator requests when ZooKeeper writes fail or time out."""

import asyncio
import time

import pytest
from msgspec.structs import replace

from hamgr.agent import requests
from hamgr.agent.calls import PendingCalls
from hamgr.agent.requests import SUBMITTED, RequestSubmitter
from hamgr.control import CommandError, ErrorCode
from hamgr.engine.engine import Engine
from hamgr.model.effects import Write
from hamgr.model.events import RecordRead, WriteAnswered
from hamgr.model.records import Request
from hamgr.model.types import SECOND, Outcome
from tests.unit.engine.cluster import SPEC, Cluster, settled

pytestmark = pytest.mark.quick


REQUEST = Request(id="r1", kind="down", node="n2")


class FakeCoordinator:
    """Answers successive writes with the given outcomes."""

    access_error = ""

    def __init__(self, calls: PendingCalls, *outcomes: Outcome) -> None:
        self.calls, self.outcomes, self.written = calls, list(outcomes), list[Write]()

    def write(self, effect: Write) -> None:
        self.written.append(effect)
        outcome = self.outcomes.pop(0)
        asyncio.get_running_loop().call_soon(
            self.calls.resolve, WriteAnswered(write=effect.write, outcome=outcome)
        )


def submit(
    *outcomes: Outcome,
    within_s: float = 5.0,
    request: Request = REQUEST,
    engine: Engine | None = None,
) -> tuple[Request | None, FakeCoordinator, list[str]]:
    """Submit a request that the leader completes at once. Returns the result and what happened."""

    async def scenario() -> tuple[Request | None, FakeCoordinator, list[str]]:
        calls, progress = PendingCalls(), list[str]()
        coordinator = FakeCoordinator(calls, *outcomes)
        submitter = RequestSubmitter(calls, coordinator, engine=lambda: engine)  # type: ignore[arg-type]

        def on_progress(text: str) -> None:
            progress.append(text)
            if text == SUBMITTED:
                done = replace(request, state="done")
                submitter.observe(RecordRead(path="requests/r1", version=1, record=done))

        return await submitter.submit(request, on_progress, within_s), coordinator, progress

    return asyncio.run(scenario())


@pytest.fixture(autouse=True)
def no_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "RETRY_S", 0.0)


def test_write_with_unknown_outcome_is_repeated_until_zookeeper_responds() -> None:
    answer, coordinator, progress = submit(
        Outcome.UNKNOWN, Outcome.REFUSED, Outcome.UNKNOWN, Outcome.CONFLICT
    )
    assert answer is not None and answer.state == "done"
    assert {write.ops[0].path for write in coordinator.written} == {"requests/r1"}
    assert progress == [
        "ZooKeeper did not respond; retrying",
        SUBMITTED,
    ]


@pytest.mark.parametrize(
    ("outcome", "reason"),
    [
        (Outcome.REFUSED, "this node is not connected"),
        (Outcome.CONFLICT, "the cluster has not been initialized yet"),
    ],
)
def test_rejected_write_raises_an_error(outcome: Outcome, reason: str) -> None:
    with pytest.raises(CommandError, match=reason) as caught:
        submit(outcome)
    assert caught.value.code is ErrorCode.ZOOKEEPER_UNAVAILABLE


def test_switchover_is_answered_only_when_the_new_holders_heartbeat_is_due() -> None:
    engine = settled(Cluster(SPEC)).engines["n1"]
    request = Request(id="r1", kind="switchover", group="g")
    began = time.monotonic()
    answer, _, _ = submit(Outcome.DONE, request=request, engine=engine)
    assert answer is not None and answer.state == "done"
    assert time.monotonic() - began >= engine.view.timing.interval / SECOND
