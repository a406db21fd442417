"""The services of a document, each by its own driver. Implements the port Services."""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from hamgr.adapters.process import cgroup
from hamgr.adapters.process.client import cgroup_name
from hamgr.attributes.persistence import AttributeFile
from hamgr.attributes.replication import ConfiguredAttributes, SharedAttributes
from hamgr.attributes.store import Lifetime
from hamgr.config.schema import COMMANDS, Config, Service
from hamgr.config.specs import OCF_MONITOR
from hamgr.control import Attribute, AttributesCommand
from hamgr.drivers.hook import Action, HookDriver
from hamgr.drivers.ocf.agent import ResourceAgent
from hamgr.drivers.ocf.driver import OcfDriver
from hamgr.drivers.ocf.peers import ClusterTopology, ServiceLocations
from hamgr.drivers.systemd import SystemdDriver
from hamgr.engine.engine import Engine
from hamgr.engine.view import ClusterView
from hamgr.model.effects import NotifyReplicas, RunService
from hamgr.model.events import Event, ServiceAnswered
from hamgr.model.records import UNPLANNED
from hamgr.model.types import Epoch, GroupName, Instant, MemberState, NodeName, ServiceName
from hamgr.ports import Post

Key = tuple[GroupName, ServiceName]
log = logging.getLogger(__name__)


class Driver(Protocol):
    """What every driver does: see ports.Services."""

    async def start(self) -> None:
        """Prepare to run actions. Raises OSError."""

    def run(self, effect: RunService) -> None:
        """Start the action; exactly one ServiceAnswered follows."""

    def cancel(self, run: int) -> None:
        """Kill a run that is going on."""

    async def close(self) -> None:
        """Kill whatever still runs."""


class Drivers:
    """Hands each action to the driver of its service."""

    def __init__(
        self,
        node: NodeName,
        document: Config,
        post: Post,
        attributes: SharedAttributes,
        state_dir: Path,
    ) -> None:
        """state_dir: where programs may run, for the commands that resource agents call."""
        self._post = post
        cluster = document.cluster.name
        mount = cgroup.mount_point()
        self._has_control_groups = mount is not None
        home = mount / cgroup.current() if mount is not None else None
        self._hooks = HookDriver(cluster, node, _commands(document), self._took, home)
        self._units = SystemdDriver(units(document), self._took)
        self._attributes = attributes
        self._agents = OcfDriver(
            cluster,
            node,
            agents(document),
            self._took,
            directory=state_dir / "ocf",
            attributes=attributes,
            home=home,
        )
        self._drivers: dict[str, Driver] = {
            "hook": self._hooks,
            "systemd": self._units,
            "ocf": self._agents,
        }
        self._of = _drivers(document)
        self._running: dict[int, Driver] = {}

    def configure(self, document: Config) -> None:
        """Go by another document from the next action on. Start anew: it may need more."""
        self._hooks.configure(_commands(document))
        self._units.configure(units(document))
        self._agents.configure(agents(document))
        self._attributes.configure(given(document))
        self._of = _drivers(document)

    async def start(self) -> None:
        """Prepare all drivers. Raises OSError with what the first one says that cannot."""
        for driver in self._drivers.values():
            await driver.start()

    def run(self, effect: RunService) -> None:
        """Start the action; exactly one ServiceAnswered follows."""
        driver = self._drivers[self._of[effect.group, effect.service]]
        self._running[effect.run] = driver
        driver.run(effect)

    def cancel(self, run: int) -> None:
        """Kill a run that is going on."""
        if run in self._running:
            self._running[run].cancel(run)

    def tell(self, effect: NotifyReplicas) -> None:
        """Tell the replicas of a group here what has become of another node's."""
        self._agents.tell(effect)

    def retell(self) -> None:
        """Post again what a new engine does not know: scores and attributes."""
        self._agents.retell()

    def attributes(self, ask: AttributesCommand) -> tuple[Attribute, ...]:
        """Change an attribute, if one is named, and return all of that node.

        Raises AttributeRefused.
        """
        if ask.name:
            lifetime = Lifetime.REBOOT if ask.reboot else Lifetime.FOREVER
            self._attributes.set(ask.node, ask.name, ask.value, lifetime)
        return tuple(
            Attribute(name=name, value=value, kept=kept)
            for name, value, kept in self._attributes.listing(ask.node)
        )

    def control_groups(self, group: GroupName) -> tuple[str, ...]:
        """Return what holds the processes of a group's services, below the directory of all."""
        ours = any(key[0] == group and driver != "systemd" for key, driver in self._of.items())
        found = [f"{cgroup.current()}/{cgroup_name(group)}".lstrip("/")] if ours else []
        return (*found, *self._units.control_groups(group)) if self._has_control_groups else ()

    def kill(self, group: GroupName) -> None:
        """End all processes of a group's services."""
        mount = cgroup.mount_point()
        for lever in (mount / path / "cgroup.kill" for path in self.control_groups(group) if mount):
            if lever.exists():
                log.warning(
                    "%s of group %s has not stopped in its time, and is killed", lever.parent, group
                )
                lever.write_text("1")

    def see(self, look: Callable[[], ClusterTopology]) -> None:
        """Have resource agents see the cluster as this tells it, whenever they ask."""
        self._agents.see(look)
        self._attributes.online = lambda: look().online
        self._attributes.heard = lambda: look().heard

    def _took(self, event: Event) -> None:
        if isinstance(event, ServiceAnswered):
            self._running.pop(event.run, None)
        self._post(event)

    async def close(self) -> None:
        """Kill whatever still runs."""
        await asyncio.gather(*(driver.close() for driver in self._drivers.values()))
        await self._attributes.close()


