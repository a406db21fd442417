"""Real-time priority, memory locking and manual garbage collection for the agent.

If a privilege is missing, the agent reports that and continues. Safety does not depend on these
settings. They only make it less likely that a delay expires the lease.

Child processes inherit neither the priority (SCHED_RESET_ON_FORK, sched(7)) nor the memory locks
(mlock(2)).

Threads lose the priority in the same way. An ordinary thread that is preempted while it holds the
GIL stops the event loop for as long as the machine is busy, so each thread takes THREAD_PRIORITY.
A process that such a thread starts inherits that priority, and must give it up.
"""

import contextlib
import ctypes
import gc
import os
import resource
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec import Struct

from hamgr.model.types import Duration, Instant

PRIORITY = 40
"""The SCHED_RR priority: below the deadman (41) and above all ordinary processes."""
THREAD_PRIORITY = PRIORITY - 1
"""The priority of the agent's other threads."""
OOM_SCORE = -900
"""The oom_score_adj of the agent. The OOM killer chooses it late, but before the deadman."""
THREAD_STACK = 512 * 1024
"""Thread stack size in bytes. Locking would keep the whole default of 8 MiB in memory.

Only the main thread may decode untrusted data: with Python 3.13, deeply nested JSON needs more than
2 MiB of stack before the decoder raises RecursionError.
"""

_MCL_CURRENT = 1
_MCL_FUTURE = 2
_M_ARENA_MAX = -8
_CAP_IPC_LOCK = 14


class RealTime(Struct, frozen=True, kw_only=True):
    """The settings that the process obtained, as shown by `hamgr status`."""

    scheduling: str
    """Either "SCHED_RR 40" or "ordinary (REASON)"."""
    is_realtime: bool
    memory: str
    """Either "locked" or "not locked (REASON)"."""
    memory_locked: bool
    oom: str


def become_realtime() -> RealTime:
    """Request real-time priority, lock all memory and lower the OOM score.

    Call this before starting any thread, because it sets the stack size and heap of threads.
    """
    _use_one_arena()
    scheduling = _schedule()
    if os.sched_getparam(0).sched_priority:
        threading.setprofile(_raise_thread_priority)
    refused = _lock_memory()
    return RealTime(
        scheduling=scheduling,
        is_realtime=bool(os.sched_getparam(0).sched_priority),
        oom=_protect_from_oom(),
        memory_locked=not refused,
        memory=f"not locked ({refused})" if refused else "locked",
    )


def _schedule() -> str:
    """Request SCHED_RR, and return a description of the resulting scheduling policy.

    RLIMIT_RTTIME is lifted first, because it would let the kernel kill a healthy agent on a busy
    machine (getrlimit(2)). If it cannot be lifted, the priority is not requested.
    """
    unlimited = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
    try:
        resource.setrlimit(resource.RLIMIT_RTTIME, unlimited)
    except (OSError, ValueError) as error:
        return f"ordinary (RLIMIT_RTTIME cannot be lifted: {error})"
    try:
        os.sched_setscheduler(0, os.SCHED_RR | os.SCHED_RESET_ON_FORK, os.sched_param(PRIORITY))
    except OSError as error:
        return f"ordinary ({error.strerror}: needs CAP_SYS_NICE or RLIMIT_RTPRIO)"
    return f"SCHED_RR {PRIORITY}"


def _raise_thread_priority(*_: object) -> None:
    """Run once as the profile function of each new thread, including those of libraries."""
    sys.setprofile(None)
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(THREAD_PRIORITY))


def _use_one_arena() -> None:
    """Make all threads allocate from one heap (mallopt(3)).

    By default, threads get heaps of their own, and each keeps its largest size in locked memory.
    """
    ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def _lock_memory() -> str:
    """Lock current and future pages (mlockall(2)). Return the reason for a failure, or "".

    With a finite RLIMIT_MEMLOCK and no CAP_IPC_LOCK, nothing is locked, because a later allocation
    could fail.
    """
    limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    if limit != resource.RLIM_INFINITY and not _capable(_CAP_IPC_LOCK):
        return f"RLIMIT_MEMLOCK is {limit // 1024} KiB: needs CAP_IPC_LOCK or no limit"
    threading.stack_size(THREAD_STACK)
    if ctypes.CDLL(None, use_errno=True).mlockall(_MCL_CURRENT | _MCL_FUTURE):
        return os.strerror(ctypes.get_errno())
    return ""


def _capable(capability: int) -> bool:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("CapEff:"):
            return bool(int(line.split()[1], 16) >> capability & 1)
    return False


def _protect_from_oom() -> str:
    """Lower oom_score_adj if CAP_SYS_RESOURCE permits (proc(5)), and return its value."""
    path = Path("/proc/self/oom_score_adj")
    with contextlib.suppress(PermissionError):
        if int(path.read_text()) > OOM_SCORE:
            path.write_text(str(OOM_SCORE))
    return path.read_text().strip()


class ManualCollector:
    """Runs Python's cycle collector only when the event loop asks for it.

    After `settle`, automatic collection is off, so no collection can delay a failover. All
    collections are recorded for status and tests.
    """

    def __init__(self, clock: Callable[[], Instant] = time.monotonic_ns, keep: int = 256) -> None:
        self._clock = clock
        self._began: Instant = 0
        self.collections: deque[tuple[Instant, Instant]] = deque(maxlen=keep)
        """The start and end times of the most recent collections."""

    def settle(self) -> None:
        """Freeze the objects created during startup, and disable automatic collection.

        Later calls only collect. Frozen cycles are never freed, so freezing after each rejoin
        would keep every former engine and ZooKeeper client.
        """
        if self._watch in gc.callbacks:
            self.collect()
            return
        gc.callbacks.append(self._watch)
        self.collect()
        gc.freeze()
        gc.disable()

    def collect(self) -> None:
        """Run a collection. Call this only when no deadline is near."""
        gc.collect()

    @property
    def longest(self) -> Duration:
        """The duration of the longest recorded collection, in nanoseconds."""
        return max((ended - began for began, ended in self.collections), default=0)

    def _watch(self, phase: str, info: dict[str, Any]) -> None:
        if phase == "start":
            self._began = self._clock()
        else:
            self.collections.append((self._began, self._clock()))
