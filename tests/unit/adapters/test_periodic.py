"""A periodic task uses other wake-ups when it can, and its own timer otherwise."""

import asyncio
import time

import pytest

from hamgr.adapters.runtime.periodic import PeriodicTask

pytestmark = pytest.mark.quick


EVERY_S = 0.1


def runs(wakeups_s: tuple[float, ...], for_s: float) -> list[float]:
    """Return the times at which the task ran, given wake-ups at `wakeups_s` seconds."""
    ran: list[float] = []

    async def scenario() -> None:
        began = time.monotonic()
        task = PeriodicTask(EVERY_S, lambda: ran.append(time.monotonic() - began))
        task.start()
        for at in wakeups_s:
            await asyncio.sleep(began + at - time.monotonic())
            task.awake(time.monotonic_ns())
        await asyncio.sleep(began + for_s - time.monotonic())
        task.stop()
        task.awake(time.monotonic_ns() + 10**12)
        await asyncio.sleep(2 * EVERY_S)

    asyncio.run(scenario())
    return ran


def test_task_runs_on_its_own_timer_until_stopped() -> None:
    ran = runs((), 2.5 * EVERY_S)
    assert len(ran) == 2
    assert ran[0] >= EVERY_S and ran[1] - ran[0] >= EVERY_S


def test_task_uses_a_wakeup_only_shortly_before_it_is_due() -> None:
    ran = runs((0.5 * EVERY_S, 0.95 * EVERY_S, 0.96 * EVERY_S), 1.5 * EVERY_S)
    assert len(ran) == 1, "the next run is a whole period later"
    assert ran[0] >= 0.9 * EVERY_S
