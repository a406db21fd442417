"""A simulated host: power, clock, disk, kernel, services, the deadman and the agent.

VIPs and services survive the death of both processes. Only the disk survives a power loss.
"""

from typing import Any

from hamgr.engine.cleanup import kill_delay, may_be_in_place
from hamgr.model.events import ServiceChanged
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    MILLISECOND,
    SECOND,
    Duration,
    GroupName,
    HardwareId,
    Instant,
    NodeName,
    ObservedState,
    ServiceName,
)
from tests.simulator.hosts.agent import SimulatedAgent
from tests.simulator.hosts.clock import Action, Clock
from tests.simulator.hosts.deadman import SimulatedDeadman
from tests.simulator.hosts.devices import FenceDevice
from tests.simulator.hosts.disk import Disk
from tests.simulator.hosts.environment import Environment, HostObserver, Version
from tests.simulator.hosts.kernel import Kernel
from tests.simulator.hosts.network import Datagram
from tests.simulator.hosts.services import Services
from tests.simulator.hosts.zookeeper import Server

RING_BUFFER = 64
"""The number of datagrams that the network card of a paused host queues."""

LOCK_RETRY: Duration = 20 * MILLISECOND
"""The interval at which a starting agent retries the run lock."""

REPLACEMENT_SHARE = 0.3
"""The share of boots after which a host has other hardware, as if it had been replaced."""


