"""Runs operators' backup tasks in a worker, and passes restored data to the member (rule R14)."""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol

from msgspec.structs import replace

from hamgr.databases.promotion import restore
from hamgr.databases.promotion.member import Member
from hamgr.databases.promotion.model import Install
from hamgr.databases.runtime.server_thread import ServerThread
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.backups import Task, TaskKind, TaskResult, TaskState
from hamgr.model.database.state import NO_BALLOT, Ballot

log = logging.getLogger(__name__)

Progress = Callable[[str], None]
RUNNING_MAX, REMEMBERED_MAX = 4, 32
_POLL_S = 0.05


class Backups(Protocol):
    """A database's repository. The coroutines run in the `ServerThread`, and may be cancelled."""

    async def execute(self, task: Task, progress: Progress) -> TaskResult:
        """Execute a task that leaves the database alone. Raises ServerError or OSError."""

    def staging_reserved(self) -> AbstractContextManager[None]:
        """Keep repairs from using the staging area."""

    async def stage(self, task: Task, used_timeline: int, progress: Progress) -> int:
        """Prepare data for `Install`, and return its timeline. Raises ServerError or OSError."""


class BackupTasks:
    """The running and the recently finished tasks of one member."""

    def __init__(
        self, backups: Backups, member: Member, thread: ServerThread, on_change: Callable[[], None]
    ) -> None:
        """`on_change` is called after a command to the member."""
        self._backups, self._member, self._thread = backups, member, thread
        self._on_change = on_change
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
                del self._states[old]
            self._states[task.id] = TaskState()
            self._running[task.id] = running = asyncio.create_task(self._run(task))
            running.add_done_callback(lambda _: self._running.pop(task.id))
        unknown = TaskState(error="a restart of hamgr has interrupted the command; repeat it")
        return replace(self._states.get(task.id, unknown), origin=self._origin)

    @property
    def _origin(self) -> Ballot:
        record = self._member.stored.sync_set
        return record.origin if record else NO_BALLOT

    async def _run(self, task: Task) -> None:
        def progress(text: str) -> None:
            self._states[task.id] = TaskState(progress=text)

        state = TaskState(error="the command was cancelled")
        try:
            if task.kind is TaskKind.RESTORE:
                await self._restore(task, progress)
                state = TaskState(result=TaskResult())
            else:
                work = self._backups.execute(task, progress)
                state = TaskState(result=await self._thread.run(work))
        except Exception as error:  # Nothing in a repository may end the worker of a primary.
            if not isinstance(error, ServerError | OSError):
                log.exception("the task %s has failed", task.kind)
            state = TaskState(error=str(error) or repr(error))
        finally:
            self._states[task.id] = state

    async def _restore(self, task: Task, progress: Progress) -> None:
        member = self._member
        if self._restore_lock.locked():
            raise ServerError("another restore is in progress; wait for it to end")
        async with self._restore_lock:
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

    async def _stage(self, task: Task, progress: Progress) -> int:
        """Prepare the data, for as long as this member could install it."""
        local = self._member.local
        used = restore.newest_timeline(local, time.monotonic_ns())
        if refusal := restore.obstacle(local, used + 1, time.monotonic_ns()):
            raise ServerError(refusal)
        staging = asyncio.create_task(self._thread.run(self._backups.stage(task, used, progress)))
        try:
            while self._origin == task.origin:
                if primary := local.primary(time.monotonic_ns()):
                    raise ServerError(f"{primary.node} has become the primary; repeat the command")
                if staging.done():
                    return staging.result()
                await asyncio.wait([staging], timeout=_POLL_S)
            raise ServerError("another restore has replaced the data meanwhile")
        finally:
            if staging.cancel():
                await asyncio.wait([staging])
