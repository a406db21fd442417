"""Periodic tasks that share the event loop's existing wake-ups.

A wake-up costs more CPU time than most periodic tasks. The loop already wakes for each heartbeat
and calls `awake`, so a task normally runs then. Its own timer is only a fallback.
"""

import asyncio
import time
from collections.abc import Callable

from hamgr.model.types import NEVER, SECOND, Instant

_ORIGIN = time.monotonic()
"""Differs between processes, so that they do not all need the CPU at the same moment."""


def until_next_period(period_s: float) -> float:
    """Return the seconds until the next multiple of a period, which are at most `period_s`.

    The loops of a process that sleep for this time share their wake-ups.
    """
    return period_s - (time.monotonic() - _ORIGIN) % period_s


class PeriodicTask:
    """An action that is repeated in one event loop."""

    def __init__(self, every_s: float, action: Callable[[], None]) -> None:
        self.every_s = every_s
        """The period in seconds. A change takes effect after the next run."""
        self._action = action
        self._timer: asyncio.TimerHandle | None = None
        self._from: Instant = NEVER
        """The earliest time at which `awake` runs the action."""

    def start(self) -> None:
        """Schedule the first run for one period from now."""
        self.stop()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self.every_s, self._run)
        self._from = int((loop.time() + self.every_s * 0.9) * SECOND)

    def awake(self, now: Instant) -> None:
        """Run the action now if it is due within a tenth of the period."""
        if now >= self._from:
            self._run()

    def stop(self) -> None:
        """Cancel future runs."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._from = NEVER

    def _run(self) -> None:
        self.start()
        self._action()
