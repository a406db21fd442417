"""Waits for a condition, outside the agent's event loop."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_while(obstacle: Callable[[], T], within_s: float, interval_s: float = 0.3) -> T:
    """Call `obstacle` until its result is empty or false, or `within_s` seconds have passed.

    Returns the last result, which after a timeout says what is still missing. There is at least one
    call. An error of `obstacle` ends the wait.
    """
    deadline = time.monotonic() + within_s
    while (remaining := obstacle()) and time.monotonic() < deadline:
        time.sleep(interval_s)
    return remaining
