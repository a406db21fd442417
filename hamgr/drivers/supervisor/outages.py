"""Tells whether a database on which a service depends is known to be unavailable (rule 12.24)."""

import time
from collections.abc import Callable

from hamgr.drivers.settings import DriversConfig, ServiceKey
from hamgr.model.database.state import State
from hamgr.model.database.summary import BLOCKED, WRITE_ERROR, Summary
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import GroupName

RECOVERY_S = 10.0
"""The time that an application gets to reconnect, and to answer the requests that have queued."""


class DatabaseOutages:
    """Judges by the heartbeats and, where this node has them, by the reports of the members."""

    def __init__(
        self,
        topology: Callable[[], ClusterTopology],
        summary: Callable[[ServiceKey], Summary | None],
    ) -> None:
        self._topology = topology
        self._summary = summary
        self._databases: dict[ServiceKey, tuple[ServiceKey, ...]] = {}
        """The databases that each service needs. The service name "" stands for its whole group."""
        self._excused_until: dict[ServiceKey, float] = {}

    def configure(self, config: DriversConfig) -> None:
        """Find the dependencies. In its own group, a database serves only the later services."""
        self._databases = {(group, ""): each for group, each in config.databases.items()}
        earlier: set[ServiceKey] = set()
        for service in config.services:
            needed = config.databases.get(service.group, ())
            if service.key not in needed:
                self._databases[service.key] = tuple(
                    key for key in needed if key[0] != service.group or key in earlier
                )
            earlier.add(service.key)

    def affects(self, group: GroupName, service: str) -> bool:
        """Return whether a database of a service, or of a whole group, is unavailable now."""
        needed = self._databases.get((group, service), ())
        return any(self._is_blocked(key) or self._is_down(key[0]) for key in needed)

    def excuses(self, group: GroupName, service: str) -> bool:
        """Return whether a failure that has just been seen is no reason to restart a service."""
        if self.affects(group, service):
            self._excused_until[group, service] = time.monotonic() + RECOVERY_S
        return time.monotonic() < self._excused_until.get((group, service), 0)

    def _is_blocked(self, key: ServiceKey) -> bool:
        members = (self._summary(key) or Summary()).members
        primaries = [each.details for each in members if each.state is State.PRIMARY]
        return bool(primaries) and all(BLOCKED in each or WRITE_ERROR in each for each in primaries)

    def _is_down(self, group: GroupName) -> bool:
        topology = self._topology()
        instances = None if group in topology.maintenance else topology.instances(group)
        return bool(instances) and not any(each.up for each in instances or ())
