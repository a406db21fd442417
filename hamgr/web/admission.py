"""A bounded queue for the requests that need the agent or a thread."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextvars import ContextVar

from litestar.exceptions import ServiceUnavailableException

WAITING_MAX = 8
RESERVE = 32
"""The further places for clients with few requests, which another client's flood cannot take."""
RESERVE_PER_CLIENT = 2
"""A client with fewer requests than this can use the reserve."""
client_address = ContextVar("client_address", default="")
"""The IP address from which the current request has come."""


class RequestQueue:
    """Lets a fixed number of requests run, and a limited number wait."""

    def __init__(self, running_max: int) -> None:
        self._running = asyncio.Semaphore(running_max)
        self._room = running_max + WAITING_MAX
        self._clients: list[str] = []

    @contextlib.asynccontextmanager
    async def admitted(self) -> AsyncIterator[None]:
        """Wait until the request may run. Raises ServiceUnavailableException if too many wait."""
        client = client_address.get()
        reserve = RESERVE if self._clients.count(client) < RESERVE_PER_CLIENT else 0
        if len(self._clients) >= self._room + reserve:
            raise ServiceUnavailableException(
                "too many requests of this kind are waiting; try again later",
                headers={"Retry-After": "1"},
            )
        self._clients.append(client)
        try:
            async with self._running:
                yield
        finally:
            self._clients.remove(client)
