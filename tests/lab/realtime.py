"""Real-time priority for measuring processes, so that CPU waits do not appear as outages."""

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_PRIORITY = 60
"""Higher than the priority of any hamgr process, so that agents cannot delay measurements."""


def enable_realtime() -> None:
    """Disable garbage collection and switch to SCHED_FIFO if permitted."""
    gc.disable()
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(_PRIORITY))


@contextmanager
def realtime_section() -> Iterator[None]:
    """Run the enclosed block, and the commands that it starts, under SCHED_FIFO if permitted."""
    policy, parameters = os.sched_getscheduler(0), os.sched_getparam(0)
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(_PRIORITY))
    try:
        yield
    finally:
        os.sched_setscheduler(0, policy, parameters)
