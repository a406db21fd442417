"""When a node rehearses, and which outcomes it reports."""

import asyncio
from pathlib import Path

import pytest

from hamgr.agent.rehearsal import scheduler
from hamgr.agent.rehearsal.program import RehearsalOutcome, signature
from hamgr.agent.rehearsal.scheduler import RehearsalResults, RehearsalScheduler

pytestmark = pytest.mark.quick

OUTCOMES = {
    ".": RehearsalOutcome(),
    "F": RehearsalOutcome("missing"),
    "T": RehearsalOutcome("slow", is_late=True),
}


@pytest.mark.parametrize(
    ("series", "reported"),
    [
        (".F.F.", "....."),
        ("FF.", ".F."),
        ("TTTT.TTTT.", ".........."),
        ("TTTTT.", "....T."),
        ("FFTTTTT.", ".FFFFFF."),
    ],
)
def test_only_lasting_errors_are_reported(series: str, reported: str) -> None:
    results = RehearsalResults()
    for outcome, expected in zip(series, reported, strict=True):
        results.add({"crm/db": OUTCOMES[outcome]})
        assert results.reported == {"crm/db": OUTCOMES[expected]}


def test_changed_file_or_request_causes_a_rehearsal(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(scheduler, "POLL_S", 0.005)
    monkeypatch.setattr(scheduler, "PAUSE_S", 0)
    monkeypatch.setattr(scheduler, "_is_full", lambda path: False)
    file, orders, events, request = tmp_path / "program", [], [], [""]
    file.touch()

    async def run(order):
        orders.append(order)
        error = "" if file.exists() else "missing"
        return {"crm/db": RehearsalOutcome(error, files={str(file): signature(str(file))})}

    async def until(condition) -> None:
        async with asyncio.timeout(30):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(0.005)

    async def main() -> None:
        node = RehearsalScheduler("n1", tmp_path, events.append, lambda: request[0], run)
        node.configure("text", ("crm", "web"))
        node.start()
        await until(lambda: orders)
        await asyncio.sleep(0.1)
        assert [order.niceness > 0 for order in orders] == [True]
        file.unlink()
        await until(lambda: events)
        assert node.result().start_errors == {"crm/db": "missing"}
        file.touch()
        await until(lambda: len(events) == 2)
        assert [event.failed for event in events] == [("crm",), ()]
        request[0] = "again"
        await until(lambda: node.result().request == "again")
        node.close()

    asyncio.run(main())
