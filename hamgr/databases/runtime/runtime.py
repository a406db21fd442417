"""The part of a database's worker that is independent of who elects the primary.

It serves the agent's requests, and exchanges reports and operators' requests with the peers.
"""

import asyncio
import os
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from msgspec import Struct

from hamgr.adapters.process.worker_server import Handler
from hamgr.databases.promotion.actions import Result
from hamgr.databases.runtime.messages import (
    Act,
    Configure,
    Operate,
    Request,
    RunTask,
    Status,
    UnitAnswer,
)
from hamgr.databases.runtime.system import ServerError
from hamgr.databases.runtime.transport import Envelope, ReportT, ReportTransport
from hamgr.databases.runtime.unit_client import UnitClient
from hamgr.model.database.backups import Task, TaskState
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.summary import RESTART_ORDERED
from hamgr.model.effects import RunService
from hamgr.model.types import NodeName

T = TypeVar("T")
ServerT = TypeVar("ServerT")


class BaseRuntime(ABC, Generic[ReportT, ServerT]):
    """Runs one member of a database."""

    def __init__(
        self, configure: Configure, report_type: type[ReportT], handler: "RuntimeHandler[ServerT]"
    ) -> None:
        self._config = configure
        self._handler = handler
        self._server: ServerT | None = None
        self._unavailable = "this node is not in the group"
        """Why there is no `_server`."""
        self._order_details: dict[str, str] = {}
        """The details that tell a new leader which orders the member has accepted."""
        self._status: Status | None = None
        self._transport = ReportTransport(
            configure, report_type, self._receive, self._send, self._serve
        )
        self._handle_task: Callable[[Task], TaskState] | None = None
        self._task_calls = self._transport.serve_tasks(self._serve_task)
        self._envelopes: dict[NodeName, Envelope[ReportT]] = {}
        self._waiters: dict[asyncio.Event, Callable[[], object]] = {}
        """The condition of each task that waits for a change of the member."""
        self._tasks: set[asyncio.Task[None]] = set()

    def configure(self, configure: Configure) -> None:
        """Apply a configuration."""
        self._config = configure
        self._transport.configure(configure)

    @abstractmethod
    async def act(self, run: RunService) -> Result:
        """Perform a service action."""

    async def operate(self, operation: MemberOperation, node: NodeName) -> str:
        """Have the member on `node` execute an operation. Return its refusal, or ""."""
        if node == self._config.node:
            if operation is MemberOperation.ACCEPT_LOSS and self._transport.traffic().hides_peers:
                return (
                    f"{node} cannot receive the other members' reports, so a primary may be "
                    "running; remove the cause that `hamgr status` names"
                )
            return await self._order(operation)
        if not self._is_reachable(node):
            return f"{node} does not answer"
        return await self._transport.operations.call(node, operation)

    async def run_task(self, task: Task, node: NodeName) -> TaskState:
        """Pass a backup task to the member on `node`. The caller must limit the time."""
        if node == self._config.node:
            return self._serve_task(task)
        return await self._task_calls.call(node, task)

    def _serve_task(self, task: Task) -> TaskState:
        if self._handle_task is not None:
            return self._handle_task(task)
        return TaskState(error="the driver has no backups" if self._server else self._unavailable)

    @abstractmethod
    async def _execute(self, operation: MemberOperation) -> str:
        """Execute an operation on the local member. Return its refusal, or ""."""

    @abstractmethod
    def _is_reachable(self, node: NodeName) -> bool:
        """Return whether a peer has reported recently."""

    @abstractmethod
    def _on_report(self, report: ReportT, before: ReportT | None, key: bytes) -> None:
        """Handle a peer's report, given its previous one and its key. Call `_wake_waiters`."""

    @abstractmethod
    def _send(self) -> None:
        """Call `_send_report` with the current report."""

    def _open_server(self) -> ServerT | None:
        """Set and return `_server`, or return None and leave the reason in `_unavailable`."""
        try:
            self._server = self._handler.open_server(self._config)
        except (ServerError, OSError) as error:
            self._unavailable = str(error)
        return self._server

    def _push_status(self, status: Status) -> None:
        if status != self._status:
            self._status = status
            self._handler.push(status)

    def _send_report(self, report: ReportT, details: dict[str, str]) -> None:
        self._transport.send(Envelope(report, details))

    def _receive(self, envelope: Envelope[ReportT], key: bytes) -> None:
        report = envelope.report
        before = self._envelopes.get(envelope.report.node)
        self._envelopes[report.node] = envelope
        self._on_report(report, before.report if before is not None else None, key)

    async def _order(self, operation: MemberOperation) -> str:
        refusal = await self._execute(operation)
        if operation is MemberOperation.RESTART and not refusal:
            self._order_details[RESTART_ORDERED] = str(time.time_ns())
        return refusal

    async def _serve(self, operation: MemberOperation) -> str:
        execution = asyncio.create_task(self._order(operation))
        execution.add_done_callback(exit_if_failed)
        refusal = await execution
        self._send()  # The caller looks for the operation in the report as soon as it has a reply.
        return refusal

    async def _until(self, condition: Callable[[], T | None]) -> T:
        """Return the first result other than None. `condition` must have no side effects."""
        while (result := condition()) is None:
            await self._next_change(condition)
        return result

    async def _next_change(self, condition: Callable[[], object] = lambda: True) -> None:
        """Wait for a call of `_wake_waiters` at which `condition` does not return None."""
        woken = asyncio.Event()
        self._waiters[woken] = condition
        try:
            await woken.wait()
        finally:
            del self._waiters[woken]

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(exit_if_failed)

    def _wake_waiters(self) -> None:
        # Testing a condition here costs much less than running the task that waits for it.
        for woken, condition in self._waiters.items():
            if condition() is not None:
                woken.set()


class RuntimeHandler(Handler, Generic[ServerT]):
    """Serves the requests of one database service."""

    request_type = Request

    def __init__(self, push: Callable[[Struct], None]) -> None:
        super().__init__(push)
        self.unit = UnitClient(push)
        self._runtime: BaseRuntime[Any, ServerT] | None = None

    @abstractmethod
    def open_server(self, configure: Configure) -> ServerT:
        """Return the local server. Raises ServerError or OSError if it cannot run here."""

    @abstractmethod
    def open_runtime(self, configure: Configure) -> BaseRuntime[Any, ServerT]:
        """Return the runtime. Raises BlockingIOError while the previous worker has not exited."""

    async def handle(self, request: Request) -> object:
        """Apply the configuration in a request, and then execute the request."""
        if isinstance(request, UnitAnswer):
            self.unit.receive(request)
            return None
        if isinstance(request, RunTask):
            if self._runtime is None:
                return TaskState(error="the driver is starting; repeat the command")
            return await self._runtime.run_task(request.task, request.node)
        if isinstance(request, Operate):
            if self._runtime is None:
                return "the driver is starting"
            return await self._runtime.operate(request.operation, request.node)
        configure = request.configure if isinstance(request, Act) else request
        while self._runtime is None:
            try:
                self._runtime = self.open_runtime(configure)
            except BlockingIOError:
                await asyncio.sleep(0.05)
        self._runtime.configure(configure)
        return await self._runtime.act(request.run) if isinstance(request, Act) else None


def exit_if_failed(task: asyncio.Task[Any]) -> None:
    """End the worker if a background task has ended with an exception."""
    if not task.cancelled() and (error := task.exception()):
        exit_worker("".join(traceback.format_exception(error)))


def exit_worker(message: str) -> None:
    """End the worker, because its state can no longer be trusted. The agent starts a new one."""
    os.write(2, message.encode())
    os._exit(1)
