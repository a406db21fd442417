"""Tests of when garbage is collected, systemd is notified and the recorder is flushed."""

import asyncio
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hamgr.agent.disk import DiskWorker
from hamgr.agent.housekeeping import (
    GC_HEADROOM,
    GC_INTERVAL,
    GC_INTERVAL_MAX,
    QUIET_PERIOD,
    STATUS_INTERVAL,
    Housekeeping,
)
from hamgr.agent.recorder import Recorder, read
from hamgr.model.effects import Effect, Log, RunService, SetDeadline, Write
from hamgr.model.events import StopRequested, Tick
from hamgr.model.reasons import Code
from hamgr.model.types import MILLISECOND, NEVER, SECOND, Instant

pytestmark = pytest.mark.quick


SUSPECTED = Log(reason=Code.SUSPECTED(peer="n2"))


class Harness:
    """A Housekeeping object with a manual clock. The harness also acts as its runtime."""

    def __init__(self, watchdog: int = 0) -> None:
        self.now: Instant = 1_000 * SECOND
        self.systemd_watchdog = watchdog
        self.collected: list[Instant] = []
        self.notifications: list[str] = []
        self.line = "online"
        self.serves_alone = False
        self.housekeeping = self.create(Recorder(Path()), DiskWorker())
        self.housekeeping.flush = lambda now: None  # type: ignore[method-assign]

    def create(self, recorder: Recorder, disk: DiskWorker) -> Housekeeping:
        return Housekeeping(
            recorder,
            disk,
            cast(Any, self),
            status_line=lambda now: self.line,
            max_stop_time=lambda: 300 * SECOND,
            serves_alone=lambda: self.serves_alone,
        )

    def notify(self, message: str) -> None:
        self.notifications.append(message)

    def collect_garbage(self) -> None:
        self.collected.append(self.now)

    def on_idle(self, now: Instant) -> None:
        pass

    def tick(self, after: int, *effects: Effect, headroom: int = 100 * MILLISECOND) -> None:
        """Advance the clock, record an event with these effects, and run the idle tasks."""
        self.now += after
        self.housekeeping.record(self.now, Tick(), list(effects))
        self.housekeeping.idle(self.now, self.now + headroom)


def test_garbage_is_collected_periodically_in_the_steady_state() -> None:
    harness = Harness()
    for _ in range(400):
        harness.tick(100 * MILLISECOND, SetDeadline(deadline=1, serial=1), Write(write=1, ops=()))
    gaps = [
        later - sooner
        for sooner, later in zip(harness.collected, harness.collected[1:], strict=False)
    ]
    assert len(gaps) >= 3
    assert set(gaps) == {GC_INTERVAL}


def test_systemd_tolerates_a_stall_only_while_no_other_node_could_take_over() -> None:
    harness = Harness(watchdog=5 * SECOND)

    def limit_s() -> float:
        harness.tick(2 * SECOND)
        sent = dict(each.split("=", 1) for each in harness.notifications)
        return int(sent["WATCHDOG_USEC"]) / 1e6

    harness.serves_alone = True
    assert limit_s() > 60
    harness.serves_alone = False
    assert limit_s() == 5


def test_monitors_do_not_end_the_steady_state() -> None:
    """Frequent monitors must not suppress garbage collection or the status line."""
    harness, monitor = (
        Harness(),
        RunService(run=1, group="crm", service="db", action="monitor", epoch=1, timeout=SECOND),
    )
    for _ in range(4 * GC_INTERVAL // (200 * MILLISECOND)):
        harness.tick(200 * MILLISECOND, monitor)
    assert len(harness.collected) == 4
    assert harness.notifications == ["STATUS=online"]


def test_garbage_is_eventually_collected_without_headroom() -> None:
    harness = Harness()
    for _ in range(2 * GC_INTERVAL_MAX // (200 * MILLISECOND)):
        harness.tick(200 * MILLISECOND, headroom=GC_HEADROOM // 2)
    assert 2 <= len(harness.collected) <= 3


@given(
    st.lists(
        st.tuples(st.integers(1, 2 * SECOND), st.booleans(), st.integers(0, SECOND)), max_size=60
    )
)
def test_garbage_is_never_collected_shortly_after_a_change(
    moments: list[tuple[int, bool, int]],
) -> None:
    harness = Harness()
    changes: list[Instant] = []
    headrooms: dict[Instant, int] = {}
    for after, is_change, headroom in moments:
        harness.tick(after, *([SUSPECTED] if is_change else []), headroom=headroom)
        headrooms[harness.now] = headroom
        if is_change:
            changes.append(harness.now)
    for moment in harness.collected:
        assert all(not moment - QUIET_PERIOD < at <= moment for at in changes)
        assert (
            headrooms[moment] >= GC_HEADROOM
            or moment - max((at for at in harness.collected if at < moment), default=-NEVER)
            >= GC_INTERVAL_MAX
        )


def test_watchdog_is_fed_four_times_per_timeout() -> None:
    harness = Harness(watchdog=2 * SECOND)
    for _ in range(40):
        harness.tick(100 * MILLISECOND, SUSPECTED)
    assert harness.notifications.count("WATCHDOG=1") == 8


def test_watchdog_is_fed_only_when_the_engine_is_idle() -> None:
    harness = Harness(watchdog=2 * SECOND)
    for _ in range(40):
        harness.housekeeping.record(harness.now, Tick(), [])
    assert harness.notifications == []


def test_without_a_watchdog_nothing_is_fed() -> None:
    harness = Harness()
    harness.tick(100 * MILLISECOND)
    assert "WATCHDOG=1" not in harness.notifications


def test_stop_timeout_is_extended_only_for_the_service_timeouts() -> None:
    """Without the extension, systemd would kill the agent at TimeoutStopSec during a demote."""
    harness = Harness()
    harness.tick(10 * SECOND)
    assert harness.notifications == ["STATUS=online"]
    harness.housekeeping.record(harness.now, StopRequested(reason="SIGTERM"), [])
    for _ in range(600):
        harness.tick(SECOND)
    extensions = [line for line in harness.notifications if line == "EXTEND_TIMEOUT_USEC=10000000"]
    assert len(extensions) == 60


def test_status_line_is_sent_only_when_it_changes() -> None:
    harness = Harness()
    for line in ("online", "online", "expired"):
        harness.line = line
        harness.tick(STATUS_INTERVAL)
    assert harness.notifications == ["STATUS=online", "STATUS=expired"]


def test_status_line_follows_a_change_after_the_quiet_period() -> None:
    harness = Harness()
    harness.tick(SECOND)
    harness.line = "1 of 2 peers reachable"
    harness.tick(MILLISECOND, SUSPECTED)
    harness.tick(QUIET_PERIOD)
    assert harness.notifications == ["STATUS=online", "STATUS=1 of 2 peers reachable"]


def test_overlapping_flushes_lose_no_entries(tmp_path: Path) -> None:
    recorder, disk = Recorder(tmp_path), DiskWorker()
    recorder.open()
    housekeeping = Harness().create(recorder, disk)

    async def scenario() -> None:
        disk.start()
        for second in range(5):
            housekeeping.record(second * SECOND, Tick(), [])
            housekeeping.idle(second * SECOND, second * SECOND)
        await disk.call("wait for the queued jobs", lambda: None)
        housekeeping.flush(6 * SECOND)
        await disk.close(1)

    asyncio.run(scenario())
    assert [entry.at for entry in read(tmp_path)] == [second * SECOND for second in range(5)]
