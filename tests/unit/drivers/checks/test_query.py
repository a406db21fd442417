"""When the result of a query fails a scheduler, with a scripted database and clock."""

import asyncio
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from types import SimpleNamespace

import pytest

from hamgr.drivers.checks import manager
from hamgr.drivers.checks.manager import CheckManager, Use
from hamgr.drivers.checks.query import unix_time
from hamgr.drivers.checks.settings import (
    Check,
    CheckSample,
    ChecksConfig,
    PrimaryRun,
    QueriedDatabase,
)
from hamgr.model.types import SECOND
from hamgr.options.values import LongTimeSpan, TimeSpan

pytestmark = pytest.mark.quick

SERVICE = Use("ran", "cron", "cron")
CHECK = Check(
    query="SELECT 1",
    database_group="db",
    max_age=LongTimeSpan(3 * SECOND),
    interval=TimeSpan(1),
    rise=1,
    fall=2,
)
SAMPLES = {
    "+": CheckSample("", 0.1),
    "-": CheckSample("too old", 0.1, is_overdue=True),
    "e": CheckSample("wrong password", 0.1),
}


def play(monkeypatch, script, *, is_service=True):
    """Take a step a second. `_` has no primary, `n` gets a new one, and `s` starts the service."""

    async def main():
        clock, events, primary = SimpleNamespace(now=0), [], PrimaryRun(1, 0, "n1")
        monkeypatch.setattr(manager, "time", SimpleNamespace(monotonic=lambda: clock.now))

        async def query(check, database, node):
            return SAMPLES[step]

        sampler = SimpleNamespace(prepare=lambda checks: None, query=query)
        monkeypatch.setattr(manager, "CheckSampler", lambda node, runner: sampler)
        monkeypatch.setattr(CheckManager, "_repeat", lambda *_: asyncio.Event().wait())
        checks = CheckManager("crm", "n1", events.append)
        config = ChecksConfig(
            checks={"ran": CHECK},
            reported={} if is_service else {"cron": ("ran",)},
            databases={"db": QueriedDatabase("mariadb", 1, {})},
        )
        checks.configure(config, [SERVICE] * is_service, ())
        checks.is_service_up = checks.is_group_up = lambda *_: True
        checks.primary_of = lambda group: None if step == "_" else primary
        checks.start()
        for step in script:
            clock.now += 1
            if step == "n":
                primary = PrimaryRun(2, 0, "n2")
            elif step == "s":
                assert not await checks.wait_ready([SERVICE], lambda: clock.now + 60)
            else:
                await checks._query(*next(iter(checks._entries.items())))
        return len(events), checks.statuses()[0].state

    return asyncio.run(main())


@pytest.mark.parametrize(
    "script, restarts, state",
    [
        ("----", 0, "pending"),
        ("-----", 1, "failing"),
        ("+++--", 1, "failing"),
        ("+++______", 0, "passing"),
        ("+++___----", 0, "passing"),
        ("+++n----", 0, "passing"),
        ("+++n-----", 1, "failing"),
        ("+++eeeeee", 0, "failing"),
        ("+++--s---", 1, "failing"),
        ("+++--s----", 2, "failing"),
        ("+++--s-+", 1, "passing"),
    ],
)
def test_only_a_scheduler_that_could_have_run_is_restarted(monkeypatch, script, restarts, state):
    assert play(monkeypatch, script) == (restarts, state)


def test_a_status_check_is_only_displayed(monkeypatch):
    assert play(monkeypatch, "+++--", is_service=False) == (0, "failing")


@pytest.mark.parametrize(
    "value",
    [
        datetime(1970, 1, 1, 1, tzinfo=UTC).replace(tzinfo=None),
        datetime(1970, 1, 1, 3, tzinfo=timezone(timedelta(hours=2))),
        3600,
        "3600",
        Decimal("3600.0"),
    ],
)
def test_times(value):
    assert unix_time(value) == 3600


@pytest.mark.parametrize("value", [True, "soon", "nan", 1_700_000_000_000, timedelta(1)])
def test_other_values_never_pass(value):
    with pytest.raises(OSError, match="timestamp"):
        unix_time(value)
