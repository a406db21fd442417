"""The precise timer fires once, at the time that was set last."""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path

import pytest

from hamgr.adapters.runtime.timer import PreciseTimer
from hamgr.model.types import MICROSECOND, MILLISECOND, SECOND

pytestmark = pytest.mark.quick


EVENT_TIMEOUT_S = 5


def run_scenario(body: Callable[[PreciseTimer, list[str]], Awaitable[None]]) -> list[str]:
    fired: list[str] = []

    async def run() -> None:
        with closing(PreciseTimer()) as alarm:
            await body(alarm, fired)

    asyncio.run(run())
    return fired


async def until(alarm: PreciseTimer, when: int) -> int:
    """Set the timer, and return the time at which it fired."""
    rang = asyncio.get_running_loop().create_future()
    alarm.call_at(when, lambda: rang.set_result(time.monotonic_ns()))
    async with asyncio.timeout(EVENT_TIMEOUT_S):
        return await rang


def time_left(alarm: PreciseTimer) -> int:
    """Return the nanoseconds until the kernel's timer expires."""
    state = Path(f"/proc/self/fdinfo/{alarm._descriptor}").read_text()
    ((seconds, nanoseconds),) = re.findall(r"it_value: \((\d+), (\d+)\)", state)
    return int(seconds) * SECOND + int(nanoseconds)


def test_timer_never_fires_early() -> None:
    late: list[int] = []

    async def body(alarm: PreciseTimer, fired: list[str]) -> None:
        for number in range(60):
            when = time.monotonic_ns() + 3 * MILLISECOND + number * 17 * MICROSECOND
            late.append(await until(alarm, when) - when)

    run_scenario(body)
    assert min(late) >= 0


def test_kernel_gets_the_time_without_rounding() -> None:
    """The delay of the callback depends on the machine's load, but the kernel's timer does not."""

    async def body(alarm: PreciseTimer, fired: list[str]) -> None:
        for number in range(60):
            when = time.monotonic_ns() + 3600 * SECOND + number * 17 * MICROSECOND
            alarm.call_at(when, lambda: None)
            before = time.monotonic_ns()
            assert before <= when - time_left(alarm) <= time.monotonic_ns()

    run_scenario(body)


def test_last_setting_replaces_earlier_ones() -> None:
    async def body(alarm: PreciseTimer, fired: list[str]) -> None:
        now = time.monotonic_ns()
        alarm.call_at(now + MILLISECOND, lambda: fired.append("first"))
        alarm.call_at(now + 2 * MILLISECOND, lambda: fired.append("second"))
        await until(alarm, now + 30 * MILLISECOND)

    assert run_scenario(body) == []


def test_past_time_fires_immediately_and_cancelled_timer_never_fires() -> None:
    async def body(alarm: PreciseTimer, fired: list[str]) -> None:
        await until(alarm, 0)
        fired.append("rang")
        alarm.call_at(time.monotonic_ns() + MILLISECOND, lambda: fired.append("cancelled"))
        alarm.cancel()
        await asyncio.sleep(0.02)

    assert run_scenario(body) == ["rang"]


def test_timer_that_is_reset_after_expiring_waits_for_the_new_time() -> None:
    """Another callback in the same loop iteration resets the timer before it is read."""

    async def body(alarm: PreciseTimer, fired: list[str]) -> None:
        now = time.monotonic_ns()
        alarm.call_at(now + MILLISECOND, lambda: fired.append("old"))
        while time.monotonic_ns() < now + 3 * MILLISECOND:
            pass  # The timer expires while the loop is busy.
        later = asyncio.get_running_loop().create_future()
        alarm.call_at(now + SECOND // 20, lambda: later.set_result(None))
        await asyncio.sleep(0)
        assert not later.done()
        async with asyncio.timeout(EVENT_TIMEOUT_S):
            await later

    assert run_scenario(body) == []
