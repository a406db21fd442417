"""A pytest plugin that leaves the time in which a test waits for a CPU out of its timeout.

A test that only computes then passes under any load. One that hangs or loops still fails.
"""

import signal
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

import pytest


def own_time() -> float:
    """Return a clock in seconds that stops while the main thread waits in the run queue."""
    with suppress(FileNotFoundError):  # The kernel lacks CONFIG_SCHED_INFO.
        return time.monotonic() - int(Path("/proc/self/schedstat").read_text().split()[1]) / 1e9
    return time.monotonic()


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(settings: Any) -> Generator[None, object, object]:
    """Pass the alarm on to pytest-timeout only when the test has had its time."""
    result = yield
    expire, deadline = signal.getsignal(signal.SIGALRM), own_time() + settings.timeout

    def on_alarm(number: int, frame: FrameType | None) -> None:
        if (remaining_s := deadline - own_time()) > 0:
            signal.setitimer(signal.ITIMER_REAL, max(remaining_s, 0.1))
        elif callable(expire):
            expire(number, frame)

    if signal.getitimer(signal.ITIMER_REAL)[0]:  # Otherwise pytest-timeout uses a thread.
        signal.signal(signal.SIGALRM, on_alarm)
    return result
