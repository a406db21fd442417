"""An operator's request reaches the leader although the server that took it died."""

import asyncio

import pytest

from hamgr.agent import requests
from hamgr.agent.calls import PendingCalls
from hamgr.agent.requests import RequestSubmitter
from hamgr.model.effects import Write
from hamgr.model.events import RecordRead, WriteAnswered
from hamgr.model.records import Request
from hamgr.model.types import Outcome

ORDER = Request(id="r1", kind="down", node="n2")


class Server:
    """Answers writes with these outcomes, one after the other."""

    trouble = ""

    def __init__(self, answers: PendingCalls, *outcomes: Outcome) -> None:
        self.answers, self.outcomes, self.written = answers, list(outcomes), list[Write]()

    def write(self, effect: Write) -> None:
        self.written.append(effect)
        outcome = self.outcomes.pop(0)
        asyncio.get_running_loop().call_soon(
            self.answers.take, WriteAnswered(write=effect.write, outcome=outcome)
        )


def ask(*outcomes: Outcome, within_s: float = 5.0) -> tuple[Request | None, Server, list[str]]:
    """Return the answer to a request that the leader carries out as soon as it is there."""

    async def story() -> tuple[Request | None, Server, list[str]]:
        answers, told = PendingCalls(), list[str]()
        server = Server(answers, *outcomes)
        asked = RequestSubmitter(answers, server)  # type: ignore[arg-type]

        def say(text: str) -> None:
            told.append(text)
            if text == "the request is before the leader":
                done = Request(id="r1", kind="down", node="n2", state="done")
                asked.read(RecordRead(path="requests/r1", version=1, record=done))

        return await asked.ask(ORDER, say, within_s), server, told

    return asyncio.run(story())


@pytest.fixture(autouse=True)
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "AGAIN_S", 0.0)


def test_a_request_whose_answer_was_lost_is_made_again_until_it_is_there() -> None:
    answer, server, told = ask(Outcome.UNKNOWN, Outcome.REFUSED, Outcome.UNKNOWN, Outcome.CONFLICT)
    assert answer is not None and answer.state == "done"
    assert {write.ops[0].path for write in server.written} == {"requests/r1"}
    assert told == [
        "ZooKeeper did not answer, and is asked again",
        "the request is before the leader",
    ]


@pytest.mark.parametrize(
    ("outcome", "reason"),
    [
        (Outcome.REFUSED, "this node is not connected to it"),
        (Outcome.CONFLICT, "the cluster has no data there yet"),
    ],
)
def test_what_was_never_taken_is_an_error(outcome: Outcome, reason: str) -> None:
    with pytest.raises(ConnectionError, match=f"ZooKeeper did not take the request: {reason}"):
        ask(outcome)
