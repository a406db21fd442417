"""The parts of the simulation that a host and its agent depend on.

Hosts call back into the cluster and its observer, which in turn inspect the hosts. The
base classes and the protocol in this module keep that dependency out of the import graph.
"""

import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from hamgr.engine.engine import Engine
from hamgr.model.codec import HeartbeatCodec
from hamgr.model.effects import Effect, Log, RunDevice, Write
from hamgr.model.events import Event
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import Duration, Epoch, GroupName, HardwareId, Instant, NodeName
from tests.simulator.hosts.clock import Clock, Scheduler
from tests.simulator.hosts.deadman import SimulatedDeadman
from tests.simulator.hosts.devices import FenceDevice
from tests.simulator.hosts.disk import Disk
from tests.simulator.hosts.kernel import Kernel
from tests.simulator.hosts.network import Datagram, Network
from tests.simulator.hosts.services import Services
from tests.simulator.hosts.zookeeper import Ensemble, Server

MakeEngine = Callable[..., Any]

KEY = b"the key of a simulated cluster.."


class EnvironmentOptions(NamedTuple):
    """The properties of a simulated cluster that its configuration does not determine."""

    servers: tuple[NodeName, ...]
    """The node of each ZooKeeper server, or "" for a dedicated machine."""
    make_engine: MakeEngine = Engine
    rings: int = 1
    drift_ppm: int = 0
    """The maximum deviation of each clock's rate from world time."""
    encodes: bool = True
    """Whether heartbeats are encoded, signed and decoded, instead of passed as objects."""


class Version:
    """The formats in which one version of hamgr sends heartbeats and writes records."""

    number = 1

    def __init__(self, wire: HeartbeatCodec) -> None:
        self.wire = wire

    def convert(self, write: Write) -> Write:
        """Return a ZooKeeper transaction as this version would write it."""
        return write


class HostObserver:
    """Receives notice of everything that happens on a host. By default, it does nothing."""

    def on_incarnation(self, node: NodeName) -> None:
        """Record that the node is about to create a new engine."""

    def on_event(self, node: NodeName, event: Event) -> None:
        """Record an event before the node's engine handles it."""

    def on_effect(self, node: NodeName, effect: Effect) -> None:
        """Check the invariants before a node executes an action on a group's VIPs or services."""

    def on_heartbeat(self, node: NodeName, heartbeat: Heartbeat) -> None:
        """Check a heartbeat that the node sends."""

    def on_write(self, node: NodeName, write: Write) -> None:
        """Record a transaction that the node sends to ZooKeeper."""

    def on_start(self, node: NodeName, group: GroupName, epoch: Epoch) -> None:
        """Check that the node may add a group's VIPs or start its service with this epoch (fencing
        token).
        """

    def on_group_change(self, node: NodeName, group: GroupName) -> None:
        """Check a group after its VIPs or services have changed on the node."""

    def on_host_change(self, node: NodeName) -> None:
        """Check all groups after the node's power or process state has changed."""

    def on_resources_lost(self, node: NodeName) -> None:
        """Record that a fault has removed the node's VIPs or services."""

    def on_fence_request(self, node: NodeName, fence: RunDevice) -> None:
        """Check the node's request to power off another node."""

    def on_fence_start(self, node: NodeName, target: NodeName) -> None:
        """Check that fencing is still needed when its delay has passed and the power-off begins."""


class Environment(ABC):
    """State that all hosts share: virtual time, the network, ZooKeeper and the configuration."""

    observer: HostObserver
    """Set by the subclass before the first agent starts."""

    def __init__(self, spec: ClusterSpec, options: EnvironmentOptions) -> None:
        self.options = options
        self.spec = spec
        """The configuration that was last written to ZooKeeper."""
        self.known_groups = {group.name: group for group in spec.groups}
        """The latest definition of every group, including groups that have been removed."""
        self.scheduler = Scheduler()
        self.zookeeper_slowness: dict[NodeName, Duration] = {}
        """The maximum extra delay of messages between each node and ZooKeeper."""
        self.zookeeper_cuts: dict[tuple[NodeName, bool], int] = {}
        """The number of faults that cut each (node, direction); True is towards the servers."""
        self.wire = HeartbeatCodec(spec.name, [KEY])
        self.network = Network(self.scheduler, self.rng("network"), options.rings, self.deliver)
        self.ensemble = Ensemble(
            self.scheduler, self.rng("zookeeper"), options.servers, self.can_reach
        )
        self.fence_devices: dict[NodeName, FenceDevice] = {}
        """The fence device of every host, including hosts that are no longer configured."""
        self.stop_within: dict[GroupName, Duration] = {}
        """The largest `stop_within` that each group has had in any configuration."""

    @property
    def now(self) -> Instant:
        """The current time on the simulation's global clock."""
        return self.scheduler.now

    def group_names(self) -> tuple[GroupName, ...]:
        """Return the names of all current and removed groups."""
        return tuple(self.known_groups)

    def is_zookeeper_cut(self, node: NodeName, server: Server, to_server: bool) -> bool:
        """Return whether a fault blocks the node's ZooKeeper traffic in the given direction."""
        del server
        return (node, to_server) in self.zookeeper_cuts

    @abstractmethod
    def rng(self, stream: str) -> random.Random:
        """Return the random generator with the given name."""

    @abstractmethod
    def can_reach(self, sender: NodeName, receiver: NodeName) -> bool:
        """Return whether TCP segments from `sender` reach `receiver`."""

    @abstractmethod
    def deliver(self, receiver: NodeName, datagram: Datagram, ring: int) -> None:
        """Pass a heartbeat datagram to its destination host."""

    @abstractmethod
    def power_changed(self, node: NodeName) -> None:
        """Update ZooKeeper and the observer after a host crashed, booted, paused or resumed."""

    @abstractmethod
    def cut_power(self, node: NodeName) -> None:
        """Power off a host on behalf of its fence device."""

    @abstractmethod
    def note(self, node: NodeName, text: str) -> None:
        """Add an entry to the timeline, if one is being recorded."""

    @abstractmethod
    def report(self, node: NodeName, effect: Log) -> None:
        """Handle a log message from the node's engine."""


class AgentHost(Protocol):
    """The host, as seen by the agent that runs on it. `Host` documents the members."""

    world: Environment
    name: NodeName
    machine: str
    was_refused: bool
    boot_id: str
    clock: Clock
    disk: Disk
    kernel: Kernel
    services: Services
    deadman: SimulatedDeadman | None
    installed: ClusterSpec
    version: Version

    def read_hardware_id(self) -> HardwareId:
        """Return the hardware ID as the agent finds it in this boot."""

    @property
    def observer(self) -> HostObserver:
        """The checker that is told what happens on this host."""

    def in_place(self, group: GroupName) -> bool:
        """Return whether a group in maintenance may still have VIPs or services on this host."""

    def reaches(self, server: Server, to_server: bool) -> bool:
        """Return whether messages to (or from) a ZooKeeper server are delivered."""

    def new_deadman(self) -> SimulatedDeadman:
        """Replace the deadman, the process that removes VIPs on lease expiry, and return the new
        one.
        """

    def end_deadman(self, act: bool) -> None:
        """End the process that removes VIPs on lease expiry. With `act`, it removes them before it
        exits.
        """

    def agent_gone(self) -> None:
        """Record that the agent process has exited."""
