"""A collector and its alerter across restarts, with a database but without peers."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from hamgr.config.monitoring import AlertSettings
from hamgr.model.event_log import EntryKind
from hamgr.web.monitoring import collector
from hamgr.web.monitoring.alerts import alerter, delivery, policy
from hamgr.web.monitoring.alerts.delivery import Receiver
from hamgr.web.monitoring.alerts.notices import Notice
from hamgr.web.monitoring.integration import IntegrationError
from hamgr.web.monitoring.store import MonitoringStore
from tests.unit.web.monitoring.restarted_agent import Agent

pytestmark = pytest.mark.quick


def test_restart_sends_each_receiver_only_what_it_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    received: dict[str, list[str]] = {"mail": [], "pager": []}

    async def run(*working: str) -> None:
        def receiver(name: str) -> Receiver:
            async def send(notice: Notice) -> str:
                if name not in working:
                    return "refused"
                received[name].append(notice.key)
                return ""

            return Receiver(name, send)

        monkeypatch.setattr(alerter, "receivers", lambda *_: list(map(receiver, received)))
        running = collector.Collector(Agent(), tmp_path, 1)
        sender = alerter.Alerter(AlertSettings(delay=0), "crm", running)
        tasks = [asyncio.create_task(each.run()) for each in (running, sender)]
        async with asyncio.timeout(30):
            while sum(bool(r.firing) for r in store.checkpoint().records) < len(working):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        for task in tasks:
            task.cancel()

    monkeypatch.setattr(collector, "POLL_S", 0.02)
    monkeypatch.setattr(policy, "TAKEOVER_S", 0)
    with closing(MonitoringStore(tmp_path)) as store:
        asyncio.run(run("mail"))
        asyncio.run(run("mail", "pager"))
        (change,) = (e for e in store.entries(0, 2**36) if e.kind is EntryKind.CONFIGURATION)
    assert received["mail"] == received["pager"]
    assert "alice" in change.text
    assert (tmp_path / collector.APPLIED_FILE).read_text() == "applied"


def test_file_without_a_receiver_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "read_credential", lambda _: "# mailto://example.com\n")
    with pytest.raises(IntegrationError):
        delivery.receivers(AlertSettings(urls_file="/etc/hamgr/web/alerts"))


def test_former_sender_tests_its_receiver_until_it_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors, states = ["", "refused", "refused", "refused"], []

    async def send(notice: Notice) -> str:
        return errors.pop()

    def update(self: policy.AlertPolicy, observation: Any, now_s: float) -> list[policy.Due]:
        states.append(self.is_failing)
        return [policy.Due(self.recovery_notice(observation))] if len(states) == 1 else []

    async def run() -> None:
        running = collector.Collector(Agent(), tmp_path, 1)
        sender = alerter.Alerter(AlertSettings(), "crm", running)
        tasks = [asyncio.create_task(each.run()) for each in (running, sender)]
        async with asyncio.timeout(30):
            while not any(states) or any(states[-3:]):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert not errors and not any(task.done() for task in tasks)

    monkeypatch.setattr(alerter, "receivers", lambda *_: [Receiver("mail", send)])
    monkeypatch.setattr(policy.AlertPolicy, "update", update)
    monkeypatch.setattr(collector, "POLL_S", 0.02)
    for name in ("GIVE_UP_S", "FAILING_AFTER_S", "TEST_INTERVAL_S"):
        monkeypatch.setattr(delivery, name, 0)
    asyncio.run(run())
