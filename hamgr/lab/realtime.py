"""Real-time priority for measuring processes, so that CPU waits do not appear as outages."""

import gc
import os
from contextlib import suppress

_PRIORITY = 60
"""Higher than the priority of any hamgr process, so that agents cannot delay measurements."""


def enable_realtime() -> None:
    """Disable garbage collection and switch to SCHED_FIFO if permitted."""
    gc.disable()
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(_PRIORITY))
