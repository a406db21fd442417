"""Virtual time: a global scheduler, and per-host clocks that can drift and stop.

"World time" is the scheduler's time. All times are in nanoseconds.
"""

import heapq
from collections.abc import Callable
from typing import Any

from hamgr.model.types import NEVER, SECOND, Duration, Instant

Action = Callable[..., None]
PPM = 1_000_000

STEPS_IN_ONE_INSTANT = 20_000
"""More actions than this at one instant are treated as a livelock."""


class Livelock(Exception):
    """Actions keep scheduling each other without time advancing."""


class Scheduler:
    """Runs actions in order of world time (the simulation's global clock, from 0), then of
    insertion.
    """

    def __init__(self) -> None:
        self.now: Instant = 0
        self.steps = 0
        self._heap: list[tuple[Instant, int, Action, tuple[Any, ...]]] = []
        self._counter = 0

    def at(self, instant: Instant, action: Action, *args: Any) -> None:
        """Schedule an action for a simulated time, which must not have passed."""
        assert instant >= self.now, "cannot schedule an action in the past"
        self._counter += 1
        heapq.heappush(self._heap, (instant, self._counter, action, args))

    def after(self, delay: Duration, action: Action, *args: Any) -> None:
        """Schedule an action to run after a delay in simulated time."""
        self._counter += 1
        heapq.heappush(self._heap, (self.now + delay, self._counter, action, args))

    def run_until(self, end: Instant) -> None:
        """Run all actions that are due up to world time `end`. Raises `Livelock`."""
        heap, pop = self._heap, heapq.heappop
        here, repeated = self.now, 0
        while heap and heap[0][0] <= end:
            at, _, action, args = pop(heap)
            if at != here:
                here, repeated = at, 0
            repeated += 1
            if repeated > STEPS_IN_ONE_INSTANT:
                raise Livelock(f"{repeated} steps at {at / SECOND:.6f} s")
            self.now = at
            self.steps += 1
            action(*args)
        self.now = max(self.now, end)


class Clock:
    """A host's CLOCK_MONOTONIC, with its own origin and rate. It stops while the host is paused."""

    def __init__(self, scheduler: Scheduler, start: Instant, ppm: int = 0) -> None:
        self._scheduler = scheduler
        self._shown = start
        self._since = scheduler.now
        self._rate = PPM + ppm
        self._stopped = False
        self._timers: list[Timer] = []

    def now(self) -> Instant:
        """Return the current reading of this clock."""
        if self._stopped:
            return self._shown
        return self._shown + (self._scheduler.now - self._since) * self._rate // PPM

    def world(self, instant: Instant) -> Instant:
        """Return the global simulation time at which this host clock reads `instant`; NEVER if
        stopped.
        """
        if self._stopped or instant >= NEVER:
            return NEVER
        ahead = instant - self._shown
        return max(self._scheduler.now, self._since - (-ahead * PPM // self._rate))

    def slew(self, ppm: int) -> None:
        """Make the clock run `ppm` parts per million faster than the simulation's global time."""
        self._shown, self._since = self.now(), self._scheduler.now
        self._rate = PPM + ppm
        self._wake_timers()

    def stop(self) -> None:
        """Stop the clock, as when a virtual machine is paused."""
        if not self._stopped:
            self._shown, self._since, self._stopped = self.now(), self._scheduler.now, True

    def go(self, jump: bool = False) -> None:
        """Restart a stopped clock. With `jump`, it skips ahead by the time that it was stopped."""
        self._stopped = False
        if not jump:
            self._since = self._scheduler.now
        self._wake_timers()

    def restart(self, start: Instant) -> None:
        """Reset the clock to `start` and cancel all timers, as a reboot does."""
        for timer in self._timers:
            timer.cancel()
        self._shown, self._since, self._stopped = start, self._scheduler.now, False

    def timer(self, action: Action) -> "Timer":
        """Return a new timer that runs `action` according to this clock."""
        timer = Timer(self._scheduler, self, action)
        self._timers.append(timer)
        return timer

    def _wake_timers(self) -> None:
        for timer in self._timers:
            timer.rearm()


class Timer:
    """A one-shot timer on a host's clock. Setting it again replaces the previous time."""

    def __init__(self, scheduler: Scheduler, clock: Clock, action: Action) -> None:
        self.instant: Instant = NEVER
        self._scheduler = scheduler
        self._clock = clock
        self._action = action
        self._lateness: Duration = 0
        self._wakeup: Instant = NEVER

    def set(self, instant: Instant, lateness: Duration = 0) -> None:
        """Fire the timer when the host's clock reaches `instant`, plus a delay of `lateness`."""
        self.instant, self._lateness = instant, lateness
        self.rearm()

    def cancel(self) -> None:
        """Cancel the timer."""
        self.instant = NEVER

    def rearm(self) -> None:
        """Schedule a wake-up for the time at which the clock will reach the timer's instant.

        An earlier wake-up stays in the heap and reschedules itself when it fires. This makes it
        cheap to postpone a deadline with every heartbeat.
        """
        due = self._clock.world(self.instant)
        if due >= NEVER or due + self._lateness >= self._wakeup:
            return
        self._wakeup = due + self._lateness
        self._scheduler.at(self._wakeup, self._wake, self._wakeup)

    def _wake(self, wakeup: Instant) -> None:
        if wakeup != self._wakeup:
            return
        self._wakeup = NEVER
        due = self._clock.world(self.instant)
        if due >= NEVER:
            return
        if due + self._lateness > self._scheduler.now and self._clock.now() < self.instant:
            self.rearm()
            return
        self.instant = NEVER
        self._action()
