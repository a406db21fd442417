"""Runs operators' backup tasks in a worker, and passes restored data to the member (rule R14)."""

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Protocol

from msgspec.structs import replace

from hamgr.databases.promotion import restore
from hamgr.databases.promotion.member import Member
from hamgr.databases.promotion.model import Convert, Install
from hamgr.databases.runtime.server_thread import ServerThread
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.backups import Task, TaskKind, TaskResult, TaskState
from hamgr.model.database.state import NO_BALLOT, Ballot
from hamgr.model.operation import StepProgress

log = logging.getLogger(__name__)

Release = Callable[[], Awaitable[None]]
"""Returns when staged data may be installed. Raises ServerError. It can run in any thread."""
FOREIGN = "another cluster has written these backups; see --old-site-down"
OLD_SITE_RUNS = "the old site still archives to the repository; shut it down"
HOLD_S = 900.0
"""How long staged data is kept without any message about its task."""
LISTED_MAX = 200
"""The number of backups or periods that fit into a reply."""
RUNNING_MAX = 4
REMEMBERED_MAX = 32
_STAGING = (TaskKind.RESTORE, TaskKind.REHEARSE, TaskKind.UPGRADE)
_POLL_S = 0.05


class Progress(Protocol):
    """Receives the progress of a task or job."""

    def __call__(self, text: str, measured: StepProgress | None = None, /) -> None:
        """Report the current activity and, if it is known, how far it has come."""


class Backups(Protocol):
    """A database's repository. The coroutines run in the `ServerThread`, and may be cancelled."""

    async def execute(self, task: Task, progress: Progress) -> TaskResult:
        """Execute a task that leaves the database alone. Raises ServerError or OSError."""

    def staging_reserved(self) -> AbstractContextManager[None]:
        """Keep repairs from using the staging area."""

    async def stage(
        self, task: Task, used_timeline: int, progress: Progress, release: Release
    ) -> int:
        """Prepare data for `Install`, and return its timeline. Raises ServerError or OSError."""

    async def rehearse_upgrade(self, task: Task, progress: Progress) -> TaskResult:
        """Upgrade a copy of the running server. Raises ServerError or OSError."""

    async def prepare_upgrade(self, task: Task, progress: Progress, release: Release) -> None:
        """Prepare the running primary for `Convert`. Raises ServerError or OSError."""


class BackupTasks(ABC):
    """The running and the recently finished tasks of one member."""

    def __init__(self) -> None:
        self._is_held: dict[str, bool] = {}
        self._asked_at: dict[str, float] = {}
        self._states: dict[str, TaskState] = {}
        self._running: dict[str, asyncio.Task[None]] = {}
        self._restore_lock = asyncio.Lock()
        self._installing = ""
        """The task that has passed its data to the member, and can no longer be cancelled."""

    def handle(self, task: Task) -> TaskState:
        """Start or cancel a task, and return its state."""
        if task.kind is TaskKind.CANCEL:
            if task.id in self._running and task.id != self._installing:
                self._running[task.id].cancel()
        elif task.kind is not TaskKind.POLL and task.id not in self._states:
            if len(self._running) >= RUNNING_MAX:
                return TaskState(error="too many commands use the repository; try again later")
            for old in [each for each in self._states if each not in self._running][
                :-REMEMBERED_MAX
            ]:
                del self._states[old], self._is_held[old], self._asked_at[old]
            self._states[task.id] = TaskState()
            self._is_held[task.id] = task.is_held
            self._running[task.id] = running = asyncio.create_task(self._run(task))
            running.add_done_callback(lambda _: self._running.pop(task.id))
        if task.id in self._states:
            self._asked_at[task.id] = time.monotonic()
            self._is_held[task.id] &= task.is_held or task.kind not in _STAGING
        unknown = TaskState(error="a restart of hamgr has interrupted the command; repeat it")
        return replace(self._states.get(task.id, unknown), origin=self._origin)

    @property
    @abstractmethod
    def _origin(self) -> Ballot:
        """See `TaskState.origin`."""

    @abstractmethod
    async def _execute(self, task: Task, progress: Progress) -> TaskResult:
        """Execute a task that leaves the database alone. Raises ServerError or OSError."""

    @abstractmethod
    async def _restore(self, task: Task, progress: Progress) -> None:
        """Replace the database. Raises ServerError or OSError."""

    async def _upgrade(self, task: Task, progress: Progress) -> TaskResult:
        """Rehearse or perform an upgrade. Raises ServerError or OSError."""
        raise ServerError(
            "this database upgrades one member at a time", "see docs/how-to/upgrade.md"
        )

    async def _release(self, task: Task) -> None:
        while self._is_held[task.id]:
            self._states[task.id] = TaskState(progress="the restored data is ready", is_staged=True)
            if time.monotonic() - self._asked_at[task.id] > HOLD_S:
                raise ServerError("the restore was abandoned", "repeat the command")
            await asyncio.sleep(_POLL_S)
        self._states[task.id] = TaskState(progress="archiving the latest commits")

    async def _run(self, task: Task) -> None:
        def progress(text: str, measured: StepProgress | None = None) -> None:
            self._states[task.id] = TaskState(progress=text, measured=measured)

        state = TaskState(error="the command was cancelled")
        try:
            if task.kind in _STAGING:
                if self._restore_lock.locked():
                    raise ServerError(
                        "a restore or an upgrade is in progress", "wait for it to end"
                    )
                async with self._restore_lock:
                    work = self._restore if task.kind is TaskKind.RESTORE else self._upgrade
                    state = TaskState(result=await work(task, progress) or TaskResult())
            else:
                state = TaskState(result=await self._execute(task, progress))
        except Exception as error:
            # Make any error the task's result: a damaged repository must not end the worker of a
            # primary.
            if not isinstance(error, ServerError | OSError):
                log.exception("the task %s has failed", task.kind)
            state = TaskState(error=str(error) or repr(error))
        finally:
            self._states[task.id] = state


