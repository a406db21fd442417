"""A precise one-shot timer on CLOCK_MONOTONIC, using timerfd_create(2).

asyncio's timers rely on epoll_wait(2), which rounds up to whole milliseconds and would delay
failure detection by 0.5 ms on average. A timerfd is accurate to microseconds. It is called through
ctypes because os.timerfd_create needs Python 3.13.
"""

import asyncio
import ctypes
import os
import time
from collections.abc import Callable

from hamgr.model.types import SECOND, Instant

_TFD_NONBLOCK = os.O_NONBLOCK
_TFD_CLOEXEC = os.O_CLOEXEC
_TFD_TIMER_ABSTIME = 1
_libc = ctypes.CDLL(None, use_errno=True)


class PreciseTimer:
    """A one-shot timer that calls back in the event loop."""

    def __init__(self) -> None:
        """Create the timer in the running event loop. Raises OSError."""
        self._descriptor = _libc.timerfd_create(time.CLOCK_MONOTONIC, _TFD_NONBLOCK | _TFD_CLOEXEC)
        if self._descriptor < 0:
            raise _error()
        self._setting = (ctypes.c_long * 4)()
        """A struct itimerspec: the repeat interval, which stays zero, and the expiry time."""
        self._callback: Callable[[], None] | None = None
        asyncio.get_running_loop().add_reader(self._descriptor, self._expired)

    def call_at(self, when: Instant, callback: Callable[[], None]) -> "PreciseTimer":
        """Schedule `callback` at `when` (monotonic nanoseconds), replacing any earlier setting."""
        self._callback = callback
        # 0 would disarm the timer.
        self._setting[2], self._setting[3] = divmod(max(when, 1), SECOND)
        if _libc.timerfd_settime(self._descriptor, _TFD_TIMER_ABSTIME, self._setting, None) < 0:
            raise _error()
        return self

    def cancel(self) -> None:
        """Cancel the callback. The timer may still wake the event loop."""
        self._callback = None

    def close(self) -> None:
        """Cancel the callback and close the timer."""
        self._callback = None
        asyncio.get_running_loop().remove_reader(self._descriptor)
        os.close(self._descriptor)

    def _expired(self) -> None:
        try:
            os.read(self._descriptor, 8)
        except BlockingIOError:
            return  # The timer was set again after it expired.
        callback, self._callback = self._callback, None
        if callback is not None:
            callback()


def _error() -> OSError:
    code = ctypes.get_errno()
    return OSError(code, f"timerfd: {os.strerror(code)}")
