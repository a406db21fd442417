"""Event loop timers for VIPs: rate limiting and the announcement schedule."""

import asyncio
from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

from hamgr.model.types import GroupName

Key = TypeVar("Key", bound=Hashable)

INITIAL_INTERVALS_S = (0.2, 0.8, 4.0)
"""Intervals between the first announcements. A switch may drop frames after a topology change."""
PERIODIC_INTERVAL_S = 60.0
"""Interval between later announcements, which correct any neighbor cache that is still wrong."""


class RateLimiter(Generic[Key]):
    """Runs an action at most once per interval for each key.

    The first call runs immediately. Further calls within the interval are combined into one that
    runs at its end, so the most recent call is delayed but never dropped.
    """

    def __init__(self, action: Callable[[Key], None], interval_s: float) -> None:
        self._action = action
        self._interval_s = interval_s
        self._timers: dict[Key, asyncio.TimerHandle] = {}
        self._deferred: set[Key] = set()

    def __call__(self, key: Key) -> None:
        """Run the action for `key` now, or at the end of the current interval."""
        if key in self._timers:
            self._deferred.add(key)
            return
        self._timers[key] = asyncio.get_running_loop().call_later(
            self._interval_s, self._interval_ended, key
        )
        self._action(key)

    def close(self) -> None:
        """Cancel all deferred calls."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._deferred.clear()

    def _interval_ended(self, key: Key) -> None:
        del self._timers[key]
        if key in self._deferred:
            self._deferred.discard(key)
            self(key)


class Announcer:
    """Schedules a group's announcements: immediately, after 0.2, 1 and 5 s, then every minute.

    `announce` receives the group name and whether this is the first announcement of the schedule.
    """

    def __init__(self, announce: Callable[[GroupName, bool], None]) -> None:
        self._announce = announce
        self._timers: dict[GroupName, asyncio.TimerHandle] = {}

    def start(self, group: GroupName) -> None:
        """Announce now and start the schedule from the beginning."""
        self._step(group, 0)

    def stop(self, group: GroupName) -> None:
        """Cancel the group's remaining announcements."""
        timer = self._timers.pop(group, None)
        if timer is not None:
            timer.cancel()

    def _step(self, group: GroupName, step: int) -> None:
        self.stop(group)
        initial = step < len(INITIAL_INTERVALS_S)
        delay_s = INITIAL_INTERVALS_S[step] if initial else PERIODIC_INTERVAL_S
        self._timers[group] = asyncio.get_running_loop().call_later(
            delay_s, self._step, group, step + 1
        )
        self._announce(group, step == 0)
