"""Runs the steps of a procedure so that another node can continue after any of them.

After a change of the leader, the procedure runs again from its beginning. A finished step then
returns its stored result and does nothing. Every decision that later steps depend on must therefore
be the result of a step.
"""

import contextlib
import itertools
import math
import time
from collections.abc import Callable, Hashable, Iterator
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from hamgr.client import agent, operator_requests
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.control import text_hash
from hamgr.model.errors import HamgrError, abridged
from hamgr.model.operation import StepProgress
from hamgr.model.records import Request
from hamgr.model.types import RequestKind, RequestState
from hamgr.status.inputs import StatusInputs
from hamgr.waiting import ProgressDeadline

POLL_S = 0.3
DETAIL_INTERVAL_S = 2.0
"""Limits the writes to ZooKeeper while a step waits."""
DETAIL_LENGTH_MAX = 3000
"""In bytes. The longest error of a task fits, together with the result of the undo."""
_ANSWER_S = 5.0

Obstacle = Callable[[StatusInputs], str]
"""Returns what a step still waits for, or "". It may raise OperationError."""


class OperationError(HamgrError):
    """An operation cannot begin or continue. The message gives the cause and the remedy."""


class OperationCancelledError(OperationError):
    """An operator has cancelled the operation."""


class OperationAttempt:
    """One attempt to run an operation. The methods raise OperationError.

    They wait indefinitely for the local agent, which kills this process when it no longer leads.
    """

    def __init__(self, run_dir: Path, request: Request) -> None:
        assert request.operation is not None
        self.run_dir = run_dir
        self.timeout_s = request.operation.timeout_s
        self.checkpoint = request.operation.checkpoint
        self.cancelled_by = request.operation.cancelled_by
        self.submitted_at = request.submitted_at
        self._request = request
        self.id = request.id
        self.by = request.by
        self.title = request.operation.title
        self.progress: StepProgress | None = None
        """An obstacle can set this, and `poll` then stores it with the obstacle's text."""
        self.is_cancellable = True
        """A procedure clears this once it can only finish."""
        self.inherited_task = self.checkpoint.task
        """The task that the previous worker had ordered, until this one has taken it over."""
        self._prefix = ""
        self._scope = ""

    @contextlib.contextmanager
    def scope(self, name: str) -> Iterator[None]:
        """Like `part`, but the operator does not see `name`."""
        outer = self._scope
        self._scope += f"{name}/"
        try:
            yield
        finally:
            self._scope = outer

    def key(self, name: str) -> str:
        """Return what identifies a step of the current scope and part in the whole operation."""
        return self._scope + self._prefix + name

    def show(self, text: str) -> None:
        """Act on a cancellation, and add a line to the operator's log unless it is there."""
        self._continue()
        line = self._prefix + text
        if line not in self.checkpoint.log:
            self.save(log=(*self.checkpoint.log, line))

    def fail(self, error: OperationError, **changes: Any) -> None:
        """Like `save`, and record that the operation is to be undone because of `error`."""
        self.save(failure=abridged(str(error), DETAIL_LENGTH_MAX) or "failed", **changes)

    @contextlib.contextmanager
    def part(self, name: str) -> Iterator[None]:
        """Put `name` before the names of the block's steps, which can thus be run a second time."""
        outer = self._prefix
        self._prefix += f"{name}: " if name else ""
        try:
            yield
        finally:
            self._prefix = outer

    def result(self, name: str) -> str | None:
        """Return the result of a step, or None if it has not finished."""
        return self.checkpoint.results.get(self.key(name))

    def inputs(self) -> StatusInputs:
        """Return the current status of all agents that answer."""
        while True:
            with contextlib.suppress(AgentDown, AgentRefused):
                inputs = StatusInputs.from_agent(agent.status(self.run_dir, peers=True))
                if inputs.records is not None and inputs.records.plan is not None:
                    return inputs
            time.sleep(POLL_S)

    def remember(self, name: str, action: Callable[[], str | None]) -> str:
        """Return the stored result of an action, after running it if there is none.

        `name` must be unique in the operation. An interrupted action is repeated. It must not block
        for more than a minute, except in the methods of this class.
        """
        if (name := self.key(name)) not in self.checkpoint.results:
            self._continue()
            result = action() or ""
            self.save(results={**self.checkpoint.results, name: result}, detail="")
        return self.checkpoint.results[name]

    def step(self, text: str, action: Callable[[], str | None]) -> str:
        """Like `remember`, and show `text` to the operator."""
        if self.result(text) is None:
            self.show(text)
        return self.remember(text, action)

    def wait(self, text: str, obstacle: Obstacle) -> None:
        """Run a step that waits until there is no obstacle."""
        self.step(text, lambda: self.require(obstacle))

    def require(self, obstacle: Obstacle) -> None:
        """Within a step, wait until there is no obstacle. Fail after the operation's timeout."""
        if remaining := self.poll(obstacle, self.timeout_s):
            raise OperationError(f"timed out after {self.timeout_s:g} s: {remaining}")

    def await_progress(
        self,
        obstacle: Obstacle,
        is_working: Callable[[StatusInputs], bool] = lambda _: False,
        position: Callable[[StatusInputs], Hashable] | None = None,
    ) -> None:
        """Like `require`, for work that grows with the data: limit only the time without progress.

        Progress is an obstacle that has not been seen before. If the obstacle's text also changes
        for other reasons, `position` is compared in its place. The time in which `is_working` is
        true does not count.
        """
        deadline = ProgressDeadline(self.timeout_s)

        def watched(inputs: StatusInputs) -> str:
            cause = obstacle(inputs)
            reached = position(inputs) if position else cause
            now = time.monotonic()
            if cause and deadline.has_passed(reached, now, is_working=is_working(inputs)):
                raise OperationError(
                    f"no progress for {self.timeout_s:g} s: {cause}", "see `hamgr status`"
                )
            return cause

        self.poll(watched, math.inf)

    def poll(self, obstacle: Obstacle, within_s: float) -> str:
        """Within a step, wait until there is no obstacle. Return the one that remains, or ""."""
        began = shown = time.monotonic()
        try:
            while (detail := obstacle(self.inputs())) and time.monotonic() < began + within_s:
                if time.monotonic() >= shown + DETAIL_INTERVAL_S:
                    shown = time.monotonic()
                    self.save(detail=abridged(detail, DETAIL_LENGTH_MAX), progress=self.progress)
                self._continue()
                time.sleep(POLL_S)
        finally:
            self.progress = None
            self.checkpoint = replace(self.checkpoint, progress=None)
        return detail

    def request(self, text: str, kind: RequestKind, retry_s: float = 0, **fields: Any) -> str:
        """Run a step in which the leader executes a request once, and return the request's ID.

        A refused request is repeated for `retry_s` seconds.
        """

        def submit() -> str:
            deadline = time.monotonic() + retry_s
            attempts = itertools.count()
            own = self._request
            while True:
                name = f"{own.id}-{text_hash(self.key(text))}-{next(attempts)}"
                answer = self._answer(
                    Request(id=name, kind=kind, by=own.by, parent=own.id, **fields)
                )
                if answer.state == RequestState.DONE:
                    return name
                if time.monotonic() >= deadline:
                    raise OperationError(f"{text}: {answer.reason}")
                time.sleep(4 * POLL_S)
                self._continue()

        return self.step(text, submit)

    def save(self, **changes: Any) -> None:
        """Change fields of the checkpoint, and wait until it is stored."""
        self.checkpoint = replace(self.checkpoint, **changes)
        command = {"do": "checkpoint", "operation": self._request.id, "checkpoint": self.checkpoint}
        while True:
            with contextlib.suppress(AgentDown, AgentRefused):
                self.cancelled_by = agent.run(self.run_dir, command, _ignore, _ANSWER_S)
                return
            time.sleep(POLL_S / 6)

    def _continue(self) -> None:
        """Tell the agent that the worker is alive, and act on a cancellation."""
        self.save()
        if self.cancelled_by and self.is_cancellable and not self.checkpoint.failure:
            raise OperationCancelledError(f"cancelled by {self.cancelled_by}")

    def _answer(self, request: Request) -> Request:
        answers: list[Request] = []

        def obstacle(inputs: StatusInputs) -> str:
            known = find_request(inputs, request.id)
            if known is None:
                with contextlib.suppress(AgentDown, AgentRefused):
                    known = operator_requests.submit_to_agent(
                        request, self.run_dir, _ANSWER_S, _ignore
                    )
            if known is None or known.state == RequestState.OPEN:
                return f"the {request.kind} request is in progress"
            answers.append(known)
            return ""

        self.require(obstacle)
        return answers[0]


def find_request(inputs: StatusInputs, name: str) -> Request | None:
    """Return the request with this ID, if the local agent knows it."""
    requests = inputs.records.requests if inputs.records is not None else ()
    return next((each for each in requests if each.id == name), None)


def _ignore(progress: str) -> None:
    """Discard the agent's progress messages."""