class Host:
    """One machine of the cluster."""

    def __init__(self, world: Environment, name: NodeName, machine: str = "") -> None:
        self.world = world
        self.name = name
        self.machine = machine or name
        """The host's name on the network. It differs from the node's name for a duplicate."""
        self.own_observer: HostObserver | None = None
        """Replaces the world's observer for a duplicate."""
        self.was_refused = False
        """The last agent exited because another machine ran as this node."""
        self.powered = True
        self.paused = False
        self.stays_down = False
        self.disk = Disk()
        self.boot_id = f"{name[-3:]}.0"
        self.hardware_id = self.boot_id
        self._boots = 0
        self.installed = world.spec
        """The local configuration file, used until the agent has stored an applied configuration.
        """
        self.version = Version(world.wire)
        """The installed hamgr version, used by the next agent that starts."""
        self.power_off_pending = False
        """Whether the fence device has reported the host as off while it is still running."""
        self.resumed_at: Instant = -1
        """The world time at which the host last resumed from a pause, or -1."""
        self.guarded_since: Instant = -1
        """The world time at which the host last ceased to be `unguarded`, or -1."""
        rng = world.rng(f"host/{name}")
        self.rng = rng
        self.device = FenceDevice(world.scheduler, self, world.rng(f"device/{name}"))
        drift = world.options.drift_ppm
        self.clock = Clock(
            world.scheduler,
            int((1 + 100 * rng.random()) * SECOND),
            int((2 * rng.random() - 1) * drift),
        )
        self.kernel = Kernel(self.clock, world.rng(f"kernel/{name}"), self._changed)
        self.services = Services(
            world.scheduler,
            world.rng(f"services/{name}"),
            self._changed,
            self.when_awake,
            self.report_exit,
        )
        for group in world.known_groups.values():
            self.services.register(group)
        self.deadman: SimulatedDeadman | None = None
        self.agent: SimulatedAgent | None = None
        self._asleep: list[tuple[Action, tuple[Any, ...]]] = []

    @property
    def observer(self) -> HostObserver:
        """The checker that is told what happens on this host."""
        return self.own_observer or self.world.observer

    def _group(self, name: GroupName) -> GroupSpec | None:
        """Return a group's definition, even if it has been removed from the configuration."""
        return self.world.known_groups.get(name)

    def active(self, group: GroupName) -> bool:
        """Return whether the group has a VIP, or a service that only one node may run, up or
        starting here.
        """
        return (
            self.kernel.has(group)
            or self.services.running(group)
            or (self.agent is not None and self.agent.is_adding(group))
        )

    def serving(self, group: GroupName) -> bool:
        """Return whether the group is fully up on this host, so that it can serve clients."""
        spec = self.world.spec.group(group)
        return (
            spec is not None
            and not self.paused
            and (self.kernel.has(group) or not spec.has_addresses)
            and self.services.is_fully_up(spec)
        )

    def in_place(self, group: GroupName) -> bool:
        """Return whether a group in maintenance may still have VIPs or services on this host."""
        return may_be_in_place(
            self._group(group), has_address=self.kernel.has(group), rebooted=self.disk.rebooted
        )

    @property
    def unguarded(self) -> bool:
        """Whether the host is on, but no process on it could stop a group if the lease expired."""
        agent_able = self.agent is not None and self.agent.is_running
        deadman_able = (
            self.deadman is not None and self.deadman.is_running and not self.deadman.idle
        )
        return self.powered and not (agent_able or deadman_able)

    def reaches(self, server: Server, to_server: bool) -> bool:
        """Return whether messages to (or from) a ZooKeeper server are delivered."""
        world = self.world
        if self.own_observer is not None:
            return server.up and self.powered
        if not (server.up and self.powered) or world.is_zookeeper_cut(self.name, server, to_server):
            return False
        if not server.host or server.host == self.name:
            return True
        if to_server:
            return world.can_reach(self.name, server.host)
        return world.can_reach(server.host, self.name)

    def start_agent(self) -> None:
        """Start the agent if the host is running and has none.

        If the previous agent's deadman (the process that removes VIPs on lease expiry) is frozen,
        the start waits, because that process holds the run lock and cannot handle SIGTERM.
        """
        if self.powered and self.deadman is not None and self.deadman.frozen:
            self.world.scheduler.after(LOCK_RETRY, self.start_agent)
        elif self.powered and not self.paused and self.agent is None:
            if self.unguarded:
                self.guarded_since = self.world.now
            self.was_refused = False
            self.agent = SimulatedAgent(self, self.world.rng(f"agent/{self.name}/{self.world.now}"))
            self.agent.start()

    def start_after_stop(self) -> None:
        """Start a new agent as soon as the current one has exited."""
        if self.powered and self.agent is not None:
            self.world.scheduler.after(LOCK_RETRY, self.start_after_stop)
        else:
            self.start_agent()

    def agent_gone(self) -> None:
        """Record that the agent has exited. Its deadman process still removes the VIPs on lease
        expiry.
        """
        self.agent = None
        if self.deadman is not None:
            self.deadman.fed = False
        self.observer.on_host_change(self.name)

    def report_exit(self, group: GroupName, service: ServiceName) -> None:
        """Notify the agent that a service has exited, as its driver does if it has no monitor."""
        services = self.world.known_groups[group].services
        is_monitored = any(each.name == service and each.monitor_interval for each in services)
        if self.agent is not None and not is_monitored:
            event = ServiceChanged(
                group=group, service=service, found=ObservedState.STOPPED, reason="it ended"
            )
            self.agent.in_process(self.agent.post, event)

    def crash_service(self, group: GroupName, service: ServiceName) -> None:
        """Make a service exit. Without a monitor, the driver reports the exit."""
        self.services.die(group, service)
        self.report_exit(group, service)

    def kill_agent(self) -> None:
        """Kill the agent, as SIGKILL does."""
        if self.agent is not None:
            if self.deadman is not None:
                self.deadman.idle = self.agent.engine is None
            self.agent.die(flush=True)
            self.agent_gone()

    def new_deadman(self) -> SimulatedDeadman:
        """Replace the deadman, the process that removes VIPs on lease expiry, and return the new
        one.

        The old process removes the VIPs as it exits, if it is able to run.
        """
        self.end_deadman(act=True)
        deadman = self.deadman = SimulatedDeadman(
            self.world.scheduler,
            self.clock,
            self.world.rng(f"switch/{self.name}/{self.world.now}"),
            self.deadman_fired,
        )
        return deadman

    def end_deadman(self, act: bool) -> None:
        """End the deadman, the process that removes VIPs on lease expiry.

        With `act` (as on SIGTERM), it removes the VIPs first. Otherwise it crashes without doing
        so.
        """
        if self.deadman is not None:
            if act and self.deadman.is_running:
                self.deadman.act()
            self.deadman.end()
            self.deadman = None
            self.observer.on_host_change(self.name)

    def deadman_fired(self, group: GroupName) -> None:
        """Remove a group's VIPs now and kill its services later, as the deadman process does when
        the lease expires (protocol rule 14).
        """
        self.world.note(self.name, f"DEADMAN fires for {group}")
        self.kernel.remove(group)
        within = self.world.stop_within[group]
        assert self.deadman is not None
        self.world.scheduler.after(
            kill_delay(within),
            self.when_awake,
            self._kill,
            group,
            self.deadman,
            self.deadman.disarmed[group],
        )

    def _kill(self, group: GroupName, deadman: SimulatedDeadman, disarmed: int) -> None:
        """Kill the group's services after lease expiry, unless the agent has stopped the group
        meanwhile.
        """
        if deadman.disarmed[group] == disarmed:
            if self.agent is not None:
                self.agent.cancel_kill(group)
            self.services.kill(group)

    def fence(self) -> None:
        """Power the host off on behalf of its fence device."""
        self.world.cut_power(self.name)

    def crash(self) -> None:
        """Cut the power, which ends all processes and removes all VIPs."""
        if not self.powered:
            return
        self.powered = self.paused = self.power_off_pending = False
        self.disk.rebooted = True
        if self.agent is not None:
            self.agent.die(flush=False)
            self.agent = None
        if self.deadman is not None:
            self.deadman.end()
            self.deadman = None
        self._asleep.clear()
        self.observer.on_resources_lost(self.name)
        self.kernel.power_off()
        self.services.power_off()
        if self.own_observer is None:
            self.world.power_changed(self.name)

    def boot(self) -> None:
        """Power the host on and start the agent after a short delay."""
        if self.powered or self.stays_down:
            return
        self.powered = True
        self._boots += 1
        self.boot_id = f"{self.name[-3:]}.{self._boots}"
        if self.world.rng(f"hardware/{self.name}/{self._boots}").random() < REPLACEMENT_SHARE:
            self.hardware_id = self.boot_id
        self.clock.restart(int((0.5 + self.rng.random()) * SECOND))
        self.world.power_changed(self.name)
        self.world.scheduler.after(
            int(self.rng.random() * 200 * MILLISECOND), self.when_awake, self.start_agent
        )

    def read_hardware_id(self) -> HardwareId:
        """Return the hardware ID. In every other boot, the second ring's interface is missing."""
        late = () if self._boots % 2 else (f"{self.hardware_id}+",)
        return HardwareId((self.hardware_id, *late))

    def pause(self) -> None:
        """Pause the whole host, including its clock, as a hypervisor does."""
        if self.powered and not self.paused:
            self.paused = True
            self.clock.stop()
            self._freeze(agent=True, deadman=True)
            self.world.power_changed(self.name)

    def wake(self, jump: bool = False) -> None:
        """Resume a paused host. With `jump`, its clock skips ahead by the length of the pause.

        Both occur in practice. A guest's CLOCK_MONOTONIC stops during suspension or migration, but
        jumps if its virtual CPUs were merely not scheduled.
        """
        if not self.paused:
            return
        self.paused = False
        self.resumed_at = self.world.now
        self.clock.go(jump)
        self.world.power_changed(self.name)
        asleep, self._asleep = self._asleep, []
        for action, args in asleep:
            self.when_awake(action, *args)
        self.thaw()

    def stall(self, agent: bool = True, deadman: bool = True) -> None:
        """Freeze the agent, the deadman or both. The kernel and the clock keep running."""
        self._freeze(agent, deadman)
        self.observer.on_host_change(self.name)

    def thaw(self) -> None:
        """Resume frozen processes, unless the whole host is paused."""
        if self.paused:
            return
        if self.unguarded:
            self.guarded_since = self.world.now
        if self.deadman is not None and self.deadman.frozen:
            self.deadman.thaw()
        if self.agent is not None and self.agent.frozen:
            self.agent.thaw()
        self.observer.on_host_change(self.name)

    def receive(self, datagram: Datagram, ring: int) -> None:
        """Pass a datagram to the agent, or queue it while the host is paused."""
        if self.agent is None or not self.powered:
            return
        if self.paused:
            if len(self._asleep) < RING_BUFFER:
                self._asleep.append((self.receive, (datagram, ring)))
            return
        self.agent.receive(datagram, ring)

    def when_awake(self, action: Action, *args: Any) -> None:
        """Run an action now, or on resume if the host is paused. A host that is off drops it."""
        if self.paused:
            self._asleep.append((action, args))
        elif self.powered:
            action(*args)

    def _freeze(self, agent: bool, deadman: bool) -> None:
        if agent and self.agent is not None:
            self.agent.freeze()
        if deadman and self.deadman is not None:
            self.deadman.freeze()

    def _changed(self, group: GroupName) -> None:
        self.observer.on_group_change(self.name, group)
