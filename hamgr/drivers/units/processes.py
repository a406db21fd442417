"""Lists and ends a server's processes through its control group, without systemd (proc(5))."""

import asyncio
import errno
import os
import pwd
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from hamgr.adapters.net.port_owner import tcp_listeners
from hamgr.adapters.process import cgroup
from hamgr.drivers.units.definition import Profile, Unit, UnitError

_POLL_S = 0.01
_EXIT_S = 0.5
"""A killed process that exists for longer is taken to wait for a disk."""
_PF_EXITING = 0x4


def members(directory: str) -> list[int]:
    """Return the processes of a control group, which need not exist. Raises OSError."""
    if not directory:
        return []
    try:
        with open(f"{directory}/cgroup.procs", "rb", buffering=0) as file:
            text = file.read()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENODEV):
            raise
        return []
    # A process of another PID namespace appears as 0, which kill(2) takes for the caller's group.
    return [int(pid) for pid in text.split() if pid != b"0"]


def survivors(directory: str) -> list[int]:
    """Return the `members` that can still run their program. Raises OSError.

    A killed process exists for as long as it waits for a disk, but never returns from the kernel.
    """
    return [pid for pid in members(directory) if not is_dying(pid)]


def is_dying(pid: int) -> bool:
    """Return whether a process is exiting, or will exit when it returns from the kernel."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return False  # It may have forked before it ended, so the caller must look again.
    flags = int(fields[6])
    pending = int(fields[28])
    return bool(flags & _PF_EXITING or pending & 1 << signal.SIGKILL - 1)


def main_process(directory: str) -> int:
    """Return the first process of a control group whose parent is outside it, or 0."""
    pids = members(directory)
    if len(pids) == 1:
        return pids[0]
    return next((pid for pid in pids if _status(pid, "PPid") not in pids), 0)


def find_member(directory: str, own_pid: int) -> int:
    """Return the process of a control group that wrote `own_pid` into its PID file, or 0.

    The two IDs differ if systemd runs in a container and the agent outside it, as in the lab.
    """
    return next((pid for pid in members(directory) if _status(pid, "NSpid") == own_pid), 0)


def children(pid: int) -> list[int]:
    """Return the children of a process's main thread."""
    with suppress(OSError):
        return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
    return []


def send_signal(pids: Iterable[int], number: int) -> None:
    """Signal processes. Those that have ended or that the caller may not signal are skipped."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


async def force_stop(unit: Unit, grace_s: float, *, awaits_exit: bool = True) -> None:
    """End a server as root, and return when no process is left. It is killed after `grace_s`.

    Without `awaits_exit`, killed processes that wait for a disk may remain.

    Raises UnitError if the server runs outside hamgr's control groups, and OSError.
    """
    await _end_all(unit.cgroup, unit.profile.abort_signal, grace_s, awaits_exit)
    if members(unit.cgroup) or not await asyncio.to_thread(_is_listening, unit.profile):
        return
    raise UnitError(
        f"a server that hamgr did not start listens on port {unit.profile.port}; stop it by hand"
    )


async def _end_all(directory: str, number: int, grace_s: float, awaits_exit: bool) -> None:
    deadline = time.monotonic() + grace_s
    send_signal(members(directory), number)
    while pids := members(directory):
        if not awaits_exit and time.monotonic() >= deadline + _EXIT_S and not survivors(directory):
            return
        if time.monotonic() >= deadline:
            try:
                cgroup.kill(Path(directory))
            except OSError:
                send_signal(pids, signal.SIGKILL)
        await asyncio.sleep(_POLL_S)


def _is_listening(profile: Profile) -> bool:
    """Return whether the server's user listens on its port. Other users cannot fail a stop."""
    with suppress(KeyError):
        own = ip_address(profile.address)
        found = tcp_listeners(profile.port, pwd.getpwnam(profile.user).pw_uid)
        return any(own.is_unspecified or each.is_unspecified or each == own for each in found)
    return False


def _status(pid: int, field: str) -> int | None:
    """Return the last number of a field in a process's status, or None if the process has ended."""
    with suppress(OSError, IndexError):
        text = Path(f"/proc/{pid}/status").read_text(errors="replace")
        return int(text.partition(f"\n{field}:")[2].partition("\n")[0].split()[-1])
    return None
