"""Prolongs a start for as long as the service's processes make progress (rule 27.1)."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.process.progress import PATIENCE, SAMPLE_S, ProgressMeter
from hamgr.drivers.units.processes import members
from hamgr.model.types import SECOND, Duration


async def prolong(
    limit: Duration, control_groups: Callable[[], Iterable[Path]], report: Callable[[], None]
) -> None:
    """Call `report` after each half of the limit that was mostly progress or a wait for a CPU.

    The caller cancels this when the start has ended.
    """
    directories: list[Path] = []

    def processes() -> list[int]:
        with suppress(OSError):  # A container has control groups below that of its unit.
            files = (file for each in directories for file in each.rglob("cgroup.procs"))
            return [pid for file in files for pid in members(str(file.parent))]
        return []

    meter = ProgressMeter(processes)
    period_s = limit / SECOND / 2
    for _ in range(2 * (PATIENCE - 1)):
        meter.reset()
        end = asyncio.get_running_loop().time() + period_s
        stalled_s = period_s  # A period without a sample proves nothing.
        while (left_s := end - asyncio.get_running_loop().time()) >= SAMPLE_S:
            await asyncio.sleep(min(2 * SAMPLE_S, left_s))
            directories = list(control_groups())
            stalled_s = await asyncio.to_thread(meter.stalled_s)
        if stalled_s >= period_s / 2:
            return
        report()
