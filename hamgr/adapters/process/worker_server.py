"""The main program of a worker process (see `worker`), and the base class of its handlers.

The argument is the handler's class as "module:class". Standard input is the socket to the agent.
"""

import asyncio
import contextlib
import logging
import os
import socket
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from importlib import import_module
from queue import SimpleQueue
from typing import Any, ClassVar, TypeVar

from msgspec import Struct, msgpack

from hamgr.adapters.process import worker_protocol as protocol

THREADS_MAX = 256
"""Number of threads at which the worker exits, because blocking calls are evidently hung."""

_IDLE_THREADS_MAX = 8
_CANCEL_AGAIN_S = 1.0

ResultT = TypeVar("ResultT")

_waiting: set[asyncio.Task[Any] | None] = set()
"""The tasks that are in `wait_for_thread`."""


class Handler(ABC):
    """Serves the requests of one worker process. Its log records appear in the agent's log."""

    request_type: ClassVar[Any]
    """The type of the requests: one struct, or a union of structs that have `tag=True`."""
    preload: ClassVar[tuple[str, ...]] = ()
    """Modules that requests import because they need an optional library. The worker tries them
    at startup. On a busy machine, a later import would be taken for a hang."""

    def __init__(self, push: Callable[[Struct], None]) -> None:
        """`push` sends an event to the agent, from any thread. The event loop is running."""
        self.push = push

    @abstractmethod
    async def handle(self, request: Any) -> object:
        """Return the result of a request, as any value that msgspec can encode.

        Each request runs in its own task, which is cancelled at the request's deadline. An
        exception reaches the caller as RequestFailedError. Use `run_blocking` for blocking calls:
        the agent replaces a worker whose event loop is blocked.
        """


class _Threads:
    """Reuses threads, because starting one costs more than most calls. No call is ever queued."""

    def __init__(self) -> None:
        self._idle: list[SimpleQueue[tuple[Callable[[], Any], Future[Any]]]] = []
        """The inbox of each thread that waits for a call."""
        os.register_at_fork(after_in_child=self._idle.clear)

    def submit(self, function: Callable[[], ResultT]) -> Future[ResultT]:
        outcome: Future[ResultT] = Future()
        try:
            inbox = self._idle.pop()
        except IndexError:
            if threading.active_count() >= THREADS_MAX:
                os.write(2, f"{THREADS_MAX} blocking calls have not returned\n".encode())
                os._exit(1)
            inbox = SimpleQueue()
            threading.Thread(target=self._serve, args=(inbox,), daemon=True).start()
        inbox.put((function, outcome))
        return outcome

    def _serve(self, inbox: SimpleQueue[tuple[Callable[[], Any], Future[Any]]]) -> None:
        is_kept = True
        while is_kept:
            function, outcome = inbox.get()
            try:
                finish = partial(outcome.set_result, function())
            except BaseException as error:
                finish = partial(outcome.set_exception, error)
            is_kept = len(self._idle) < _IDLE_THREADS_MAX
            if is_kept:
                self._idle.append(inbox)
            finish()
            del function, outcome, finish  # They may refer to a connection or to much memory.


_threads = _Threads()


async def run_blocking(function: Callable[[], ResultT]) -> ResultT:
    """Call a blocking function in a thread that has no other work, and return its result.

    A thread cannot be stopped, so a cancellation or timeout takes effect only when the function has
    returned. Until then the task keeps its locks, and nothing that follows the task can use the
    same connection or files. A caller that must not wait uses `abandonable` or `interrupt`.
    Unlike with `asyncio.to_thread`, a hung call never delays an unrelated one.
    """
    return await wait_for_thread(_threads.submit(function))


