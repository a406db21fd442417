"""Serves this node's part of a diagnostic archive, and fetches those of peers for a command.

A unit collects the part, because the agent's sandbox would hide secrets that must be masked. The
agent only copies encrypted data from a directory in memory.
"""

import asyncio
import shutil
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from msgspec import json

from hamgr.adapters.datagram.calls import Calls, DatagramCall
from hamgr.adapters.datagram.channel import Channel, Topic
from hamgr.adapters.process import cgroup
from hamgr.adapters.process.cgroup import BOOTED
from hamgr.drivers.units.definition import SLICE, Profile, Unit
from hamgr.model.archive import COLLECT_S, ArchiveReply, ArchiveRequest, NodePaths
from hamgr.model.types import NodeName

UNIT = "hamgr-diagnostics.service"
PROGRAM = "hamgr.admin.doctor.archive.part"
CHUNK_BYTES = 1024
CALL_TIMEOUT_S = 5.0
PAUSE_S = 0.005
"""The time between two chunks, which limits the load on both agents."""
ABANDONED_S = 15.0
_POLL_S = 0.25


class ArchiveExchange:
    """Implements the port `Archives`. A node serves one collection at a time."""

    def __init__(self, channel: Channel, paths: NodePaths, key_file: Callable[[], str]) -> None:
        self._paths = paths
        self._key_file = key_file
        self._file = Path(paths.run_dir, "diagnostic-archive", "part")
        self._calls = Calls(
            channel, Topic.ARCHIVE, DatagramCall[ArchiveRequest, ArchiveReply], self._serve
        )
        self._number = 0
        self._error = ""
        self._wanted_until = 0.0
        self._task: asyncio.Task[None] | None = None

    async def call(self, node: NodeName, request: ArchiveRequest) -> ArchiveReply:
        """Return a peer's reply to a request."""
        await asyncio.sleep(PAUSE_S)
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                return await self._calls.call(node, request)
        except TimeoutError:
            return ArchiveReply(error="its agent does not answer")

    async def _serve(self, peer: NodeName, request: ArchiveRequest) -> ArchiveReply:
        if request.offset == 0 and (self._task is None or self._task.done()):
            shutil.rmtree(self._file.parent, ignore_errors=True)
            self._number = request.number
            self._error = ""
            self._task = asyncio.create_task(self._provide(request.hours))
        if request.number != self._number:
            error = "the transfer was interrupted" if request.offset else ""
            return ArchiveReply(is_pending=True, error=error)
        reply = self._read(request.offset)
        keep_s = ABANDONED_S if reply.data or reply.is_pending else 0
        self._wanted_until = time.monotonic() + keep_s
        return reply

    def _read(self, offset: int) -> ArchiveReply:
        try:
            with self._file.open("rb") as file:
                file.seek(offset)
                return ArchiveReply(data=file.read(CHUNK_BYTES))
        except (OSError, ValueError):
            return ArchiveReply(is_pending=not self._error, error=self._error[:250])

    async def _provide(self, hours: int) -> None:
        """Collect the part, and keep it until it has been fetched or abandoned."""
        try:
            await self._collect(hours)
            self._error = f"the collection failed or timed out; see `journalctl -u {UNIT}` there"
        except OSError as error:
            self._error = f"cannot start {UNIT}: {error}"
        while time.monotonic() < self._wanted_until:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        shutil.rmtree(self._file.parent, ignore_errors=True)

    async def _collect(self, hours: int) -> None:
        # The agent has preloaded dbus-fast, and its cleanup must start without it.
        from hamgr.drivers.units import jobs

        group = Path(cgroup.mount_point() or "/", cgroup.systemd_root(BOOTED.parent), SLICE, UNIT)
        unit = Unit(
            name=UNIT,
            kind="collector",
            profile=Profile(port=0),
            cgroup=str(group),
            run_dir=str(self._file.parent),
        )
        arguments = json.encode(self._paths).decode(), str(hours), self._key_file(), str(self._file)
        await jobs.start(unit, (sys.executable, "-Im", PROGRAM, *arguments))
        deadline = time.monotonic() + COLLECT_S
        while time.monotonic() < min(deadline, self._wanted_until):
            if not cgroup.is_populated(group):
                return
            await asyncio.sleep(_POLL_S)
        with suppress(OSError):
            cgroup.kill(group)
