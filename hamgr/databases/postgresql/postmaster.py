"""Starts the server as its unit, and signals its processes."""

import asyncio
import os
import re
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamgr.adapters.process.progress import ProgressMeter
from hamgr.databases.postgresql.configuration import REPLICATION_USER, ServerFiles
from hamgr.databases.postgresql.programs import WAL_FILE
from hamgr.databases.runtime.system import ServerError, last_lines
from hamgr.databases.runtime.unit_client import UnitClient
from hamgr.drivers.units.processes import (
    children,
    find_member,
    is_dying,
    members,
    send_signal,
    survivors,
)

CLEAN_STOP_S = 20.0
"""The time after which a fast shutdown becomes an immediate one."""
LINGER_S = 1.0
"""The time that WAL senders and the archiver get after the shutdown checkpoint."""
IMMEDIATE_STOP_S = 2.0
"""The time after which the processes that survive an immediate shutdown are killed."""
START_S = 25.0
_POLL_S = 0.003
_CLIENT_TITLE = re.compile(r"postgres: (?!(\S+: )?walsender ).* (\[local\]|\S+\(\d+\))( |$)")
_FOREIGN_SENDER_TITLE = re.compile(rf"postgres: (\S+: )?walsender (?!{REPLICATION_USER} )")
_STARTUP_TITLE = re.compile(r"postgres: (\S+: )?startup( |$)")
_APPEND_OUTPUT = 'exec "$@" >>"$0" 2>&1'
"""systemd would open the log as root, and follow a link that the database's user has made."""


class PostmasterProcess(NamedTuple):
    """A running postmaster."""

    pid: int
    status: str
    """The last line of postmaster.pid, such as "starting" or "ready"; "" just after the start."""
    is_managed: bool
    """It was started with hamgr's configuration file."""


