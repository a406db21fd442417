"""What the instances of a clone tell each other about their checks (rules 12.25 and 12.26).

They use node attributes. No safety rule depends on these, so a late value costs only requests.
"""

import asyncio
import time
from collections.abc import Callable
from enum import StrEnum, auto

from hamgr.adapters.attributes.store import Attributes, Lifetime
from hamgr.drivers.checks.settings import CheckedService, broken_attribute, passing_attribute
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import CheckState, NodeName

POLL_S = 1.0
BROKEN_AFTER_S = 10.0
"""The nodes notice a shared fault, and its end, a few samples apart. This time exceeds that."""
PROPAGATION_S = 3.0
"""The time in which an attribute reaches the other nodes, also without ZooKeeper."""
TURN_S = 180.0
"""The longest time for which a restart that does not finish delays the next node's."""


class _Restart(StrEnum):
    WAITING = auto()
    RUNNING = auto()


class CloneInstances:
    """Publishes the state of this node's instances, and compares it with that of the others."""

    def __init__(
        self, node: NodeName, attributes: Attributes, topology: Callable[[], ClusterTopology]
    ) -> None:
        self._node = node
        self._attributes = attributes
        self._topology = topology
        self._comparisons: dict[CheckedService, asyncio.Task[None]] = {}
        self._restarts: dict[CheckedService, asyncio.Task[None]] = {}

    def close(self) -> None:
        """End the background work."""
        for task in (*self._comparisons.values(), *self._restarts.values()):
            task.cancel()

    def publish(self, service: CheckedService, state: CheckState) -> None:
        """Announce the combined state of a service's `pool_checks`.

        PENDING withdraws a pass, but not a failure: a restart does not repair broken code.
        """
        passes = state is CheckState.PASSING
        self._set(passing_attribute(service), "1" if passes else None)
        if passes:
            self._set(broken_attribute(service), None)
            if comparison := self._comparisons.pop(service, None):
                comparison.cancel()
        elif state is not CheckState.PENDING and service not in self._comparisons:
            self._comparisons[service] = asyncio.create_task(self._compare(service))

    async def _compare(self, service: CheckedService) -> None:
        """Mark the failing instance as broken for as long as another one works."""
        shared_at = time.monotonic()
        while True:
            is_shared = not self._passes_elsewhere(service)
            if is_shared:
                shared_at = time.monotonic()
            is_broken = not is_shared and time.monotonic() - shared_at >= BROKEN_AFTER_S
            self._set(broken_attribute(service), "1" if is_broken else None)
            await asyncio.sleep(POLL_S)

    def _passes_elsewhere(self, service: CheckedService) -> bool:
        group, _ = service
        instances = self._topology().instances(group) or ()
        name = passing_attribute(service)
        return any(each.up and self._get(each.node, name) for each in instances)

    def restart_in_turn(
        self, service: CheckedService, is_hung: Callable[[], bool], restart: Callable[[], None]
    ) -> None:
        """Call `restart` when no other node restarts the service, if it is still hung then."""
        if service not in self._restarts or self._restarts[service].done():
            turn = self._take_turn(service, is_hung, restart)
            self._restarts[service] = asyncio.create_task(turn)

    def end_turn(self, service: CheckedService) -> None:
        """Let the next node restart, because the start on this node has ended."""
        if turn := self._restarts.pop(service, None):
            turn.cancel()
        self._set(_restart_attribute(service), None)

    async def _take_turn(
        self, service: CheckedService, is_hung: Callable[[], bool], restart: Callable[[], None]
    ) -> None:
        name = _restart_attribute(service)
        # Of two nodes that ask at the same time, each sees the other's request after this pause.
        self._set(name, _Restart.WAITING)
        await asyncio.sleep(PROPAGATION_S)
        # An agent that has crashed in its turn leaves its attribute behind, so the wait is bounded.
        deadline = time.monotonic() + TURN_S * len(self._topology().nodes)
        while is_hung():
            if self._is_next(name) or time.monotonic() > deadline:
                self._set(name, _Restart.RUNNING)
                restart()
                await asyncio.sleep(TURN_S)
                break
            await asyncio.sleep(POLL_S)
        self._set(name, None)

    def _is_next(self, name: str) -> bool:
        for node in self._topology().reachable:
            state = self._get(node, name)
            if state == _Restart.RUNNING or (state == _Restart.WAITING and node < self._node):
                return False
        return True

    def _get(self, node: NodeName, name: str) -> str | None:
        return self._attributes.get(node, name, Lifetime.REBOOT)

    def _set(self, name: str, value: str | None) -> None:
        if self._get(self._node, name) != value:
            self._attributes.set(self._node, name, value and str(value), Lifetime.REBOOT)


def _restart_attribute(service: CheckedService) -> str:
    return f"restart-{'@'.join(service)}"
