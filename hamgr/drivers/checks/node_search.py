"""Looks for a node on which a service with one instance passes its `pool_checks` (rule 12.25).

No other instance shows whether a fault is local, so the group tries each node once. It then stays,
because the checked page may be the only one that fails.
"""

import asyncio
import time
from collections.abc import Callable

from hamgr.adapters.attributes.store import Attributes, Lifetime
from hamgr.drivers.checks.instances import POLL_S, PROPAGATION_S
from hamgr.drivers.checks.settings import CheckedService, broken_attribute, passing_attribute
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import CheckState, NodeName


class NodeSearch:
    """Marks this node as broken after a failure, while another node remains to be tried."""

    def __init__(
        self, node: NodeName, attributes: Attributes, topology: Callable[[], ClusterTopology]
    ) -> None:
        self._node = node
        self._attributes = attributes
        self._topology = topology
        self._searches: dict[CheckedService, asyncio.Task[None]] = {}

    def has_local_fault(self, service: CheckedService) -> bool:
        """Return whether a service failed when it last ran here, and then worked elsewhere."""
        return bool(self._attributes.get(self._node, _fault_attribute(service), Lifetime.FOREVER))

    def set_local_fault(self, service: CheckedService, *, is_set: bool) -> None:
        """Store that fact permanently, because neither a restart nor a reboot repairs code."""
        self._set(_fault_attribute(service), Lifetime.FOREVER, is_set=is_set)

    def close(self) -> None:
        """End the background work."""
        for task in self._searches.values():
            task.cancel()

    def publish(self, service: CheckedService, state: CheckState) -> None:
        """Announce the combined state of a service's `pool_checks`."""
        self._set(passing_attribute(service), is_set=state is CheckState.PASSING)
        self.set_local_fault(service, is_set=False)
        if state is CheckState.FAILING and service not in self._searches:
            self._searches[service] = asyncio.create_task(self._search(service))
        elif state in (CheckState.PASSING, CheckState.RECOVERING):
            if search := self._searches.pop(service, None):
                search.cancel()
            self.remove_old_marks(service)

    def remove_old_marks(self, service: CheckedService) -> None:
        """Remove the marks of a search that has ended, for example with an earlier agent."""
        if service not in self._searches:
            self._set(_tried_attribute(service), is_set=False)
            self._set(broken_attribute(service), is_set=False)

    async def _search(self, service: CheckedService) -> None:
        group, _ = service
        self._set(_tried_attribute(service), is_set=True)
        failed = set[NodeName]()
        unserved_at = time.monotonic()
        # An upgrade judges its new version itself, and a stopped group needs no node.
        while not self._topology().refuses_clients(group):
            instances = self._topology().instances(group) or ()
            tried = self._nodes_with(_tried_attribute(service))
            failed |= tried
            running = {each.node for each in instances if each.up}
            working = running & self._nodes_with(passing_attribute(service))
            # Wait before believing a pass, which may remain from the node's earlier turn.
            if not working:
                unserved_at = time.monotonic()
            elif time.monotonic() - unserved_at >= PROPAGATION_S:
                if working.isdisjoint(failed):
                    self.set_local_fault(service, is_set=True)
                break
            untried = {each.node for each in instances if each.eligible and not each.leaving}
            untried -= tried
            self._set(broken_attribute(service), is_set=bool(untried) and not working)
            await asyncio.sleep(POLL_S)
        del self._searches[service]
        self.remove_old_marks(service)

    def _nodes_with(self, name: str) -> set[NodeName]:
        nodes = self._topology().nodes
        return {node for node in nodes if self._attributes.get(node, name, Lifetime.REBOOT)}

    def _set(self, name: str, lifetime: Lifetime = Lifetime.REBOOT, *, is_set: bool) -> None:
        value = "1" if is_set else None
        if self._attributes.get(self._node, name, lifetime) != value:
            self._attributes.set(self._node, name, value, lifetime)


def _tried_attribute(service: CheckedService) -> str:
    return f"tried-{'@'.join(service)}"


def _fault_attribute(service: CheckedService) -> str:
    return f"faulty-{'@'.join(service)}"
