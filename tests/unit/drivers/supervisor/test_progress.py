"""Tests that the timeouts of starts and promotions measure the time without progress."""

import asyncio

import pytest
from msgspec import Struct

from hamgr.drivers.base import ActionResult, AsyncDriver
from hamgr.drivers.settings import ServiceConfig
from hamgr.model.effects import RunService
from hamgr.model.events import Event, ServiceAnswered, ServiceProgressed
from hamgr.model.types import SECOND, ServiceAction
from tests.support.drivers import driver_context

pytestmark = pytest.mark.quick


class Settings(Struct):
    reports: int


class SlowDriver(AsyncDriver[Settings]):
    """Takes ten steps of ten seconds, by advancing the event loop's clock."""

    now = 0.0

    async def execute(self, service: ServiceConfig[Settings], effect: RunService) -> ActionResult:
        for step in range(10):
            self.now += 10
            await asyncio.sleep(0)
            if step < service.settings.reports:
                self.report_progress(service.key)
        return ActionResult(True)


@pytest.mark.parametrize(
    ("action", "reports", "ok"),
    [("start", 10, True), ("promote", 10, True), ("promote", 4, False), ("stop", 10, False)],
)
def test_progress_prolongs_only_starts_and_promotions(
    action: str, reports: int, ok: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> Event:
        events: asyncio.Queue[Event] = asyncio.Queue()
        driver = SlowDriver(driver_context(events.put_nowait))
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: driver.now)
        driver.configure(
            [ServiceConfig(group="g", name="db", driver="", settings=Settings(reports))]
        )
        driver.run(
            RunService(
                run=1,
                group="g",
                service="db",
                action=ServiceAction(action),
                epoch=1,
                timeout=30 * SECOND,
            )
        )
        while isinstance(event := await events.get(), ServiceProgressed):
            pass
        return event

    answer = asyncio.run(scenario())
    assert isinstance(answer, ServiceAnswered)
    assert answer.ok is ok
