"""Marks by which hamgr finds the processes that logind has moved to a session (rule 14.8).

su(1) opens a session if its environment lacks `cgroup.NO_SESSION`, as after sudo. The timer slack
survives both programs, fork(2) and execve(2) (prctl(2)), so each control group has a value of its
own. Resource limits would not do, because pam_limits resets them.

The values are numbered instead of being hashed from the name, because a collision would kill
another service. Only the holder of the agent's lock assigns them. Like the processes, they last
until the next boot. `deadman.signal_marked` searches for them.
"""

import asyncio
import logging
import os
import signal
import time
from collections.abc import Sequence
from pathlib import Path

from hamgr.adapters.process import capabilities
from hamgr.deadman import MARKS, signal_marked

FIRST = 50_001
"""In nanoseconds. The kernel's default is 50000, so a mark delays no timer noticeably."""
EXIT_S = 1.0
"""The longest wait for killed processes. Any user can mark new ones, and must not block a stop."""
_POLL_S = 0.01

log = logging.getLogger(__name__)


def assign(name: str, directory: str = MARKS) -> int:
    """Return the mark of the control group with this last component, or 0 if it can have none."""
    link = Path(directory, name)
    try:
        if not link.is_symlink():
            # The status does not report a marked process, so this agent must be able to find it.
            if capabilities.missing([capabilities.Capability.CAP_SYS_NICE]):
                return 0
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(str(FIRST + len(os.listdir(directory))))
        return int(os.readlink(link))
    except OSError as error:
        log.warning("cannot mark %s, so a daemon of `sudo su` would survive it: %s", name, error)
        return 0


async def find(paths: Sequence[str], directory: str = MARKS, number: int = 0) -> list[int]:
    """Return the processes that have left these control groups, and send them a signal, if any."""
    found = []
    for pid in signal_marked(paths, number, directory):
        if pid:
            found.append(pid)
        await asyncio.sleep(0)  # The users' processes must not delay the heartbeats.
    return found


async def kill(paths: Sequence[str], directory: str = MARKS) -> None:
    """Kill the processes that have left these control groups, and wait for their exit."""
    if found := await find(paths, directory, signal.SIGKILL):
        name = Path(paths[0]).name
        log.warning("killed %d processes that %s has left in login sessions", len(found), name)
        give_up_at = time.monotonic() + EXIT_S
        while await find(paths, directory, signal.SIGKILL) and time.monotonic() < give_up_at:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
