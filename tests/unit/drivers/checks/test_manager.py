"""The states of checks and the events that they cause, with scripted samples."""

import asyncio
import time

import pytest

from hamgr.drivers.checks import manager
from hamgr.drivers.checks.history import CheckHistory
from hamgr.drivers.checks.manager import CheckManager, Use
from hamgr.drivers.checks.settings import Check, CheckSample, ChecksConfig
from hamgr.model.events import ServiceChanged
from hamgr.model.types import CheckState
from hamgr.options.values import TimeSpan

pytestmark = pytest.mark.quick


SAMPLES = {
    "+": CheckSample("", 0.001),
    "-": CheckSample("refused", 0.002),
    "?": CheckSample("the worker died"),
}
CHECK = Check(tcp="127.0.0.1:1", interval=TimeSpan(1), rise=2, fall=3)
SERVICE = Use("web", "app", "nginx")


@pytest.mark.parametrize(
    ("samples", "state"),
    [
        ("--", CheckState.PENDING),
        ("-+", CheckState.PASSING),
        ("+--+--", CheckState.PASSING),
        ("+---", CheckState.FAILING),
        ("+---+", CheckState.RECOVERING),
        ("+---+-", CheckState.FAILING),
        ("+---+-+", CheckState.RECOVERING),
        ("+---++", CheckState.PASSING),
    ],
)
def test_rise_and_fall_count_consecutive_samples(samples, state):
    history = CheckHistory()
    for sign in samples:
        history.add(SAMPLES[sign], CHECK)
    assert history.state is state


class ScriptedSampler:
    """Returns the scripted samples, and then blocks."""

    def __init__(self, script):
        self.script, self.exhausted = list(script), asyncio.Event()

    def prepare(self, checks):
        pass

    async def sample(self, check, environment, *user):
        if not self.script:
            self.exhausted.set()
            await asyncio.Event().wait()
        return SAMPLES[self.script.pop(0)]


def started(monkeypatch, script, *, tracked=(), monitors=(), ready=()):
    sampler, events = ScriptedSampler(script), []
    monkeypatch.setattr(manager, "CheckSampler", lambda node, runner: sampler)
    checks = CheckManager("crm", "n1", events.append)
    checks.configure(ChecksConfig(checks={"web": CHECK}, tracked={"n1": tracked}), monitors, ready)
    checks.is_service_up = lambda group, service: True
    checks.start()
    return checks, sampler, events


def test_a_dead_worker_does_not_change_a_tracked_check(monkeypatch):
    async def main():
        checks, sampler, events = started(monkeypatch, "+???", tracked=("web",))
        await sampler.exhausted.wait()
        assert [event.state for event in events] == [CheckState.PASSING]
        assert [status.state for status in checks.statuses()] == [CheckState.UNKNOWN]
        checks.configure(ChecksConfig(), (), ())
        assert (events[-1].state, checks.statuses()) == (CheckState.PENDING, ())

    asyncio.run(main())


@pytest.mark.parametrize(
    ("script", "failures", "state"),
    [("+--", 0, "passing"), ("+----", 2, "failing"), ("+?????", 0, "unknown")],
)
def test_only_real_failures_restart_a_service(monkeypatch, script, failures, state):
    async def main():
        checks, sampler, events = started(monkeypatch, script, monitors=[SERVICE])
        await sampler.exhausted.wait()
        assert [type(event) for event in events] == [ServiceChanged] * failures
        assert [status.state for status in checks.statuses()] == [state]

    asyncio.run(main())


def test_failures_during_an_outage_of_the_database_restart_nothing(monkeypatch):
    async def main():
        checks, sampler, events = started(monkeypatch, "+-----", monitors=[SERVICE])
        checks.is_excused = lambda group, service: True
        await sampler.exhausted.wait()
        assert events == []

    asyncio.run(main())


@pytest.mark.parametrize(("script", "is_ready"), [("----+-++", True), ("-+?+", False)])
def test_readiness_needs_consecutive_successes(monkeypatch, script, is_ready):
    async def main():
        checks, _, events = started(monkeypatch, script, ready=[SERVICE])
        deadline = time.monotonic() + (60 if is_ready else 0.3)
        error = await checks.wait_ready([SERVICE], lambda: deadline)
        assert (not error, events) == (is_ready, [])

    asyncio.run(main())
