"""The base class of a self-electing database's server: its process and its data directory."""

import asyncio
import fcntl
import os
import shutil
import signal
import struct
import time
from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import ClassVar

from hamgr.adapters.process.progress import ProgressMeter
from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.bootstrap.data_record import Comparison, DataRecord
from hamgr.databases.bootstrap.membership import (
    Action,
    BootstrapObservation,
    BootstrapReport,
    BootstrapStep,
)
from hamgr.databases.runtime.inspection import Inspection
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError
from hamgr.databases.runtime.unit_client import UnitClient, log_command
from hamgr.databases.self_electing.settings import KEPT_PREFIX, ServerSettings
from hamgr.drivers.units.processes import main_process, members, send_signal
from hamgr.files import sync_directory, write_file
from hamgr.model.types import NodeName

STOP_S = 20.0
"""The time without progress after which a server that is shutting down is killed (rule M26)."""
START_S = 60.0
"""The same for a server that is starting. Both follow the timing."""
QUERY_S = 5.0
"""The timeout of a query that needs no other member."""
SWITCHOVER_S = 15.0
"""The time that the primary gets to finish its transactions and hand over."""
_ADOPTED = ".hamgr-adopted"
_CAUSE_MAX = 400
_CAUSE_BEFORE_S = 2.0
"""How long a server may still answer after it has logged a fatal error."""
_FLOCK = struct.Struct("hhqqi4x")
"""struct flock of Linux on 64-bit machines (fcntl(2))."""


