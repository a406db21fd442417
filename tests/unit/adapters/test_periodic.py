"""A periodic task uses other wake-ups when it can, and its own timer otherwise."""

import asyncio

import pytest

from hamgr.adapters.runtime.periodic import PeriodicTask
from hamgr.model.types import SECOND
from tests.support.virtual_time import VirtualTimeLoop

pytestmark = pytest.mark.quick


EVERY_S = 100


def runs(wakeups_s: tuple[float, ...], for_s: float) -> list[float]:
    """Return the times at which the task ran, given wake-ups at `wakeups_s` seconds."""
    ran: list[float] = []

    async def scenario() -> None:
        now = asyncio.get_running_loop().time
        task = PeriodicTask(EVERY_S, lambda: ran.append(now()))
        task.start()
        for at in wakeups_s:
            await asyncio.sleep(at - now())
            task.awake(int(now() * SECOND))
        await asyncio.sleep(for_s - now())
        task.stop()
        await asyncio.sleep(2 * EVERY_S)
        task.awake(int(now() * SECOND))

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(scenario())
    return ran


def test_task_runs_on_its_own_timer_until_stopped() -> None:
    assert runs((), 2.5 * EVERY_S) == pytest.approx([EVERY_S, 2 * EVERY_S])


def test_task_uses_a_wakeup_only_shortly_before_it_is_due() -> None:
    ran = runs((0.5 * EVERY_S, 0.95 * EVERY_S, 0.96 * EVERY_S), 1.5 * EVERY_S)
    assert ran == pytest.approx([0.95 * EVERY_S]), "the next run is a whole period later"
