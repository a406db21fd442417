"""A bounded queue for the requests that need the agent or a thread."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from litestar.exceptions import ServiceUnavailableException

WAITING_MAX = 8


class RequestQueue:
    """Lets a fixed number of requests run, and at most WAITING_MAX wait."""

    def __init__(self, running_max: int) -> None:
        self._running = asyncio.Semaphore(running_max)
        self._room = running_max + WAITING_MAX

    @contextlib.asynccontextmanager
    async def admitted(self) -> AsyncIterator[None]:
        """Wait until the request may run. Raises ServiceUnavailableException if too many wait."""
        if not self._room:
            raise ServiceUnavailableException(
                "too many requests of this kind are waiting; try again later",
                headers={"Retry-After": "1"},
            )
        self._room -= 1
        try:
            async with self._running:
                yield
        finally:
            self._room += 1
