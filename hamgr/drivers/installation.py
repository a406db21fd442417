"""Makes a node ineligible while a service is not installed on it (rule 12.12).

Nothing monitors a stopped service, so a missing package would otherwise show only in a failover. A
service that was found once is only reported if it disappears: a package upgrade can remove its
files for a moment, which must not move a running group.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection

from hamgr.adapters.attributes.store import INFINITY
from hamgr.drivers.settings import ServiceKey

POLL_INTERVAL_S = 2.0
RECHECK_INTERVAL_S = 10.0


class InstallationWatch:
    """Reports a negative score for each missing service, until that service appears."""

    def __init__(
        self,
        find_error: Callable[[ServiceKey], Awaitable[str | None]],
        report_score: Callable[[ServiceKey, int, str], None],
    ) -> None:
        """`find_error` returns why a service cannot be started on this node, or None."""
        self._find_error, self._report_score = find_error, report_score
        self._tasks: dict[ServiceKey, asyncio.Task[None]] = {}
        self.removed: dict[ServiceKey, str] = {}
        """The error of each service that has disappeared."""

    def add(self, service: ServiceKey, *, is_found: bool = False) -> None:
        """Begin to examine a service, unless it has been added before."""
        if service not in self._tasks:
            self._tasks[service] = asyncio.create_task(self._watch(service, is_found))

    def retain(self, services: Collection[ServiceKey]) -> None:
        """Forget all other services."""
        for service in self._tasks.keys() - set(services):
            self._tasks.pop(service).cancel()
            self.removed.pop(service, None)

    async def _watch(self, service: ServiceKey, is_found: bool) -> None:
        was_missing = False
        while not is_found and (error := await self._find_error(service)):
            # This is repeated, because the engine may not know a new service yet.
            self._report_score(service, -INFINITY, error)
            was_missing = True
            await asyncio.sleep(POLL_INTERVAL_S)
        if was_missing:
            self._report_score(service, 0, "")
        while True:
            await asyncio.sleep(POLL_INTERVAL_S if service in self.removed else RECHECK_INTERVAL_S)
            if error := await self._find_error(service):
                self.removed[service] = error
            else:
                self.removed.pop(service, None)
