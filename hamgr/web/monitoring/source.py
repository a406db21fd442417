"""An asynchronous client for the agent's status sockets, with a short-lived cache."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec

from hamgr.client import agent
from hamgr.client.agent import AgentDown, AgentError, AgentRefused
from hamgr.control import API_SOCKET, MONITOR_SOCKET, AgentStatus
from hamgr.model.types import MILLISECOND, Duration, Instant

TIMEOUT_S = 1.0
"""An agent that takes longer to answer counts as frozen."""
AGE_MAX: Duration = 100 * MILLISECOND
_REPLY_BYTES_MAX = 64 << 20


class AgentSource:
    """The local agent, as seen by an unprivileged process."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._latest: AgentStatus | AgentDown = AgentDown("the agent has not been asked yet")
        self._fresh_until: Instant = 0
        self._query: asyncio.Task[None] | None = None

    async def local_status(self) -> AgentStatus:
        """Return a status that is at most AGE_MAX old. Raises AgentDown.

        Concurrent callers share one query, so the load on the agent does not depend on the number
        of HTTP requests.
        """
        if time.monotonic_ns() >= self._fresh_until:
            if self._query is None or self._query.done():
                self._query = asyncio.create_task(self._refresh())
            await asyncio.shield(self._query)
        if isinstance(self._latest, AgentDown):
            raise AgentDown(str(self._latest))
        return self._latest

    async def call(self, command: object, timeout_s: float = TIMEOUT_S) -> dict[str, Any]:
        """Return the agent's final reply to a command. Raises AgentDown or AgentRefused."""
        return await self._exchange(command, timeout_s, MONITOR_SOCKET)

    async def forward(self, command: object, timeout_s: float = TIMEOUT_S) -> dict[str, Any]:
        """Like `call`, for a command that an HTTP client has caused. It cannot delay a `call`."""
        return await self._exchange(command, timeout_s, API_SOCKET)

    async def _exchange(self, command: object, timeout_s: float, socket: str) -> dict[str, Any]:
        try:
            async with asyncio.timeout(timeout_s), self._connection(socket) as (reader, writer):
                writer.write(msgspec.json.encode(command) + b"\n")
                while "progress" in (reply := msgspec.json.decode(await reader.readline())):
                    pass
        except TimeoutError:
            raise AgentDown(f"the agent did not respond within {timeout_s:g} s") from None
        except OSError as error:
            raise AgentDown(
                f"cannot connect to the agent at {self._run_dir / socket}: {error.strerror}"
            ) from None
        except ValueError:
            raise AgentDown("the agent closed the connection without responding") from None
        if "error" in reply:
            raise AgentRefused(reply["error"], reply.get("code", ""))
        return dict(reply)

    async def _refresh(self) -> None:
        try:
            self._latest = status = agent.decode_status(await self.call({"do": "status"}))
        except AgentError as error:
            self._latest = AgentDown(str(error))
            self._fresh_until = time.monotonic_ns() + AGE_MAX
            return
        # Ask again before the reported lease ends, because the agent has probably renewed it.
        lease_left = status.snapshot.lease_left if status.snapshot else 0
        lifetime = min(AGE_MAX, lease_left // 2) if lease_left > 0 else AGE_MAX
        self._fresh_until = status.timeline.now + lifetime

    @contextlib.asynccontextmanager
    async def _connection(
        self, socket: str
    ) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        path = self._run_dir / socket
        reader, writer = await asyncio.open_unix_connection(path, limit=_REPLY_BYTES_MAX)
        try:
            yield reader, writer
        finally:
            writer.close()
