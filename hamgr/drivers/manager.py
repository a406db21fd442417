"""Routes service actions to their drivers. Implements the port `Services`."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from hamgr.adapters.process import cgroup
from hamgr.adapters.process.client import CommandRunner
from hamgr.attributes.replication import SharedAttributes
from hamgr.attributes.store import SCORE_PREFIX, Attributes, Lifetime
from hamgr.control import Attribute, AttributesCommand
from hamgr.drivers import registry
from hamgr.drivers.base import Driver, DriverContext
from hamgr.drivers.settings import DriversConfig
from hamgr.model.effects import NotifyReplicas, RunService
from hamgr.model.events import AttributeChanged, Event, ServiceAnswered
from hamgr.model.topology import ClusterTopology, single_node_topology
from hamgr.model.types import GroupName, NodeName
from hamgr.ports import Post

log = logging.getLogger(__name__)


class DriverManager:
    """Owns one instance of each driver in use, and the node attributes that they share."""

    def __init__(
        self,
        node: NodeName,
        config: DriversConfig,
        post: Post,
        attributes: SharedAttributes,
        state_dir: Path,
    ) -> None:
        """Create the drivers. Each gets a subdirectory of `state_dir` that is named after it."""
        self._node = node
        self._post = post
        self._attributes = attributes
        self._state_dir = state_dir
        self._topology: Callable[[], ClusterTopology] = partial(single_node_topology, node)
        self._cgroup_mount = cgroup.mount_point()
        self._drivers: dict[str, Driver[Any]] = {}
        self._running: dict[int, Driver[Any]] = {}
        """The driver of each action in progress, by `RunService.run`."""
        self._configure_drivers(config)
        forward_attribute_changes(node, attributes, post)

    def configure(self, config: DriversConfig) -> None:
        """Apply a configuration from the next action on. Call `start` if services were added."""
        self._configure_drivers(config)
        self._attributes.configure(config.node_attributes)

    def set_topology_source(self, topology: Callable[[], ClusterTopology]) -> None:
        """Set the function that gives drivers and attributes their view of the cluster."""
        self._topology = topology
        self._attributes.online = lambda: topology().online
        self._attributes.reachable = lambda: topology().reachable

    async def start(self) -> None:
        """Prepare all drivers to run actions. Raises the OSError of the first driver that fails."""
        for driver in list(self._drivers.values()):
            await driver.start()

    def run(self, effect: RunService) -> None:
        """Begin an action. Exactly one ServiceAnswered event follows."""
        driver = self._driver_of[effect.group, effect.service]
        self._running[effect.run] = driver
        driver.run(effect)

    def cancel(self, run: int) -> None:
        """Abort an action if it is still in progress."""
        if run in self._running:
            self._running[run].cancel(run)

    def notify_replicas(self, effect: NotifyReplicas) -> None:
        """Notify all drivers that a group was promoted or demoted on another node."""
        for driver in self._drivers.values():
            driver.notify(effect)

    def repost_state(self) -> None:
        """Post all scores and local attributes again, for a new engine."""
        for driver in self._drivers.values():
            driver.replay_scores()
        replay_attributes(self._node, self._attributes, self._post)

    def attributes(self, request: AttributesCommand) -> tuple[Attribute, ...]:
        """Set the attribute that the request names, if any, and return all attributes of the node.

        Raises InvalidAttributeError.
        """
        if request.name:
            lifetime = Lifetime.REBOOT if request.reboot else Lifetime.FOREVER
            self._attributes.set(request.node, request.name, request.value, lifetime)
        return tuple(
            Attribute(name=name, value=value, kept=source)
            for name, value, source in self._attributes.listing(request.node)
        )

    def control_groups(self, group: GroupName) -> tuple[str, ...]:
        """Return the control groups of a group's services, relative to the cgroup2 mount point."""
        if self._cgroup_mount is None:
            return ()
        paths = (path for driver in self._drivers.values() for path in driver.control_groups(group))
        return tuple(dict.fromkeys(paths))

    def kill(self, group: GroupName) -> None:
        """Kill all processes of a group's services."""
        if self._cgroup_mount is None:
            return
        for path in self.control_groups(group):
            kill_file = self._cgroup_mount / path / "cgroup.kill"
            if kill_file.exists():
                log.warning(
                    "group %s did not stop in time; killing all processes in %s",
                    group,
                    kill_file.parent,
                )
                kill_file.write_text("1")

    async def close(self) -> None:
        """Abort all actions in progress and write the attributes to disk."""
        await asyncio.gather(*(driver.close() for driver in self._drivers.values()))
        await self._attributes.close()

    def _configure_drivers(self, config: DriversConfig) -> None:
        services = registry.by_driver(config.services)
        for name in services:
            if name not in self._drivers:
                self._drivers[name] = registry.load(name)(self._context(config.cluster, name))
        # A driver without services is kept, because it may still have actions in progress.
        for name, driver in self._drivers.items():
            driver.configure(services.get(name, ()))
        self._driver_of = {
            service.key: self._drivers[service.driver] for service in config.services
        }

    def _context(self, cluster: str, driver: str) -> DriverContext:
        mount = self._cgroup_mount
        return DriverContext(
            cluster=cluster,
            node=self._node,
            post=self._on_event,
            attributes=self._attributes,
            topology=self._current_topology,
            runner=CommandRunner(None if mount is None else mount / cgroup.current()),
            state_dir=self._state_dir / driver,
        )

    def _current_topology(self) -> ClusterTopology:
        return self._topology()

    def _on_event(self, event: Event) -> None:
        if isinstance(event, ServiceAnswered):
            self._running.pop(event.run, None)
        self._post(event)


def forward_attribute_changes(node: NodeName, attributes: Attributes, post: Post) -> None:
    """Post AttributeChanged whenever an attribute of `node` changes.

    Promotion scores are excluded, because drivers report them as ServiceScored.
    """

    def on_change(owner: NodeName, name: str, value: str | None) -> None:
        if owner == node and not name.startswith(SCORE_PREFIX):
            post(AttributeChanged(name=name, value=value))

    attributes.listen(on_change)


def replay_attributes(node: NodeName, attributes: Attributes, post: Post) -> None:
    """Post AttributeChanged for every attribute that `node` currently has."""
    for name, value in attributes.of(node).items():
        post(AttributeChanged(name=name, value=value))
