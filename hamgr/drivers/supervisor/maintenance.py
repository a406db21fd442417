"""Runs the monitors of groups in maintenance, for the status and the role endpoints (rule 22.5).

The engine never gets these results, so they cause no recovery.
"""

import asyncio
import dataclasses
import itertools
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from msgspec.structs import replace

from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.drivers.base import Driver
from hamgr.drivers.settings import Monitor, ServiceConfig, ServiceKey
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceAnswered
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import SECOND, NodeName, ObservedState, ServiceAction
from hamgr.ports import ServiceDetails

POLL_INTERVAL_S = 0.5
FIRST_RUN = 1 << 62
"""The engine numbers its actions upwards from 1, and the cleanup downwards from -1."""
REASON = "maintenance"
"""The `RunService.reason` of these monitors."""


@dataclasses.dataclass
class _Observation:
    """What the monitors of one service have found in the current maintenance."""

    state: ObservedState = ObservedState.UNKNOWN
    problem: str = ""
    failures: int = 0
    due: float = 0.0
    """The monotonic time in seconds of the next monitor, or of the running one's timeout."""
    run: int = 0
    """The running monitor whose result counts, or 0."""


class MaintenanceMonitors:
    """Monitors the local services that should run. The engine's actions take precedence."""

    def __init__(
        self,
        node: NodeName,
        topology: Callable[[], ClusterTopology],
        run: Callable[[RunService], None],
        cancel: Callable[[int], None],
    ) -> None:
        """`run` must call `begin`, and pass the answer to `take_answer`, as for any action."""
        self._node = node
        self._topology = topology
        self._run = run
        self._cancel = cancel
        self._services: dict[ServiceKey, tuple[ServiceConfig[Any], Monitor]] = {}
        self._observations: dict[ServiceKey, _Observation] = {}
        self._actions: dict[int, RunService] = {}
        self._numbers = itertools.count(FIRST_RUN)
        self._timer: asyncio.TimerHandle | None = None

    def configure(self, services: Iterable[ServiceConfig[Any]]) -> None:
        """Replace the services, as `monitored_services` yields them."""
        self._services = {each.key: (each, each.monitor) for each in services if each.monitor}
        self._retain(self._services)

    def start(self) -> None:
        """Watch for maintenance. Call this again when the drivers of new services have started."""
        self.close()
        self._poll()

    def close(self) -> None:
        """Begin no further monitors. The drivers abort the running ones."""
        if self._timer is not None:
            self._timer.cancel()

    def begin(self, effect: RunService) -> None:
        """Record that an action begins, and abort a monitor that it would overlap."""
        self._actions[effect.run] = effect
        observation = self._observations.get((effect.group, effect.service))
        if observation is not None and observation.run != effect.run:
            self._abort(observation)

    def take_answer(self, event: ServiceAnswered) -> bool:
        """Return whether an answer belongs to a monitor of this class, and consume it."""
        effect = self._actions.pop(event.run, None)
        observation = self._observations.get((event.group, event.service))
        if effect is not None and observation is not None and observation.run == event.run:
            self._record(observation, effect, event)
        return event.run >= FIRST_RUN

    def amend(self, service: ServiceKey, details: ServiceDetails) -> ServiceDetails:
        """Return a driver's details with the monitor's result. The driver sees a stop sooner."""
        observation = self._observations.get(service, _Observation())
        if observation.state is ObservedState.UNKNOWN or details.observed is ObservedState.STOPPED:
            return details
        problem = details.problem or observation.problem
        return replace(details, observed=observation.state, problem=problem)

    def _poll(self) -> None:
        if not self._services:
            return
        self._timer = asyncio.get_running_loop().call_later(
            until_next_period(POLL_INTERVAL_S), self._poll
        )
        topology = self._topology()
        instances = {
            key: instance
            for key, (service, _) in self._services.items()
            if service.group in topology.maintenance
            for instance in topology.instances(service.group) or ()
            if instance.node == self._node
            and (instance.up or (service.promotable and not instance.leaving))
        }
        self._retain(instances)
        busy = {(each.group, each.service) for each in self._actions.values()}
        for key, instance in instances.items():
            observation = self._observations.setdefault(key, _Observation())
            if key not in busy and time.monotonic() >= observation.due:
                effect = RunService(
                    run=next(self._numbers),
                    group=key[0],
                    service=key[1],
                    action=ServiceAction.MONITOR,
                    epoch=instance.epoch,
                    timeout=self._services[key][1].timeout,
                    active=instance.up,
                    reason=REASON,
                )
                observation.run = effect.run
                observation.due = time.monotonic() + effect.timeout / SECOND
                self._run(effect)

    def _retain(self, services: Iterable[ServiceKey]) -> None:
        for key in self._observations.keys() - services:
            self._abort(self._observations.pop(key))

    def _abort(self, observation: _Observation) -> None:
        if run := observation.run:
            observation.run = 0
            observation.due = 0.0
            self._cancel(run)

    def _record(self, seen: _Observation, effect: RunService, event: ServiceAnswered) -> None:
        service, monitor = self._services[event.group, event.service]
        now = time.monotonic()
        fall = max(monitor.fall, monitor.fall_on_timeout if now >= seen.due else 0)
        seen.run = 0
        seen.due = now + monitor.interval / SECOND
        seen.failures = 0 if event.ok else seen.failures + 1
        if event.ok:
            is_primary = service.promotable and effect.active
            seen.state = ObservedState.PROMOTED if is_primary else ObservedState.STARTED
            seen.problem = ""
        elif seen.failures >= fall:
            is_stopped = event.found is ObservedState.STOPPED
            seen.state = ObservedState.STOPPED if is_stopped else ObservedState.FAILED
            seen.problem = f"its monitor fails, and maintenance prevents a recovery: {event.reason}"


def monitored_services(driver: Driver[Any]) -> Iterator[ServiceConfig[Any]]:
    """Yield the services that may be monitored in maintenance, with their effective `monitor`."""
    for service in filter(driver.is_monitored_in_maintenance, driver.services.values()):
        yield dataclasses.replace(service, monitor=service.monitor or driver.default_monitor)
