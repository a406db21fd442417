"""Performs the actions that create, copy or rewind the data, and keeps their status."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import assert_never

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.postgresql import rebuild, volumes
from hamgr.databases.postgresql.archive import Archiver
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.rewind import RewindImpossibleError, clear_marker, rewind
from hamgr.databases.promotion.model import Create, Fetch, Install, Rewind
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.details import copy_details
from hamgr.model.operation import StepProgress
from hamgr.model.types import NodeName


class Repairs:
    """All coroutines raise ServerError or OSError."""

    def __init__(self, files: ServerFiles, archiver: Archiver) -> None:
        self.progress: dict[str, str] = {}
        """The status detail with the work that a rewind or copy has left."""
        self.copy_reason = ""
        """Why the data cannot be rewound."""
        self._files = files
        self._layout = files.layout
        self._archiver = archiver
        self._is_staged = self._is_reserved = False
        self.lock = asyncio.Lock()
        """Held while the staging directory is changed."""

    @contextmanager
    def staging_reserved(self) -> Iterator[None]:
        """Leave the staging directory to a restore."""
        self._is_reserved = True
        try:
            yield
        finally:
            self._is_reserved = False

    async def perform(self, action: Create | Fetch | Install | Rewind) -> None:
        """Perform an action."""
        if self._is_reserved and (self.lock.locked() or not isinstance(action, Install)):
            raise ServerError("a restore from a backup is in progress")
        self._files.write_passfile()
        try:
            async with self.lock:
                await self._perform(action)
        except RewindImpossibleError as error:
            self.copy_reason = str(error)
            raise
        finally:
            self.progress = {}

    async def _perform(self, action: Create | Fetch | Install | Rewind) -> None:
        files = self._files
        layout = self._layout

        def show(progress: str, measured: StepProgress | None = None) -> None:
            name = "rewind_progress" if isinstance(action, Rewind) else "copy_progress"
            amounts = copy_details(measured.done, measured.total) if measured else {}
            self.progress = {name: progress, **amounts}

        match action:
            case Create():
                await rebuild.create(layout, files.settings.user)
            case Fetch():
                if action.is_ambiguous:
                    await run_blocking(self._archiver.note_shared_timeline)
                show("0%")
                conninfo = files.conninfo(action.source, "hamgr copy")
                await rebuild.fetch(layout, conninfo, action.keep, show)
                self._is_staged = True
            case Install():
                if await run_blocking(layout.rewind_marker.exists):
                    await run_blocking(self._archiver.spool.after_rewind)
                await self._archiver.preserve(is_rebuild=True)
                await run_blocking(lambda: rebuild.install(layout, action.keep))
            case Rewind():
                show("0%")
                await rewind(files, self._archiver, action, show)
            case _:
                assert_never(action)

    async def check_copy(self, source: NodeName) -> None:
        """Raise an error if a copy does not fit, or could not be installed."""
        self._files.write_passfile()
        inventory = await volumes.read_inventory(self._files.conninfo(source, "hamgr copy"))
        await run_blocking(lambda: rebuild.plan(self._layout, inventory, keep=False))

    async def prepare_replica(self) -> None:
        """Prepare the data for its start as a replica."""
        await run_blocking(lambda: clear_marker(self._layout))
        await self._archiver.preserve(is_rebuild=False)

    def forget(self) -> None:
        """Note that the data follows a source, so that no repair is pending."""
        self.copy_reason = ""
        self._is_staged = False

    async def discard_unfinished_copy(self) -> None:
        """Free the space of a copy that was interrupted and is no longer needed."""
        if not (self.lock.locked() or self._is_staged or self._is_reserved):
            async with self.lock:
                await run_blocking(lambda: rebuild.discard_staging(self._layout))
