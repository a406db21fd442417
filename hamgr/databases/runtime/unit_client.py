"""A worker's access to its server's unit. The worker is not root, so it asks the agent."""

import asyncio
import itertools
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from hamgr.databases.runtime.messages import (
    BlockPeers,
    Configure,
    ReadJournal,
    StartUnit,
    UnitAnswer,
    UnitRequest,
)
from hamgr.databases.runtime.system import ServerError

START_TIMEOUT_S = 60.0
BLOCK_TIMEOUT_S = 20.0
JOURNAL_TIMEOUT_S = 3.0
JOURNAL_WINDOW_S = 60.0
"""The age up to which lines of the log may explain why a server has exited."""


class UnitClient:
    """Sends the requests that `unit_worker.UnitWorker` serves."""

    def __init__(self, push: Callable[[Struct], None]) -> None:
        self._push = push
        self._numbers = itertools.count()
        self._answers: dict[int, asyncio.Future[str]] = {}
        self._start: asyncio.Future[str] | None = None
        self._started_at = 0.0

    async def start(self, argv: Sequence[str]) -> None:
        """Run a command as the unit, and return when it has been executed. Raises ServerError."""
        self._started_at = time.time()
        answer = self._start = self._ask(StartUnit(next(self._numbers), tuple(argv)))
        await self.wait_for_start()
        if error := answer.result() if answer.done() else "the agent did not start the server":
            raise ServerError(error)

    async def wait_for_start(self) -> None:
        """Wait for the last `start`, which continues even if its caller was cancelled."""
        if self._start is not None:
            await asyncio.wait([self._start], timeout=START_TIMEOUT_S)
            self._start = None

    async def block_peers(self, is_blocked: bool) -> None:
        """See `BlockPeers`. Calls take effect in their order. Raises ServerError."""
        answer = self._ask(BlockPeers(next(self._numbers), is_blocked))
        await asyncio.wait([answer], timeout=BLOCK_TIMEOUT_S)
        if error := answer.result() if answer.done() else "the agent does not answer":
            raise ServerError(f"cannot filter the connections to the other members: {error}")

    async def journal(self, since: float = 0.0) -> str:
        """Return the last server's recent log from a Unix time on, or "" after a timeout."""
        since = max(since, self._started_at, time.time() - JOURNAL_WINDOW_S)
        with suppress(TimeoutError):
            answer = self._ask(ReadJournal(next(self._numbers), since))
            return await asyncio.wait_for(answer, JOURNAL_TIMEOUT_S)
        return ""

    def receive(self, answer: UnitAnswer) -> None:
        """Handle the agent's answer. The request may have come from another thread."""

        def resolve(future: asyncio.Future[str]) -> None:
            with suppress(asyncio.InvalidStateError):
                future.set_result(answer.text)

        if (future := self._answers.pop(answer.number, None)) is not None:
            future.get_loop().call_soon_threadsafe(resolve, future)

    def _ask(self, request: UnitRequest) -> "asyncio.Future[str]":
        answer = self._answers[request.number] = asyncio.get_running_loop().create_future()
        self._push(request)
        return answer


def log_command(configure: Configure) -> str:
    """Return the command that shows the server's log, for messages."""
    return f"`journalctl -u {Path(configure.cgroup).name}`"