class Postmaster:
    """The processes of one data directory."""

    def __init__(self, files: ServerFiles, unit: UnitClient) -> None:
        self._layout = files.layout
        self._log = files.log
        self._unit = unit
        self._cgroup = files.service.cgroup
        self._socket = files.layout.sockets / f".s.PGSQL.{files.settings.port}"
        self._option = f"--config-file={files.file}"
        self._is_in_unit = False
        """Whether the last postmaster that was found belonged to the unit."""

    def find(self) -> PostmasterProcess | None:
        """Return the postmaster that postmaster.pid names, even if it runs outside the unit."""
        with suppress(OSError, ValueError, IndexError):
            lines = (self._layout.data / "postmaster.pid").read_text().split("\n")
            member = find_member(self._cgroup, int(lines[0]))
            pid = member or int(lines[0])
            if member or _is_server(pid, self._layout.data):
                self._is_in_unit = bool(member)
                status = lines[7].strip() if len(lines) > 7 else ""
                return PostmasterProcess(
                    pid, status, bool(member) or self._option in _arguments(pid)
                )
        return None

    def processes(self) -> list[int]:
        """Return the processes of the unit.

        A killed `archive_command` is omitted, because it exists for as long as its mount hangs.
        """
        return [pid for pid in members(self._cgroup) if not _is_killed_command(pid)]

    def recovering_file(self, postmaster: int) -> str:
        """Return the WAL file that the startup process shows in its title, or ""."""
        with suppress(OSError):
            for pid in children(postmaster):
                if match := WAL_FILE.search(" ".join(_arguments(pid))):
                    return match[0]
        return ""

    def clients(self) -> list[int]:
        """Return the backends of clients: first the idle ones, and among those the newest."""
        process = self.find()
        titles = {pid: _title(pid) for pid in reversed(children(process.pid))} if process else {}
        clients = [pid for pid, title in titles.items() if _CLIENT_TITLE.match(title)]
        return sorted(clients, key=lambda pid: not titles[pid].endswith(" idle"))

    def recovery_activity(self, postmaster: int) -> int:
        """Return a hash of the data files that the startup process has open, or 0.

        It changes while the process syncs the data directory or copies a database.
        """
        for pid in children(postmaster):
            if _STARTUP_TITLE.match(_title(pid)):
                with suppress(OSError):
                    files = map(os.readlink, Path(f"/proc/{pid}/fd").iterdir())
                    return hash(
                        frozenset(file for file in files if Path(file).parent.name.isdigit())
                    )
        return 0

    def terminate(self, own_pid: int, *, resume: bool = False) -> None:
        """End a child of the postmaster, given the process ID that the server shows for it."""
        pid = find_member(self._cgroup, own_pid) or own_pid
        if (process := self.find()) and pid in children(process.pid):
            send_signal([pid], signal.SIGTERM)
            if resume:  # A stopped process handles no signal.
                send_signal([pid], signal.SIGCONT)

    async def wait_for_reload(self, within_s: float) -> None:
        """Wait until the postmaster has passed on an earlier `reload`. Raises ServerError, OSError.

        It signals its children before it accepts another connection. A connection that sends
        nothing needs no slot and no lock, and is closed without a log message.
        """
        reader, writer = await asyncio.open_unix_connection(self._socket)
        try:
            writer.write_eof()
            async with asyncio.timeout(within_s):
                await reader.read()
        except TimeoutError:
            raise ServerError(f"the postmaster did not answer in {within_s:g} s") from None
        finally:
            writer.close()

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
        argv = [str(layout.bin / "postgres"), "-D", str(layout.data), self._option, *options]
        if layout.log is not None:
            argv = ["/bin/sh", "-c", _APPEND_OUTPUT, str(layout.log), *argv]
        await self._unit.start(argv)
        meter = ProgressMeter(self.processes)
        while not ((process := self.find()) and process.status):
            if not self.processes():
                raise ServerError(f"the server did not start: {await self.last_error()}")
            if meter.stalled_s() > START_S:
                await self._kill_all()
            await asyncio.sleep(_POLL_S)

    async def last_error(self) -> str:
        """Return the last fatal message in the server's log, and where to find the rest."""
        text = _tail(self._layout.log) or await self._unit.journal()
        # This only selects the text to show.
        fatal = re.findall(r"(?:PANIC|FATAL): +(.*)", text)
        return f"{last_lines(fatal[-1] if fatal else text)} (see {self._log})".strip()

    def reload(self) -> None:
        """Make the server read its configuration files. It does so asynchronously."""
        if (process := self.find()) and process.status:
            send_signal([process.pid], signal.SIGHUP)

    async def promote(self) -> None:
        """Request a promotion as pg_ctl does, and wait until the server opens. Raises OSError."""
        if process := self.find():
            (self._layout.data / "promote").touch()
            send_signal([process.pid], signal.SIGUSR1)
        while process := self.find():
            if process.status == "ready":
                return
            await asyncio.sleep(_POLL_S)

    async def stop_cleanly(self, is_shut_down: Callable[[], Awaitable[bool]]) -> None:
        """Perform a fast shutdown, and escalate it if it hangs."""
        if process := self.find():
            send_signal([process.pid], signal.SIGINT)
            deadline = time.monotonic() + CLEAN_STOP_S
            while not await self._has_exited(LINGER_S) and time.monotonic() < deadline:
                if await is_shut_down():
                    await self._has_exited(LINGER_S)
                    break
                _end_foreign_senders(process.pid)
        await self.stop_immediately()

    async def stop_immediately(self) -> None:
        """Stop the server without a checkpoint, and return when no process is left."""
        if process := self.find():
            send_signal([process.pid], signal.SIGQUIT)
            await self._has_exited(IMMEDIATE_STOP_S)
        await self._kill_all()

    def kill(self) -> bool:
        """Kill the unit's processes without any disk access. Return whether none can run again."""
        with suppress(OSError):
            if self._is_in_unit:
                send_signal(members(self._cgroup), signal.SIGKILL)
                return not survivors(self._cgroup)
        return False

    async def _has_exited(self, within_s: float) -> bool:
        deadline = time.monotonic() + within_s
        while members(self._cgroup) or self.find() is not None:
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    async def _kill_all(self) -> None:
        process = self.find()  # It may run outside the unit.
        known = [process.pid, *children(process.pid)] if process else []
        while remaining := self.processes() + [
            pid for pid in known if _is_server(pid, self._layout.data)
        ]:
            send_signal(remaining, signal.SIGKILL)
            await asyncio.sleep(_POLL_S)


def _end_foreign_senders(postmaster: int) -> None:
    """End the WAL senders of other programs, which can keep a shutdown checkpoint from starting.

    A logical sender waits until its client has confirmed everything, and any sender until its
    client reads. A sender whose buffer is full needs a second call.
    """
    senders = [pid for pid in children(postmaster) if _FOREIGN_SENDER_TITLE.match(_title(pid))]
    send_signal(senders, signal.SIGTERM)


def _tail(log: Path | None) -> str:
    if log is not None:
        with suppress(OSError), open(log, "rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 16384))
            return file.read().decode(errors="replace")
    return ""


def _is_server(pid: int, data: Path) -> bool:
    """Return whether a process is a live PostgreSQL process that works in the data directory."""
    try:
        if not data.samefile(f"/proc/{pid}/cwd"):
            return False
        return Path(os.readlink(f"/proc/{pid}/exe")).name.startswith("postgres")
    except OSError:
        return False


def _is_killed_command(pid: int) -> bool:
    """Return whether a process runs another program than the server, and can never continue."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_bytes() != b"postgres\n" and is_dying(pid)
    return False


def _title(pid: int) -> str:
    with suppress(OSError):
        return _arguments(pid)[0].strip()
    return ""


def _arguments(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
