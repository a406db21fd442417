"""Waits for a condition, outside the agent's event loop."""

import math
import time
from collections.abc import Callable, Hashable, Iterator
from typing import TypeVar

T = TypeVar("T")


def attempts(within_s: float, interval_s: float = 0.3) -> Iterator[None]:
    """Yield at once, and again after each pause, until `within_s` seconds have passed.

    The caller leaves the loop when it has succeeded, so the end of the loop is the timeout.
    `within_s` is `math.inf` for work whose length grows with the data.
    """
    deadline = time.monotonic() + within_s
    yield
    while time.monotonic() < deadline:
        time.sleep(interval_s)
        yield


def poll(
    read: Callable[[], T], is_done: Callable[[T], object], within_s: float, interval_s: float = 0.3
) -> T:
    """Call `read` until `is_done` accepts its result, or `within_s` seconds have passed.

    Returns the last result. There is at least one call. An error of `read` ends the wait.
    """
    deadline = time.monotonic() + within_s
    result = read()
    while not is_done(result) and time.monotonic() < deadline:
        time.sleep(interval_s)
        result = read()
    return result


def wait_while(obstacle: Callable[[], T], within_s: float, interval_s: float = 0.3) -> T:
    """Poll until the result is empty or false. After a timeout, it says what is still missing."""
    return poll(obstacle, lambda remaining: not remaining, within_s, interval_s)


def wait_until(result: Callable[[], T], within_s: float, interval_s: float = 0.3) -> T:
    """Poll until the result is true, and return it. After a timeout, it is false."""
    return poll(result, bool, within_s, interval_s)


class ProgressDeadline:
    """Limits the time without progress, for work that grows with the data. Times are in seconds."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._seen: set[Hashable] = set()
        self._deadline = math.inf
        self._noted_at = 0.0

    def has_passed(self, position: Hashable, now: float, *, is_working: bool = False) -> bool:
        """Note how far the work has come at a monotonic time, and return whether it has stalled.

        With `is_working`, the time since the last call does not count. The count does not begin
        again, because work that keeps failing and being repeated would then never time out.
        """
        # Extend the deadline only for a position that has never been seen. If any change counted, a
        # data transfer that keeps starting over would never time out.
        if position not in self._seen:
            self._seen.add(position)
            self._deadline = now + self._limit_s
        elif is_working:
            self._deadline += now - self._noted_at
        self._noted_at = now
        return now > self._deadline
