"""Starts, finds and stops the server's processes."""

import asyncio
import os
import re
import signal
import subprocess
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamgr.drivers.postgresql.layout import Layout
from hamgr.drivers.postgresql.programs import WAL_FILE
from hamgr.drivers.replicated.system import ServerError, last_lines, spawn

CLEAN_STOP_S = 20.0
"""The time after which a fast shutdown becomes an immediate one."""
LINGER_S = 1.0
"""The time that WAL senders and the archiver get after the shutdown checkpoint."""
IMMEDIATE_STOP_S = 2.0
"""The time after which the processes that survive an immediate shutdown are killed."""
START_S = 25.0
_POLL_S = 0.003


class Process(NamedTuple):
    """A running postmaster."""

    pid: int
    status: str
    """The last line of postmaster.pid, such as "starting" or "ready"; "" just after the start."""
    is_managed: bool
    """It was started with hamgr's configuration file."""


class Postmaster:
    """The processes of one data directory."""

    def __init__(self, layout: Layout, config_file: Path, cgroup: int | None) -> None:
        """`cgroup` is the open file cgroup.procs of the control group for the server."""
        self._layout, self._cgroup = layout, cgroup
        self._option = f"--config-file={config_file}"
        self._child: subprocess.Popen[bytes] | None = None
        self._log_start = 0

    def find(self) -> Process | None:
        """Return the postmaster. The PID in postmaster.pid may belong to another process."""
        if self._child is not None and self._child.poll() is not None:
            self._child = None
        with suppress(OSError, ValueError, IndexError):
            lines = (self._layout.data / "postmaster.pid").read_text().split("\n")
            pid = int(lines[0])
            if _is_server(pid, self._layout.data.stat()):
                status = lines[7].strip() if len(lines) > 7 else ""
                return Process(pid, status, self._option in _arguments(pid))
        return None

    def processes(self) -> list[int]:
        """Return all server processes. Backends can outlive a postmaster that was killed."""
        try:
            data = self._layout.data.stat()
        except FileNotFoundError:
            return []
        return [int(pid) for pid in os.listdir("/proc") if pid.isdigit() and _is_server(pid, data)]

    def recovering_file(self, postmaster: int) -> str:
        """Return the WAL file that the startup process shows in its title, or ""."""
        with suppress(OSError):
            for pid in Path(f"/proc/{postmaster}/task/{postmaster}/children").read_text().split():
                if match := WAL_FILE.search(" ".join(_arguments(int(pid)))):
                    return match[0]
        return ""

    def is_in_cgroup(self, pid: int, cgroup: str) -> bool:
        """Return whether a process is in the control group with this directory."""
        with suppress(OSError):
            return (
                bool(cgroup)
                and f"/{Path(cgroup).name}\n" in Path(f"/proc/{pid}/cgroup").read_text()
            )
        return False

    async def start(self, options: Sequence[str]) -> None:
        """Start the postmaster, and wait until it handles signals. Raises ServerError, OSError."""
        layout = self._layout
        await self._kill_all()
        # PostgreSQL refuses to start if the PID in an old lock file exists, even as a zombie.
        (layout.data / "postmaster.pid").unlink(missing_ok=True)
        for lock in layout.sockets.glob(".s.PGSQL.*.lock"):
            with suppress(OSError, IndexError):
                if lock.read_text().split("\n")[1] == str(layout.data):
                    lock.unlink()
        self._spawn([str(layout.bin / "postgres"), "-D", str(layout.data), self._option, *options])
        deadline = time.monotonic() + START_S
        while not ((process := self.find()) and process.status):
            if self._child is None:
                raise ServerError(f"the server did not start: {self.last_error()}")
            if time.monotonic() > deadline:
                self._child.kill()
            await asyncio.sleep(_POLL_S)

    def _spawn(self, argv: list[str]) -> None:
        with open(self._layout.log, "ab") as log:
            self._log_start = log.tell()
            self._child = spawn(argv, log, self._cgroup)

    def last_error(self) -> str:
        """Return the last fatal message in the server's log, and where to find the rest."""
        text = ""
        with suppress(OSError), open(self._layout.log, "rb") as log:
            log.seek(max(self._log_start, log.seek(0, os.SEEK_END) - 16384))
            text = log.read().decode(errors="replace")
        # This only selects the text to show.
        fatal = re.findall(r"(?:PANIC|FATAL): +(.*)", text)
        return f"{last_lines(fatal[-1] if fatal else text)} (see {self._layout.log})".strip()

    def reload(self) -> None:
        """Make the server read its configuration files. It does so asynchronously."""
        if (process := self.find()) and process.status:
            _signal(process.pid, signal.SIGHUP)

    async def promote(self) -> None:
        """Request a promotion as pg_ctl does, and wait until the server opens. Raises OSError."""
        if process := self.find():
            (self._layout.data / "promote").touch()
            _signal(process.pid, signal.SIGUSR1)
        while process := self.find():
            if process.status == "ready":
                return
            await asyncio.sleep(_POLL_S)

    async def stop_cleanly(self, is_shut_down: Callable[[], Awaitable[bool]]) -> None:
        """Perform a fast shutdown, and escalate it if it hangs."""
        if process := self.find():
            _signal(process.pid, signal.SIGINT)
            deadline = time.monotonic() + CLEAN_STOP_S
            while not await self._has_exited(LINGER_S) and time.monotonic() < deadline:
                if await is_shut_down():
                    await self._has_exited(LINGER_S)
                    break
        await self.stop_immediately()

    async def stop_immediately(self) -> None:
        """Stop the server without a checkpoint, and return when no process is left."""
        if process := self.find():
            _signal(process.pid, signal.SIGQUIT)
            await self._has_exited(IMMEDIATE_STOP_S)
        await self._kill_all()

    async def _has_exited(self, within_s: float) -> bool:
        deadline = time.monotonic() + within_s
        while self.find() is not None:
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    async def _kill_all(self) -> None:
        while remaining := self.processes():
            for pid in remaining:
                _signal(pid, signal.SIGKILL)
            await asyncio.sleep(_POLL_S)


def _is_server(pid: int | str, data: os.stat_result) -> bool:
    """Return whether a process is a live PostgreSQL process that works in the data directory."""
    try:
        if not os.path.samestat(os.stat(f"/proc/{pid}/cwd"), data):
            return False
        return Path(os.readlink(f"/proc/{pid}/exe")).name.startswith("postgres")
    except OSError:
        return False


def _arguments(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")


def _signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)
