"""The run directory's lock, which admits one agent and one deadman at a time.

The lock file has POSIX record locks (fcntl(2)): byte 0 for the agent, 1 for the deadman and 2 for
a cleanup. The kernel releases a lock when its process exits and reports its holder (F_GETLK), so
there is no PID file that could go stale. Closing any descriptor of the file releases the process's
locks, so this module opens it only once.
"""

import contextlib
import fcntl
import os
import select
import signal
import struct
import time
from pathlib import Path

from hamgr.adapters.process import syscalls
from hamgr.deadman import DEADMAN_BYTE
from hamgr.model.errors import HamgrError

AGENT_BYTE = 0
CLEANUP_BYTE = 2
_FLOCK = struct.Struct("@hhqqi4x")
"""struct flock on 64-bit Linux: type, whence, start, length, process."""


class AgentAlreadyRunningError(HamgrError):
    """Another agent is using this run directory."""


class RunLock:
    """The lock that an agent or a cleanup holds for the lifetime of its process."""

    def __init__(self, run_dir: Path) -> None:
        """Open the lock file, creating the run directory (mode 0711) if needed. Raises OSError."""
        run_dir.mkdir(mode=0o711, parents=True, exist_ok=True)
        self.path = run_dir / "lock"
        self._fd = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def fileno(self) -> int:
        """Return the file descriptor, which the deadman uses to take its own lock."""
        return self._fd

    def take(self) -> None:
        """Take the agent's lock. Raises AgentAlreadyRunningError if an agent or a cleanup runs."""
        if not self._try_lock(AGENT_BYTE):
            raise self._in_use(AGENT_BYTE)
        if self._holder(CLEANUP_BYTE) is not None:
            raise self._in_use(CLEANUP_BYTE)

    def take_for_cleanup(self) -> None:
        """Like `take`, but accept an agent that was killed and cannot exit.

        A thread that waits for a hanging disk keeps its process, and the locks, in existence.
        """
        if not self._try_lock(CLEANUP_BYTE):
            raise self._in_use(CLEANUP_BYTE)
        if not self._try_lock(AGENT_BYTE) and not _has_ended(self._holder(AGENT_BYTE)):
            raise self._in_use(AGENT_BYTE)

    def _try_lock(self, byte: int) -> bool:
        try:
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
        except (BlockingIOError, PermissionError):
            return False
        return True

    def _in_use(self, byte: int) -> AgentAlreadyRunningError:
        return AgentAlreadyRunningError(
            f"another agent (process {self._holder(byte)}) is using {self.path.parent}",
            "stop it, or give this agent its own --run-dir",
        )

    def stop_previous_deadman(self, within_s: float = 5.0, *, is_clean: bool = False) -> int:
        """Stop the deadman of a previous agent. Return its process id, or 0 if there is none.

        On SIGTERM, the deadman removes its armed VIPs, kills their services and exits. If
        `is_clean`, the services have already stopped and it kills nothing. A deadman that does not
        exit in half of `within_s` is killed, and the caller's cleanup must then do its work.

        Call this only after `take`, so that no running agent depends on that deadman. Raises
        OSError if it does not exit.
        """
        old = self._holder(DEADMAN_BYTE)
        if old is None:
            return 0
        with contextlib.suppress(ProcessLookupError):
            pidfd = syscalls.pidfd_open(old)
            try:
                self._end(old, pidfd, within_s, signal.SIGUSR1 if is_clean else signal.SIGTERM)
            finally:
                os.close(pidfd)
        if self._holder(DEADMAN_BYTE) is not None:
            raise OSError(f"the deadman of a previous agent (process {old}) does not exit")
        return old

    def close(self) -> None:
        """Release the lock."""
        os.close(self._fd)

    def _end(self, old: int, pidfd: int, within_s: float, first: signal.Signals) -> None:
        for order in (first, signal.SIGKILL):
            if self._holder(DEADMAN_BYTE) != old:
                return
            syscalls.pidfd_send_signal(pidfd, order)
            deadline = time.monotonic() + within_s / 2
            if select.select([pidfd], [], [], deadline - time.monotonic())[0]:
                return

    def _holder(self, byte: int) -> int | None:
        """Return the id of the other process that has locked this byte, or None."""
        asked = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, byte, 1, 0)
        kind, _, _, _, process = _FLOCK.unpack(fcntl.fcntl(self._fd, fcntl.F_GETLK, asked))
        return None if kind == fcntl.F_UNLCK else int(process)


def _has_ended(process: int | None) -> bool:
    """Return whether the main thread of a process is a zombie (proc(5)), or there is no process."""
    if process is None:
        return True
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(") ")[2][0] == "Z"
    except OSError:  # The process may be in another PID namespace.
        return False
