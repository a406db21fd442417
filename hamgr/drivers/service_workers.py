"""The worker processes of a driver that needs one for each service."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Generic, TypeVar

from hamgr.adapters.process.worker import Worker
from hamgr.drivers.settings import ServiceKey

WorkerT = TypeVar("WorkerT", bound=Worker)


class ServiceWorkers(Generic[WorkerT]):
    """Creates each worker on first use, and runs `keep_informed` for it until it is removed."""

    def __init__(
        self,
        create: Callable[[ServiceKey], WorkerT],
        keep_informed: Callable[[ServiceKey, WorkerT], Awaitable[None]],
    ) -> None:
        self._create = create
        self._keep_informed = keep_informed
        self._workers: dict[ServiceKey, WorkerT] = {}
        self._tasks: dict[ServiceKey, asyncio.Task[None]] = {}

    def get(self, key: ServiceKey) -> WorkerT | None:
        """Return the service's worker, or None if it has none or `close` has been called."""
        return self._workers[key] if key in self._tasks else None

    def ensure(self, key: ServiceKey) -> WorkerT:
        """Return the service's worker, and create it if necessary."""
        if key not in self._workers:
            self._workers[key] = worker = self._create(key)
            self._tasks[key] = asyncio.create_task(self._run(key, worker))
        return self._workers[key]

    def problems(self) -> dict[ServiceKey, str]:
        """Return the value for `Driver.worker_problems`."""
        return {key: worker.problem for key, worker in self._workers.items() if worker.problem}

    def retain(self, keys: Collection[ServiceKey]) -> None:
        """End the workers of all other services, without waiting for them."""
        for key in self._tasks.keys() - keys:
            self._tasks.pop(key).cancel()
            del self._workers[key]

    async def close(self) -> None:
        """End all workers. An action that is still in progress gets no second worker."""
        tasks = self._tasks.values()
        self._tasks = {}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, key: ServiceKey, worker: WorkerT) -> None:
        try:
            await self._keep_informed(key, worker)
        finally:
            with suppress(asyncio.CancelledError):
                await worker.close()
