"""The driver's periodic accesses to a copy's disk and to the mount, either of which can hang.

They run in a worker, because starting programs for them would cost far more than the accesses.
"""

import os
import pwd
import re
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from msgspec import Struct, json

from hamgr import files
from hamgr.adapters.process import syscalls
from hamgr.adapters.process.worker_server import Handler, run_blocking
from hamgr.drivers.disk_usage import disk_shortage, lacks_inodes
from hamgr.drivers.replicated_directory import check_state
from hamgr.drivers.replicated_directory.check_state import ComparisonState
from hamgr.drivers.replicated_directory.volume import (
    FILL,
    INCOMING,
    RESERVE_PERCENT,
    ROUNDS,
    SEED,
    client_name,
)
from hamgr.model.errors import Finding
from hamgr.model.types import NodeName

HANDLER = f"{__name__}:DirectoryHandler"
_CONNECTED = re.compile(rb"^connected = (.*)$", re.MULTILINE)
_SECTOR_BYTES = 512


class CheckDisk(Struct, frozen=True, tag=True):
    """Flush a write to a copy's directory, and return a `DiskState`."""

    directory: str
    rounds: dict[str, int] | None = None
    """The rounds to store. Without them, a test file is written."""


class DiskState(Struct, frozen=True, kw_only=True):
    """The result of `CheckDisk`."""

    is_written: bool
    has_backlog: bool
    """The index names a file that another copy lacks."""
    transfers: tuple[int, ...] = ()
    """The change times, in nanoseconds, of the directories that `bulk.serve` has to look at."""
    shortage: Finding | None = None
    """The disk is running out of space or inodes."""
    lacks_inodes: bool = False
    """Only the reserve of inodes is left."""
    comparison: ComparisonState | None = None
    """None if the disk could not be examined."""


class ListConnections(Struct, frozen=True, tag=True):
    """Return those of `hosts` that the mount at `path` knows, and whether it reaches each."""

    path: str
    user: str
    hosts: tuple[NodeName, ...]


class DirectoryHandler(Handler):
    """Serves all replicated directories of a node."""

    request_type = CheckDisk | ListConnections
    _reading: frozenset[str] = frozenset()
    """The mounts that are being read. Threads would otherwise accumulate while one hangs."""

    async def handle(
        self, request: CheckDisk | ListConnections
    ) -> DiskState | dict[NodeName, bool]:
        """Return the result that the request describes."""
        if isinstance(request, CheckDisk):
            return await run_blocking(partial(_check_disk, request))
        if request.path in self._reading:
            return {}
        self._reading |= {request.path}
        try:
            return await run_blocking(partial(_connections, request))
        finally:
            self._reading -= {request.path}


def _check_disk(request: CheckDisk) -> DiskState:
    directory = Path(request.directory)
    is_written = has_backlog = False
    # Ignore errors, because only a hang matters here: the brick itself reports a failed or full
    # disk to the mounts.
    with suppress(OSError):
        if request.rounds is None:
            _flush_sector(directory / "test")
        else:
            files.write_file(directory / ROUNDS, json.encode(request.rounds), 0o644)
        is_written = True
    with suppress(OSError), os.scandir(directory / "indices/xattrop") as index:
        has_backlog = any(not entry.name.startswith((".", "xattrop-")) for entry in index)
    shortage = None
    is_at_reserve = False
    with suppress(OSError):
        usage = os.statvfs(directory)
        is_at_reserve = lacks_inodes(usage, RESERVE_PERCENT)
        if found := disk_shortage(request.directory, usage):
            shortage = Finding(f"{found.cause}, and takes no files below {RESERVE_PERCENT}%")
    return DiskState(
        is_written=is_written,
        has_backlog=has_backlog,
        transfers=_transfers(directory),
        shortage=shortage,
        lacks_inodes=is_at_reserve,
        comparison=check_state.load(directory),
    )


def _transfers(directory: Path) -> tuple[int, ...]:
    times = []
    with suppress(OSError):
        times.append((directory / INCOMING).lstat().st_ctime_ns)
    with suppress(OSError), ExitStack() as stack:
        brick = os.open(directory / "brick", os.O_PATH)
        stack.callback(os.close, brick)
        # Look as the brick's owner, because the agent's root cannot override permissions.
        former = syscalls.set_file_system_user(os.fstat(brick).st_uid)
        stack.callback(syscalls.set_file_system_user, former)
        for name in (FILL, SEED):
            with suppress(FileNotFoundError):
                status = os.lstat(name, dir_fd=brick)
                if status.st_uid == 0:
                    times.append(status.st_ctime_ns)
    return tuple(times)


def _flush_sector(file: Path) -> None:
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644)
    try:
        os.write(descriptor, bytes(_SECTOR_BYTES))
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _connections(request: ListConnections) -> dict[NodeName, bool]:
    """Read as the mount's owner, because the agent's root cannot override permissions."""
    parent, name = os.path.split(request.path)
    connected = {}
    with ExitStack() as stack:
        descriptor = os.open(parent, os.O_PATH)
        stack.callback(os.close, descriptor)
        former = syscalls.set_file_system_user(pwd.getpwnam(request.user).pw_uid)
        stack.callback(syscalls.set_file_system_user, former)
        opener = partial(os.open, dir_fd=descriptor)
        for node in request.hosts:
            state = f"{name}/.meta/graphs/active/{client_name(node)}/private"
            with suppress(OSError), open(state, "rb", opener=opener) as file:
                if found := _CONNECTED.search(file.read()):
                    connected[node] = found[1] == b"1"
    return connected