class SelfElectingServer(ABC):
    """A database server.

    Methods that are not coroutines may block, and run in threads. `observe` overlaps with the
    others. All raise ServerError or OSError.
    """

    settings: ServerSettings
    lock_file: ClassVar[str]
    """A file in the data directory that always exists, and that a running server locks."""
    pauses_for_schema_changes: ClassVar[bool] = False
    """All commits wait for a schema change, so a test commit that waits is no reason to kill."""
    has_change_test: ClassVar[bool] = False
    """The class implements `is_unchanged`."""

    def __init__(self, configure: Configure, unit: UnitClient) -> None:
        self._unit = unit
        self.worked_at = 0.0
        """The Unix time at which the server was last seen working."""
        self._outside_pid = 0
        self._exit_error: str | None = ""
        """The result of `exit_error`, or None while the server is expected to run."""
        self.is_starting = configure.is_starting
        """The server has been started, and has not answered yet."""
        self.start_progress = ProgressMeter(lambda: members(self.config.cgroup))
        self.stop_progress = 0
        """See `Status.stop_progress`."""
        self.configure(configure)

    def configure(self, configure: Configure) -> None:
        """Use a new configuration. Subclasses set `settings`."""
        self.config = configure

    @abstractmethod
    def observe(self) -> BootstrapObservation:
        """Return the state of the running server within a few seconds, even if it hangs."""

    def is_unchanged(self) -> bool:
        """Return True if a cheap test shows that `observe` would only find more transactions.

        It never overlaps with `observe`, and an error counts as one of `observe`.
        """
        return False

    @abstractmethod
    def compare(self, seen: BootstrapObservation, record: DataRecord) -> Comparison | None:
        """Compare the data that `observe` has just seen with `record`; None if it is unknown."""

    async def abstain(self, must_abstain: bool) -> None:  # noqa: B027 - optional
        """Keep the member from being the primary, or end that. Called after each observation.

        A database needs this if it can elect a primary without a bootstrap (rule M11). The effect
        must last until it is ended or the server exits, because the worker can fail.
        """

    async def unblock_peers(self) -> None:  # noqa: B027 - optional
        """End the block by which `start` prevents an election until the first `abstain`."""

    @abstractmethod
    async def start(self) -> None:
        """Create the data directory if it is empty, and start the server outside its group."""

    async def start_isolated(self) -> None:
        """Like `start`. A server that could then be elected must enter Phase.ISOLATED (M15)."""
        await self.start()

    @abstractmethod
    async def inspect(self) -> Inspection:
        """Describe a server that hamgr did not start. This changes nothing, and may block."""

    @abstractmethod
    def prove_commit(self) -> None:
        """Commit a replicated write on the primary, as a client would (rule M13).

        Raises CommitBlockedError if the cause is one that a failover would remove (rule M12).
        """

    @abstractmethod
    def log_in(self) -> str:
        """Open a new session, and run a query (rule M14).

        Return why a working server refuses that, such as a limit or a wrong password, or "". Raise
        only if the cause is a fault of the server.
        """

    def volumes(self) -> list[Path]:
        """Return the directories to which a commit writes (rule M12)."""
        return [self.data]

    @abstractmethod
    async def enter(self, step: BootstrapStep) -> None:
        """Perform a BOOTSTRAP, or a COPY or JOIN with its `source`."""

    @abstractmethod
    async def leave(self) -> None:
        """Bring a failed server into a state from which it can join. This may stop it."""

    @abstractmethod
    def switch_over(self) -> None:
        """Make this member the primary. Fails at once if no primary is reachable."""

    @abstractmethod
    def maintain(self) -> None:
        """Keep a working member's settings current. Called each second, except in maintenance."""

    def renew_certificates(self) -> None:  # noqa: B027 - optional
        """Keep an answering server's certificates current. Called each second."""

    @abstractmethod
    def measure(self) -> dict[str, str]:
        """Return further values of a group's member for `hamgr status`. This changes nothing."""

    @property
    def data(self) -> Path:
        """The data directory."""
        return Path(self.settings.data_directory)

    @property
    def password(self) -> str:
        """The password of hamgr's account. Raises ServerError if it has not been read."""
        if not (password := self.config.secrets.get("password")):
            raise ServerError("the secret `password` is empty or cannot be read")
        return password

    def endpoint(self, node: NodeName, port: int) -> str:
        """Return "address:port" with the first address of a node."""
        return self.config.endpoint(node, port)

    def pid(self) -> int:
        """Return the ID of the server's process, even if hamgr did not start it, or 0."""
        if member := main_process(self.config.cgroup):
            return member
        try:
            with open(self.data / self.lock_file, "rb") as file:
                query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
                kind, *_, pid = _FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, query))
        except OSError:
            return 0
        return max(int(pid), 0) if kind != fcntl.F_UNLCK else 0

    def outside_pid(self) -> int:
        """Return `pid` if hamgr did not start the server, or else 0."""
        if members(self.config.cgroup):
            self._outside_pid = 0
            return 0
        pid = self.pid()
        with suppress(OSError):
            # A killed server can hold its lock for a moment after it has left the control group.
            pid = pid if pid and Path(f"/proc/{pid}/cmdline").read_bytes() else 0
        self._outside_pid = 0 if pid in members(self.config.cgroup) else pid
        return self._outside_pid

    def is_adopted(self) -> bool:
        """Return whether the data has worked in a server that hamgr started."""
        return os.path.exists(self.data / _ADOPTED)

    def record_adoption(self) -> None:
        """Note that the running server works, if hamgr has started it."""
        if not (self._outside_pid or self.is_adopted()):
            write_file(self.data / _ADOPTED, b"")

    def kill(self) -> None:
        """Kill the server without waiting, and without any disk access."""
        own = members(self.config.cgroup)
        send_signal(own or filter(None, [self._outside_pid]), signal.SIGKILL)

    def kill_if_start_hangs(self) -> str:
        """Kill a starting server that makes no progress (rule M26). Return the reason, or ""."""
        limit_s = START_S * self.config.timing.slowness
        is_stalled = self.start_progress.stalled_s() > limit_s
        if not (is_stalled and self.is_starting and members(self.config.cgroup)):
            return ""
        self.is_starting = False
        self._exit_error = reason = (
            f"hamgr has killed the server, because its start made no progress for {limit_s:g} s; "
            f"{self.hung_start_remedy()}"
        )
        self.kill()
        return reason

    def hung_start_remedy(self) -> str:
        """Return what an operator should check if the server hangs while it starts."""
        return f"see {log_command(self.config)}"

    def has_argument(self, argument: str) -> bool:
        """Return whether the running server was started with this argument."""
        return argument in self.command_line()

    def command_line(self) -> list[str]:
        """Return the program and the arguments of the running server, or [] if none runs."""
        with suppress(OSError), open(f"/proc/{self.pid()}/cmdline", "rb", buffering=0) as file:
            return os.fsdecode(file.read()).split("\0")
        return []

    async def exit_error(self) -> str:
        """Return why the server that this worker started has exited, or "" if it was meant to."""
        if self._exit_error is None and not await run_blocking(self.pid):
            lines = (await self._unit.journal(self.worked_at - _CAUSE_BEFORE_S)).splitlines()
            # The first errors have the cause. Later ones describe the abort.
            errors = [error for line in lines if (error := self.error_in(line))]
            cause = " / ".join(errors[:3] or lines[-3:])[:_CAUSE_MAX] or "no log is available"
            if self._exit_error is None:  # `stop` may have been called meanwhile.
                see = log_command(self.config)
                self._exit_error = f"the server has exited: {cause} (see {see})"
        return self._exit_error or ""

    @staticmethod
    @abstractmethod
    def error_in(line: str) -> str:
        """Return the error that a line of the log reports, or "". It is only displayed."""

    async def launch(self, arguments: Sequence[str], prefix: Sequence[str] = ()) -> None:
        """Start the server's unit, and return without waiting until the server answers.

        `prefix` is a command that replaces itself with the server's.
        """
        await self._unit.start([*prefix, self.settings.program, *arguments])
        self._exit_error = None
        self.begin_start()

    def begin_start(self) -> None:
        """Have the unit's processes killed if they make no progress before the server answers."""
        self.start_progress.reset()
        self.is_starting = True

    async def stop(self) -> None:
        """Shut the server down, and kill it if that makes no progress (rule M26)."""
        await self._unit.wait_for_start()
        self._exit_error = ""
        self.is_starting = False
        limit_s = STOP_S * self.config.timing.slowness
        number = signal.SIGTERM
        while pid := await run_blocking(self.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, number)
            meter = ProgressMeter(partial(list, [pid]))
            stops = partial(self._is_stopping, pid, meter, limit_s)
            while await run_blocking(stops):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            limit_s = 1.0
            number = signal.SIGKILL

    def _is_stopping(self, pid: int, meter: ProgressMeter, limit_s: float) -> bool:
        steps = meter.steps
        is_stopping = self._runs(pid) and meter.stalled_s() < limit_s
        self.stop_progress += meter.steps - steps
        return is_stopping

    def _runs(self, pid: int) -> bool:
        # A server outside the unit can release its lock before it has closed its other files.
        with suppress(OSError):
            return self.pid() == pid or bool(Path(f"/proc/{pid}/cmdline").read_bytes())
        return False

    def entries(self) -> list[Path]:
        """Return the contents of the data directory, except files that are not the database's."""
        paths = sorted(self.data.iterdir())
        return [path for path in paths if path.name != "lost+found" and path.name[0] != "."]

    def is_initialized(self) -> bool:
        """Return whether the directory has a database. Raises ServerError if it has other files."""
        if (self.data / self.lock_file).exists():
            return True
        if entries := self.entries():
            raise ServerError(
                f"{self.data} contains {entries[0].name}, but no database",
                "correct data_directory, or empty the directory",
            )
        return False

    def check_space_for_copy(self) -> None:
        """Raise ServerError unless the disk has room for a second copy of the data (rule M16)."""
        needed = 0
        for entry in self.entries():
            for path in (entry, *entry.rglob("*")):
                with suppress(FileNotFoundError):
                    needed += path.lstat().st_blocks * 512
        if needed > (free := shutil.disk_usage(self.data).free):
            raise ServerError(
                f"the old data is kept, so a new copy needs about {needed >> 20} MB, but "
                f"{self.data} has {free >> 20} MB free",
                "free some space, or put the node in standby and empty the directory",
            )

    def kept_name(self) -> str:
        """Return the name for a directory with the data that is replaced now."""
        return f"{KEPT_PREFIX}{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"

    def set_aside(self) -> None:
        """Move the stopped server's data into a hidden subdirectory."""
        kept = self.data / self.kept_name()
        kept.mkdir()
        # The lock file goes first, so that the rest is never taken for a database.
        for path in sorted(self.entries(), key=lambda path: path.name != self.lock_file):
            path.rename(kept / path.name)
            if path.name == self.lock_file:
                sync_directory(self.data)
        sync_directory(kept)
        sync_directory(self.data)


class OnlineJoinServer(SelfElectingServer):
    """A server that enters its group through statements, without a restart."""

    async def enter(self, step: BootstrapStep) -> None:
        """Call the method for the step in a thread."""
        if step.source is None:
            await run_blocking(partial(self.bootstrap, step.absent))
        else:
            method = self.copy if step.action is Action.COPY else self.join
            await run_blocking(partial(method, step.source))

    @abstractmethod
    def bootstrap(self, absent: Collection[NodeName]) -> None:
        """Form a group that consists of this member. The `absent` members have not consented."""

    @abstractmethod
    def copy(self, source: BootstrapReport) -> None:
        """Give the empty server a copy of the data of `source`."""

    @abstractmethod
    def join(self, source: BootstrapReport) -> None:
        """Join the group of `source`. The server must refuse if that would discard its data."""
