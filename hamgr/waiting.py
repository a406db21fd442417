"""Waits for a condition, outside the agent's event loop."""

import time
from collections.abc import Callable, Iterator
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


def wait_while(obstacle: Callable[[], T], within_s: float, interval_s: float = 0.3) -> T:
    """Call `obstacle` until its result is empty or false, or `within_s` seconds have passed.

    Returns the last result, which after a timeout says what is still missing. There is at least one
    call. An error of `obstacle` ends the wait.
    """
    for _ in attempts(within_s, interval_s):
        if not (remaining := obstacle()):
            break
    return remaining


def wait_until(result: Callable[[], T], within_s: float, interval_s: float = 0.3) -> T:
    """Like `wait_while`, but wait for a true result. After a timeout, the result is false."""
    for _ in attempts(within_s, interval_s):
        if found := result():
            break
    return found
