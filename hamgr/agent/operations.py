"""Keeps the worker of an operation running while this node is the leader (rule 35)."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from hamgr.agent.calls import PendingCalls
from hamgr.agent.tasks import spawn
from hamgr.control import CommandError, ErrorCode
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import leader_term, request_update, running_operation
from hamgr.model.events import Event, RecordRead
from hamgr.model.operation import Checkpoint, OperationState
from hamgr.model.records import Request
from hamgr.model.types import Outcome
from hamgr.ports import Coordinator, Procedures

POLL_S = 0.1
SILENCE_MAX_S = 90.0
"""A worker that sends no checkpoint for this long is hung. It repeats one while it waits."""
ATTEMPTS_MAX = 3
"""This many workers may fail at one place of a procedure, and as many again at undoing it."""

logger = logging.getLogger("hamgr.agent")


class OperationSupervisor:
    """Starts and kills the worker, and stores its checkpoints."""

    def __init__(
        self,
        engine: Callable[[], Engine | None],
        coordinator: Coordinator,
        calls: PendingCalls,
        procedures: Procedures,
        may_begin: Callable[[], bool] = lambda: True,
    ) -> None:
        """No worker starts until `may_begin` returns true."""
        self._may_begin = may_begin
        self._engine = engine
        self._coordinator = coordinator
        self._calls = calls
        self._procedures = procedures
        self._task: asyncio.Task[None] | None = None
        self._assignment = ("", 0)
        """The ID of the worker's operation, and the term in which the worker was started."""
        self._last_contact = 0.0

    def observe(self, event: Event) -> None:
        """Begin to supervise when an operation is read. An idle cluster needs no timer."""
        if isinstance(event, RecordRead) and isinstance(event.record, Request):
            state = event.record.operation_state
            if state is not None and state.is_open and (self._task is None or self._task.done()):
                self._task = spawn(self._supervise())

    async def close(self) -> None:
        """Kill the worker. The next leader continues its operation."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def save(self, operation: str, checkpoint: Checkpoint) -> str:
        """Store a checkpoint. Return who has cancelled the operation, or "".

        Raises CommandError if the checkpoint may not be stored. The caller then repeats it.
        """
        engine = self._engine()
        request = self._assigned()
        if engine is None or request is None or request.id != operation:
            raise CommandError(ErrorCode.NOT_ALLOWED, "this node does not run the operation")
        assert request.operation is not None
        self._last_contact = time.monotonic()
        before = request.operation.checkpoint
        if checkpoint != before:
            ops = request_update(engine, request.with_checkpoint(checkpoint))
            if await self._calls.write(self._coordinator, *ops) is not Outcome.DONE:
                raise CommandError(ErrorCode.OUTCOME_UNKNOWN, "the checkpoint is not confirmed")
            title = f"{request.operation.title} by {request.by}"
            for line in checkpoint.log[len(before.log) :]:
                logger.info("%s: %s", title, line)
            if not checkpoint.state.is_open:
                level = logging.INFO if checkpoint.state is OperationState.DONE else logging.WARNING
                logger.log(level, "%s: %s: %s", title, checkpoint.state, checkpoint.detail)
        return request.operation.cancelled_by

    def _assigned(self) -> Request | None:
        """Return the worker's operation, unless it or this node's term has ended."""
        engine = self._engine()
        if engine is None or (request := running_operation(engine)) is None:
            return None
        return request if (request.id, leader_term(engine)) == self._assignment else None

    async def _supervise(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            if (engine := self._engine()) is None:
                continue
            if (request := running_operation(engine)) is None:
                return
            if (term := leader_term(engine)) and self._may_begin():
                self._assignment = (request.id, term)
                await self._execute(request.id)

    def _checkpoint(self) -> Checkpoint | None:
        request = self._assigned()
        return request.operation.checkpoint if request and request.operation else None

    async def _execute(self, operation: str) -> None:
        crashes = 0
        former_place = None
        while (cause := await self._run_worker(operation)) and (reached := self._checkpoint()):
            logger.error("the worker of the operation %s has failed: %s", operation, cause)
            place = (reached.log, reached.results, reached.data)
            crashes = crashes + 1 if place == former_place else 1
            former_place = place
            failure = f"its worker has failed {crashes} times ({cause})"
            if crashes >= 2 * ATTEMPTS_MAX:
                detail = f"{failure}, so it is neither finished nor undone; see `hamgr status`"
                await self._amend(operation, state=OperationState.FAILED, detail=detail)
                return
            if crashes >= ATTEMPTS_MAX and not reached.failure:
                # The next worker undoes the operation, which could otherwise leave groups stopped.
                await self._amend(operation, failure=failure)

    async def _amend(self, operation: str, **changes: Any) -> None:
        """Change the checkpoint, and wait until a new worker would read the change."""
        while (stored := self._checkpoint()) and (wanted := replace(stored, **changes)) != stored:
            with contextlib.suppress(CommandError):
                await self.save(operation, wanted)
            await asyncio.sleep(POLL_S)

    async def _run_worker(self, operation: str) -> str:
        """Return why the worker has failed, or "" if it has finished or is no longer needed."""
        worker = asyncio.ensure_future(self._procedures.run(operation))
        self._last_contact = time.monotonic()
        try:
            while not worker.done():
                if self._assigned() is None:
                    return ""
                if time.monotonic() > self._last_contact + SILENCE_MAX_S:
                    return f"it did not respond for {SILENCE_MAX_S:g} s"
                await asyncio.wait([worker], timeout=POLL_S)
            return worker.result()
        finally:
            worker.cancel()
            await asyncio.wait([worker])
