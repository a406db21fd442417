"""The agent's interface to a worker process: a long-lived Python child at normal priority.

Code that may block, allocate much memory or import a large library belongs in a worker, because a
stall of the agent costs the node its lease. A command runner forks the worker, so the agent
neither forks nor waits for an exec, and the runner kills the worker when the agent ends.

The worker's side is a subclass of `worker_server.Handler`. Requests, results and events are msgspec
structs in a module that both sides import:

    worker = Worker(runner, "redis", "mypackage.server:RedisHandler")
    worker.start()
    role = await worker.call(GetRole(port=6379), Role, timeout_s=5)
    await worker.close()
"""

import asyncio
import contextlib
import logging
import math
import socket
import sys
import time
from collections.abc import Callable
from typing import Any, TypeVar

from msgspec import DecodeError, Raw, Struct, msgpack

from hamgr.adapters.process import worker_protocol as protocol
from hamgr.adapters.process.client import CommandResult, CommandRunner
from hamgr.adapters.process.modules import child_environment
from hamgr.adapters.process.runner import SERVER_MODULE
from hamgr.model.retry import RetryPolicy
from hamgr.model.types import CRASH_WINDOW, SECOND, Instant

log = logging.getLogger(__name__)

HANG_TIMEOUT_S = 10.0
"""Default time without an answer to pings after which a worker is replaced."""
STARTUP_TIMEOUT_S = 60.0
"""Time that a new worker gets for its imports, which are slow on a busy machine."""
RESTART = RetryPolicy(SECOND // 10, 10 * SECOND)
"""Bounds of the delay before a restart. It doubles while workers keep failing early."""
LOSSES_MAX = 3
"""More failures than this within CRASH_WINDOW are reported, although each worker has started."""
_PINGS_PER_TIMEOUT = 4

ResultT = TypeVar("ResultT")


class WorkerError(Exception):
    """A call has no result. It may or may not have taken effect."""


class RequestFailedError(WorkerError):
    """The handler raised an exception. The message is that of the exception."""


class WorkerTimeoutError(WorkerError):
    """The deadline of a call has passed."""


class WorkerLostError(WorkerError):
    """The worker died, hung or was closed before it answered."""


class Worker:
    """Keeps one worker process running, and sends it concurrent requests.

    All methods and callbacks run in the event loop's thread.
    """

    def __init__(
        self,
        runner: CommandRunner,
        name: str,
        handler: str,
        *,
        event_type: Any = Any,
        on_event: Callable[[Any], None] = lambda event: None,
        on_started: Callable[[], None] = lambda: None,
        on_lost: Callable[[str], None] = lambda reason: None,
        hang_timeout_s: float = HANG_TIMEOUT_S,
    ) -> None:
        """Describe a worker without starting it.

        `name` appears in messages, and `handler` is "module:class". `on_event` receives the events
        that the handler pushes, decoded as `event_type`. `on_started` is called whenever a process
        has become ready, and `on_lost` whenever one has failed: all of its state is then gone.
        """
        self._runner = runner
        self._name = name
        self._handler = handler
        self._event_type = event_type
        self._on_event = on_event
        self._on_started = on_started
        self._on_lost = on_lost
        self._hang_timeout_s = hang_timeout_s
        self._supervisor: asyncio.Task[None] | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._ready = asyncio.Event()
        self._last_failure = ""
        self._unanswered_pings = 0
        self._last_number = 0
        self._calls: dict[int, asyncio.Future[Raw | WorkerError]] = {}
        self._unsent: dict[int, bytes] = {}
        """The calls that wait for a process to become ready."""
        self._fail_fast: set[int] = set()
        """The calls that do not wait for a worker that cannot start."""
        self._repeatable: dict[int, bytes] = {}
        """The calls that the next process receives if the present one is lost."""
        self._losses: list[tuple[Instant, str]] = []
        """When and why the latest processes that had become ready have failed."""
        self._hangs = 0
        """The number of processes in a row that have hung soon after their start."""
        self._start_failure = ""
        """Why the last process ended before it was ready, until another one is ready."""
        self._was_ready = False

    @property
    def is_responsive(self) -> bool:
        """Whether a process is ready, and is not overdue with its answer to a ping."""
        return self._ready.is_set() and self._unanswered_pings <= 1

    @property
    def keeps_hanging(self) -> bool:
        """Whether the replacement of a hung process has also hung, as it does on a hung disk."""
        return self._hangs > 1

    @property
    def problem(self) -> str:
        """A message if processes keep failing after their start, or ""."""
        recent = [text for at, text in self._losses if time.monotonic_ns() - at < CRASH_WINDOW]
        return f"its worker keeps failing: {recent[-1]}" if len(recent) > LOSSES_MAX else ""

    def start(self) -> None:
        """Start the process in the background, unless that was done. `call` does this too."""
        if self._supervisor is None:
            self._supervisor = asyncio.get_running_loop().create_task(self._supervise())

    async def wait_ready(self, timeout_s: float) -> None:
        """Start the process and wait until it accepts requests. Raises WorkerTimeoutError."""
        self.start()
        try:
            async with asyncio.timeout(timeout_s):
                await self._ready.wait()
        except TimeoutError:
            raise self._timeout_error(timeout_s) from None

    async def call(
        self,
        request: Struct,
        result_type: type[ResultT],
        timeout_s: float,
        *,
        fail_fast: bool = False,
        repeatable: bool = False,
    ) -> ResultT:
        """Send a request and return its result. Raises WorkerError.

        The timeout includes any wait for the process to start. A worker never begins a request
        whose deadline has passed. A timeout, or the cancellation of the calling task, cancels the
        handler. With `fail_fast`, the call fails as soon as a process has failed to start. A
        `repeatable` request is sent once more if its process dies or hangs.
        """
        self.start()
        if fail_fast and self._start_failure:
            raise WorkerError(self._start_failure)
        self._last_number += 1
        number = self._last_number
        message = protocol.Call(number, protocol.raw(request), time.monotonic() + timeout_s)
        self._unsent[number] = protocol.frame(message)
        answer = self._calls[number] = asyncio.get_running_loop().create_future()
        if fail_fast:
            self._fail_fast.add(number)
        if repeatable:
            self._repeatable[number] = self._unsent[number]
        self._send_calls()
        try:
            await asyncio.wait([answer], timeout=timeout_s)
        finally:
            del self._calls[number]
            self._fail_fast.discard(number)
            self._repeatable.pop(number, None)
            if self._unsent.pop(number, None) is None and not answer.done():
                self._send(protocol.frame(protocol.CancelCall(number)))
        outcome = answer.result() if answer.done() else WorkerTimeoutError()
        if isinstance(outcome, WorkerTimeoutError):
            raise self._timeout_error(timeout_s)
        if isinstance(outcome, WorkerError):
            raise outcome
        try:
            return msgpack.decode(outcome, type=result_type)
        except DecodeError as error:
            raise RequestFailedError(
                f"invalid result of the {self._name} worker: {error}"
            ) from None

    async def replace(self) -> None:
        """Disconnect a process that has received requests, so that it ends and another starts."""
        self._repeatable.clear()
        if self._writer is not None and self._ready.is_set():
            self._ready.clear()
            self._writer.transport.abort()

    async def close(self) -> None:
        """Fail all calls and end the process. Call this before closing the command runner."""
        supervisor, self._supervisor = self._supervisor, None
        self._unsent.clear()
        self._repeatable.clear()
        self._fail_sent_calls(f"the {self._name} worker was stopped")
        if supervisor is not None:
            supervisor.cancel()
            await asyncio.wait([supervisor])

    async def _supervise(self) -> None:
        failures = 0
        while True:
            began = time.monotonic()
            self._was_ready = False
            try:
                cause = await self._run_process()
            except OSError as error:
                cause = f"cannot be started: {error}"
            reason = f"the {self._name} worker {cause}"
            if reason != self._last_failure:
                log.error("%s; restarting it", reason)
            self._last_failure = reason
            self._fail_sent_calls(reason)
            if self._was_ready:
                self._losses = [*self._losses[-LOSSES_MAX:], (time.monotonic_ns(), reason)]
            else:
                self._start_failure = reason
                for number in self._fail_fast:
                    self._answer(number, WorkerError(reason))
            self._notify(self._on_lost, reason)
            if time.monotonic() - began > RESTART.longest / SECOND:
                failures = 0
            failures += 1
            await asyncio.sleep(RESTART.pause_s(failures))

    async def _run_process(self) -> str:
        """Run one process until it fails and has been killed. Return what happened to it."""
        exited: asyncio.Future[CommandResult] = asyncio.get_running_loop().create_future()
        runner = self._runner.for_workers
        await runner.open()
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_unix_connection(sock=ours)
            command = runner.start(
                [sys.executable, "-P", "-m", SERVER_MODULE, self._handler],
                child_environment(),
                math.inf,
                exited.set_result,
                kill_children=True,
                stdin_socket=theirs,
            )
        self._writer = writer
        reading = asyncio.create_task(self._read(reader))
        pinging = asyncio.create_task(self._ping())
        try:
            await asyncio.wait([reading, pinging], return_when=asyncio.FIRST_COMPLETED)
            cause = (reading if reading.done() else pinging).result()
        finally:
            self._ready.clear()
            self._writer = None
            reading.cancel()
            pinging.cancel()
            writer.transport.abort()
            # A worker exits when its socket closes. Waiting preserves its own exit status.
            try:
                await asyncio.wait([exited], timeout=0.5)
            finally:
                runner.cancel(command)
            await asyncio.wait([exited])
        return cause or f"ended ({exited.result().reason or 'exit status 0'})"

    async def _read(self, reader: asyncio.StreamReader) -> str:
        """Handle messages. Return "" when the socket closes, or else the protocol error."""
        try:
            while True:
                self._handle(await protocol.receive(reader, protocol.ToAgent))
                # A backlog of messages must not keep the agent from its heartbeats.
                await asyncio.sleep(0)
        except (EOFError, OSError):
            return ""
        except (DecodeError, ValueError) as error:
            return f"sent an invalid message: {error}"

    async def _ping(self) -> str:
        """Return when the worker hangs. Pings are counted, so a stall of the agent is harmless."""
        self._unanswered_pings = 0
        self._send(protocol.frame(protocol.Ping()))
        limit_s = STARTUP_TIMEOUT_S * self._runner.slowness
        try:
            async with asyncio.timeout(limit_s):
                await self._ready.wait()
        except TimeoutError:
            self._hangs += 1
            return f"did not start in {limit_s:g} s"
        settles_at = time.monotonic() + self._hang_timeout_s
        while self._unanswered_pings < _PINGS_PER_TIMEOUT:
            if not self._unanswered_pings and time.monotonic() > settles_at:
                self._hangs = 0
            self._unanswered_pings += 1
            self._send(protocol.frame(protocol.Ping()))
            await asyncio.sleep(self._hang_timeout_s / _PINGS_PER_TIMEOUT)
        self._hangs += 1
        return f"did not respond for {self._hang_timeout_s:g} s"

    def _handle(self, message: protocol.ToAgent) -> None:
        if self._was_ready and not self._ready.is_set():
            return  # The process is being replaced.
        match message:
            case protocol.Ping():
                self._unanswered_pings = 0
                if not self._ready.is_set():
                    self._ready.set()
                    self._was_ready = True
                    self._last_failure = self._start_failure = ""
                    self._notify(self._on_started)
                    self._send_calls()
            case protocol.Reply():
                self._answer(message.number, message.result)
            case protocol.Failure():
                error_type = WorkerTimeoutError if message.timed_out else RequestFailedError
                self._answer(message.number, error_type(self._runner.mask(message.message)))
            case protocol.Pushed():
                self._notify(self._on_event, msgpack.decode(message.event, type=self._event_type))
            case protocol.Logged():
                text = self._runner.mask(message.message)
                logging.getLogger(message.logger).log(message.level, "%s", text)

    def _notify(self, callback: Callable[..., None], *arguments: object) -> None:
        try:
            callback(*arguments)
        except Exception:  # A driver's bug must not end the supervision.
            log.exception("internal error in a callback of the %s worker", self._name)

    def _answer(self, number: int, outcome: Raw | WorkerError) -> None:
        with contextlib.suppress(KeyError, asyncio.InvalidStateError):
            self._calls[number].set_result(outcome)

    def _fail_sent_calls(self, reason: str) -> None:
        for number, answer in self._calls.items():
            if number in self._unsent or answer.done():
                continue
            if request := self._repeatable.pop(number, None):
                self._unsent[number] = request
                self._fail_fast.add(number)
            else:
                self._answer(number, WorkerLostError(reason))

    def _send_calls(self) -> None:
        if self._ready.is_set():
            self._send(b"".join(self._unsent.values()))
            self._unsent.clear()

    def _send(self, data: bytes) -> None:
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(data)

    def _timeout_error(self, timeout_s: float) -> WorkerTimeoutError:
        message = f"no answer in {timeout_s:g} s"
        if not self._ready.is_set():
            message += f": {self._last_failure or f'the {self._name} worker is starting'}"
        return WorkerTimeoutError(message)
