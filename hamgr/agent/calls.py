"""Writes and actions that the agent issues itself, outside the engine.

These calls get negative numbers, so that their results cannot be confused with the results of the
engine's effects.
"""

import asyncio
from itertools import count

from hamgr.model.effects import Op, Write
from hamgr.model.events import DeviceAnswered, Event, ServiceAnswered, WriteAnswered
from hamgr.model.types import Outcome
from hamgr.ports import Coordinator

Result = WriteAnswered | ServiceAnswered | DeviceAnswered


class PendingCalls:
    """Matches result events with the agent's own asynchronous calls, such as ZooKeeper writes."""

    def __init__(self) -> None:
        self._numbers = count(-1, -1)
        self._waiting: dict[int, asyncio.Future[Result]] = {}

    def register(self) -> tuple[int, asyncio.Future[Result]]:
        """Return the number to use for a new call, and a future for its result."""
        number = next(self._numbers)
        result: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._waiting[number] = result
        return number, result

    def resolve(self, event: Event) -> bool:
        """Pass a result event to the call that waits for it.

        Returns False if the event answers no such call and must go to the engine instead.
        """
        if not isinstance(event, Result):
            return False
        number = event.write if isinstance(event, WriteAnswered) else event.run
        if number >= 0:
            return False
        result = self._waiting.pop(number, None)
        if result is not None and not result.done():
            result.set_result(event)
        return True

    async def write(self, coordinator: Coordinator, *ops: Op) -> Outcome:
        """Submit a ZooKeeper transaction and return its outcome."""
        number, result = self.register()
        coordinator.write(Write(write=number, ops=ops))
        event = await result
        assert isinstance(event, WriteAnswered), "unexpected result type for a write"
        return event.outcome