async def wait_for_thread(
    outcome: Future[ResultT], on_cancel: Callable[[], object] = lambda: None
) -> ResultT:
    """Return the result of another thread. Raise a cancellation only when the thread has one.

    `on_cancel` is called at the first cancellation.
    """
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    ended = asyncio.Event()

    def wake(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # The loop has closed.
            loop.call_soon_threadsafe(ended.set)

    outcome.add_done_callback(wake)
    cancellation: asyncio.CancelledError | None = None
    _waiting.add(task)
    try:
        while not ended.is_set():
            try:
                await ended.wait()
            except asyncio.CancelledError as error:
                if cancellation is None:
                    on_cancel()
                cancellation = error
    finally:
        _waiting.discard(task)
    if cancellation is not None:
        raise cancellation
    return outcome.result()


async def abandonable(work: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Return the result of `work`. On a cancellation, cancel it without waiting for its end.

    `work` may then still be in a blocking call. It must therefore take its locks by itself, or
    use nothing that the caller's next steps use.
    """
    task = asyncio.create_task(work)
    task.add_done_callback(_ignore_outcome)
    try:
        await asyncio.wait([task])
        return task.result()
    finally:
        task.cancel()


async def interrupt(task: asyncio.Task[Any]) -> None:
    """Cancel a task, and wait until it has ended or only waits for the end of a blocking call."""
    while task.cancel() and task not in _waiting:  # A library may ignore one cancellation.
        await asyncio.wait([task], timeout=_CANCEL_AGAIN_S)


def _ignore_outcome(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging an exception that nobody waits for."""
    if not future.cancelled():
        future.exception()


class _Server(logging.Handler):
    """Runs the calls of the agent, and sends it results, events and log records."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._writer = writer
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record)[: protocol.MESSAGE_BYTES_MAX // 8]
        self._send(protocol.Logged(record.name, record.levelno, text))

    async def serve(self, reader: asyncio.StreamReader, handler_type: type[Handler]) -> None:
        handler = handler_type(lambda event: self._send(protocol.Pushed(protocol.raw(event))))
        while True:
            try:
                message = await protocol.receive(reader, protocol.ToWorker)
            except (EOFError, OSError):
                return
            if isinstance(message, protocol.Call):
                self._begin(handler, message)
            elif isinstance(message, protocol.Ping):
                self._send(message)
            elif task := self._tasks.get(message.number):
                task.cancel()

    def _begin(self, handler: Handler, call: protocol.Call) -> None:
        task = self._tasks[call.number] = asyncio.create_task(self._run(handler, call))
        task.add_done_callback(lambda _: self._tasks.pop(call.number))

    async def _run(self, handler: Handler, call: protocol.Call) -> None:
        remaining_s = call.deadline - time.monotonic()
        if remaining_s <= 0:
            self._send(protocol.Failure(call.number, "", timed_out=True))
            return
        limit = asyncio.timeout(remaining_s)
        try:
            async with limit:
                request = msgpack.decode(call.request, type=handler.request_type)
                result = await handler.handle(request)
            self._send(protocol.Reply(call.number, protocol.raw(result)))
        except Exception as error:
            self._send(protocol.Failure(call.number, str(error) or repr(error), limit.expired()))

    def _send(self, message: protocol.ToAgent) -> None:
        with contextlib.suppress(RuntimeError):  # The loop has closed.
            self._loop.call_soon_threadsafe(self._writer.write, protocol.frame(message))


async def _main(handler: str) -> None:
    # Child processes must not inherit the socket as their standard input.
    agent = socket.socket(fileno=os.dup(0))
    with open(os.devnull, "rb") as null:  # noqa: ASYNC230
        os.dup2(null.fileno(), 0)
    reader, writer = await asyncio.open_unix_connection(sock=agent)
    server = _Server(writer)
    logging.basicConfig(level=logging.INFO, format="%(message)s", handlers=[server])
    module, _, name = handler.partition(":")
    handler_type: type[Handler] = getattr(import_module(module), name)
    for optional in handler_type.preload:
        with contextlib.suppress(ImportError):  # The request reports what to install.
            import_module(optional)
    await server.serve(reader, handler_type)
    os._exit(0)  # An orderly exit would wait for hung threads and tasks.


def main(handler: str) -> None:
    """Serve the agent with the handler "module:class". The process exits when the agent closes."""
    asyncio.run(_main(handler))


if __name__ == "__main__":
    main(sys.argv[1])