def picture(engine: Engine, now: Instant) -> ClusterTopology:
    """Return what resource agents may know of the cluster, by what this node's engine knows."""
    view, nodes = engine.view, engine.view.spec.nodes
    return ClusterTopology(
        nodes=tuple(node.name for node in nodes),
        quorate=engine.lease_manager.is_valid(now),
        online=tuple(node.name for node in nodes if _lives(view, node.name, now)),
        heard=tuple(node.name for node in nodes if view.detector.is_reachable(node.name, now)),
        of=lambda group, service: _replicas(engine, group, service, now),
    )


def _lives(view: ClusterView, node: NodeName, now: Instant) -> bool:
    """Tell whether a node is up, also if only others hear it.

    To an agent a node that is offline has no primary: its replicas would elect another.
    """
    if view.detector.is_reachable(node, now):
        return True
    seen = view.members.get(node)
    return (
        seen is not None
        and seen.record.state in (MemberState.ZK_LEASE, MemberState.ONLINE)
        and not (
            view.evicted_by(node, seen.record.lease_id, now)
            or view.is_fenced(node, seen.record.lease_id)
        )
    )


def _replicas(
    engine: Engine, name: GroupName, service: ServiceName, now: Instant
) -> ServiceLocations:
    """Return where a service runs, by the word of each node, or else by the plan."""
    view = engine.view
    group = view.spec.group(name)
    spec = (
        next((one for one in group.services if one.name == service), None)
        if (group is not None)
        else None
    )
    if group is None or spec is None:
        return ServiceLocations()
    holder = view.planned.get(name, UNPLANNED).holder
    says = {node: _says(engine, node, name, now) for node in group.nodes if _lives(view, node, now)}
    active = tuple(
        node
        for node, (epoch, _) in says.items()
        if epoch and holder is not None and node == holder.node
    )
    resting = tuple(node for node, (_, fit) in says.items() if fit and node not in active)
    return ServiceLocations(
        possible=len(group.nodes),
        promoted=active if spec.promotable else (),
        unpromoted=resting if spec.promotable or group.clone else active,
    )


def _says(engine: Engine, node: NodeName, group: GroupName, now: Instant) -> tuple[Epoch, bool]:
    """Return under which epoch a node has a group active (0: it has not), and whether it is fit."""
    view = engine.view
    if node == engine.node:
        rights = engine.controller.groups.get(group)
        return (
            (rights.local.epoch, rights.eligibility.is_eligible(now))
            if rights is not None
            else (0, True)
        )
    said = view.detector.last_heartbeat(node, now)
    if said is not None:
        word = said.report(group)
        return (word.epoch, word.eligible) if word is not None else (0, True)
    holder = view.planned.get(group, UNPLANNED).holder
    has_it = holder is not None and holder.node == node and not view.has_released(holder, group)
    return (holder.epoch if holder is not None and has_it else 0), True


def shared_attributes(
    node: NodeName, document: Config, boot: str, state_dir: Path
) -> SharedAttributes:
    """Return the attributes of all nodes, as far as this one knows."""
    return SharedAttributes(node, given(document), boot, AttributeFile(state_dir))


def given(document: Config) -> ConfiguredAttributes:
    """Return the nodes, each with the attributes that the document gives it."""
    return {name: node.attributes for name, node in document.node.items()}


def services(document: Config) -> dict[Key, Service]:
    """Return every service of a document."""
    return {
        (name, service.name): service
        for name, group in document.group.items()
        for service in group.service
    }


def units(document: Config) -> dict[Key, str]:
    """Return the unit of each service that systemd runs."""
    return {
        key: service.unit
        for key, service in services(document).items()
        if service.driver == "systemd"
    }


def agents(document: Config) -> dict[Key, ResourceAgent]:
    """Return the resource agent of each service that has one."""
    return {
        key: ResourceAgent(
            name=service.agent,
            parameters=service.parameters,
            promotable=service.promotable,
            check_level=service.check_level,
            everywhere=document.group[key[0]].mode == "clone",
            notify=service.promotable and service.notify is not False,
            interval=int((service.monitor or OCF_MONITOR).interval),
        )
        for key, service in services(document).items()
        if service.driver == "ocf"
    }


def _drivers(document: Config) -> dict[Key, str]:
    return {key: service.driver for key, service in services(document).items()}


def _commands(document: Config) -> dict[Action, tuple[str, ...]]:
    commands: dict[Action, tuple[str, ...]] = {}
    for key, service in services(document).items():
        for action in COMMANDS:
            if command := getattr(service, action):
                commands[Action(*key, action)] = command
        if service.monitor is not None and service.monitor.command:
            commands[Action(*key, "monitor")] = service.monitor.command
    return commands