class PromotionTasks(BackupTasks):
    """The tasks of a member of the replication protocol."""

    def __init__(
        self, backups: Backups, member: Member, thread: ServerThread, on_change: Callable[[], None]
    ) -> None:
        """`on_change` is called after a command to the member."""
        super().__init__()
        self._backups = backups
        self._member = member
        self._thread = thread
        self._on_change = on_change

    @property
    def _origin(self) -> Ballot:
        record = self._member.stored.sync_set
        return record.origin if record else NO_BALLOT

    async def _execute(self, task: Task, progress: Progress) -> TaskResult:
        return await self._thread.run(self._backups.execute(task, progress))

    async def _restore(self, task: Task, progress: Progress) -> None:
        member = self._member
        with self._backups.staging_reserved():
            timeline = await self._stage(task, progress)
            if refusal := member.restore(timeline, time.monotonic_ns()):
                raise ServerError(refusal)
            log.warning("replacing the database with a backup, at an operator's request")
            self._installing = task.id
            self._on_change()
            progress("replacing the data")
            is_needed = True
            while is_needed or isinstance(member.action, Install):
                await asyncio.sleep(_POLL_S)
                is_needed = member.awaits_restore(time.monotonic_ns())
        if not member.is_primary or self._origin == task.origin:
            raise ServerError(member.failure or "the node was not promoted; see `hamgr status`")

    async def _upgrade(self, task: Task, progress: Progress) -> TaskResult:
        member = self._member
        backups = self._backups
        run = self._thread.run
        with backups.staging_reserved():
            if task.kind is TaskKind.REHEARSE:
                return await run(backups.rehearse_upgrade(task, progress))
            await run(backups.prepare_upgrade(task, progress, lambda: self._release(task)))
            if self._origin != task.origin:
                raise ServerError("a restore has replaced the data meanwhile")
            if refusal := member.upgrade(time.monotonic_ns()):
                raise ServerError(refusal)
            log.warning("upgrading to version %d, at an operator's request", task.version)
            self._on_change()
            while member.is_restoring or isinstance(member.action, Convert | Install):
                try:
                    await asyncio.sleep(_POLL_S)
                except asyncio.CancelledError:
                    # Try to abandon the upgrade, but still report its outcome: the caller must
                    # learn which data is in use.
                    member.abandon_upgrade()
        if not member.is_primary or self._origin == task.origin:
            raise ServerError(member.failure or member.upgrade_error or "it was interrupted")
        return TaskResult()

    async def _stage(self, task: Task, progress: Progress) -> int:
        """Prepare the data, for as long as this member could install it."""
        local = self._member.local
        used = restore.newest_timeline(local, time.monotonic_ns())
        if refusal := restore.obstacle(local, used + 1, time.monotonic_ns()):
            raise ServerError(refusal)
        work = self._backups.stage(task, used, progress, lambda: self._release(task))
        staging = asyncio.create_task(self._thread.run(work))
        try:
            while self._origin == task.origin:
                if primary := local.primary(time.monotonic_ns()):
                    raise ServerError(
                        f"{primary.node} has become the primary", "repeat the command"
                    )
                if staging.done():
                    return staging.result()
                await asyncio.wait([staging], timeout=_POLL_S)
            raise ServerError("another restore has replaced the data meanwhile")
        finally:
            if staging.cancel():
                await asyncio.wait([staging])
