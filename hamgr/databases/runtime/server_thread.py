"""A second event loop for all code that touches the data disk.

Any access to a hung disk can block its thread indefinitely. The worker's own event loop must go on
voting, reporting the fault and answering the agent.
"""

import asyncio
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

from hamgr.adapters.process.worker_server import wait_for_thread

T = TypeVar("T")


class ServerThread:
    """Runs coroutines, and the tasks that they create, until the process exits."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, name="server", daemon=True).start()

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Return the result of `work`, or raise its exception.

        A cancellation is passed on, and takes effect only when `work` has ended. Otherwise an
        aborted action could overlap the next one.
        """
        tasks: list[asyncio.Task[T]] = []
        ended: Future[None] = Future()

        def begin() -> None:
            tasks.append(self._loop.create_task(work))
            tasks[0].add_done_callback(lambda _: ended.set_result(None))

        def cancel() -> None:
            tasks[0].cancel()

        self._loop.call_soon_threadsafe(begin)
        await wait_for_thread(ended, on_cancel=lambda: self._loop.call_soon_threadsafe(cancel))
        return tasks[0].result()
