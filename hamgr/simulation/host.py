"""A simulated host: power, clock, disk, kernel, services, the deadman and the agent.

VIPs and services survive the death of both processes. Only the disk survives a power loss.
"""

from typing import Any

from hamgr.model.spec import GroupSpec
from hamgr.model.types import MILLISECOND, SECOND, Duration, GroupName, Instant, NodeName
from hamgr.simulation.agent import Agent
from hamgr.simulation.clock import Action, Clock
from hamgr.simulation.deadman import Switch
from hamgr.simulation.devices import FenceDevice
from hamgr.simulation.disk import Disk
from hamgr.simulation.environment import Environment
from hamgr.simulation.kernel import Kernel
from hamgr.simulation.network import Datagram
from hamgr.simulation.services import Services
from hamgr.simulation.versions import KEY, THIS, NewerWire
from hamgr.simulation.zookeeper import Server

RING_BUFFER = 64
"""The number of datagrams that the network card of a paused host queues."""

LOCK_RETRY: Duration = 20 * MILLISECOND
"""The interval at which a starting agent retries the run lock."""


class Host:
    """One machine of the cluster."""

    def __init__(self, world: Environment, name: NodeName) -> None:
        self.world = world
        self.name = name
        self.powered = True
        self.paused = False
        self.dead_for_good = False
        self.disk = Disk()
        self.installed = world.spec
        """The local configuration file, used until the agent has stored an applied configuration.
        """
        self.version = THIS
        """The installed hamgr version, used by the next agent that starts."""
        self.newer_wire = NewerWire(world.spec.name, [KEY])
        self.carrier = True
        self.condemned = False
        """Whether the fence device has reported the host as off while it is still running."""
        self.woken_at: Instant = -1
        """The world time at which the host last resumed from a pause, or -1."""
        self.helped_at: Instant = -1
        """The world time at which the host last ceased to be `unguarded`, or -1."""
        rng = world.rng(f"host/{name}")
        self.rng = rng
        self.device = FenceDevice(world.scheduler, self, world.rng(f"device/{name}"))
        drift = world.scenario.drift_ppm
        self.clock = Clock(
            world.scheduler,
            int((1 + 100 * rng.random()) * SECOND),
            int((2 * rng.random() - 1) * drift),
        )
        self.kernel = Kernel(self.clock, world.rng(f"kernel/{name}"), self._changed)
        self.services = Services(
            world.scheduler, world.rng(f"services/{name}"), self._changed, self.when_awake
        )
        for group in world.known_groups.values():
            self.services.learn(group)
        self.switch: Switch | None = None
        self.agent: Agent | None = None
        self._asleep: list[tuple[Action, tuple[Any, ...]]] = []

    def _group(self, name: GroupName) -> GroupSpec | None:
        """Return a group's definition, even if it has been removed from the configuration."""
        return self.world.known_groups.get(name)

    def active(self, group: GroupName) -> bool:
        """Return whether any VIP or exclusive service of the group is present or starting here."""
        return (
            self.kernel.has(group)
            or self.services.running(group)
            or (self.agent is not None and self.agent.claiming(group))
        )

    def serving(self, group: GroupName) -> bool:
        """Return whether the group is fully up on this host, so that it can serve clients."""
        spec = self.world.spec.group(group)
        return (
            spec is not None
            and not self.paused
            and (self.kernel.has(group) or not spec.has_addresses)
            and self.services.at_top(spec)
        )

    def in_place(self, group: GroupName) -> bool:
        """Return whether VIPs or services of the group may have been left by maintenance."""
        spec = self._group(group)
        services = spec is not None and (bool(spec.services) or not spec.has_addresses)
        return self.kernel.has(group) or (services and not self.disk.rebooted)

    @property
    def helpless(self) -> bool:
        """Whether the host is on, but neither the agent nor the deadman can stop a group."""
        agent_able = self.agent is not None and self.agent.able
        switch_able = self.switch is not None and self.switch.able and not self.switch.idle
        return self.powered and not (agent_able or switch_able)

    def reaches(self, server: Server, to_server: bool) -> bool:
        """Return whether messages to (or from) a ZooKeeper server are delivered."""
        world = self.world
        if not (server.up and self.powered) or world.is_zookeeper_cut(self.name, server, to_server):
            return False
        if not server.host or server.host == self.name:
            return True
        if to_server:
            return world.can_reach(self.name, server.host)
        return world.can_reach(server.host, self.name)

    def start_agent(self) -> None:
        """Start the agent if the host is running and has none.

        A frozen deadman holds the run lock and cannot handle SIGTERM, so the start waits for it.
        """
        if self.powered and self.switch is not None and self.switch.frozen:
            self.world.scheduler.after(LOCK_RETRY, self.start_agent)
        elif self.powered and not self.paused and self.agent is None:
            if self.helpless:
                self.helped_at = self.world.now
            self.agent = Agent(self, self.world.rng(f"agent/{self.name}/{self.world.now}"))
            self.agent.start()

    def start_after_stop(self) -> None:
        """Start a new agent as soon as the current one has exited."""
        if self.powered and self.agent is not None:
            self.world.scheduler.after(LOCK_RETRY, self.start_after_stop)
        else:
            self.start_agent()

    def agent_gone(self) -> None:
        """Record that the agent process has exited. The deadman keeps running."""
        self.agent = None
        if self.switch is not None:
            self.switch.fed = False
        self.world.observer.on_host_change(self.name)

    def kill_agent(self) -> None:
        """Kill the agent, as SIGKILL does."""
        if self.agent is not None:
            if self.switch is not None:
                self.switch.idle = self.agent.engine is None
            self.agent.die(flush=True)
            self.agent_gone()

    def new_switch(self) -> Switch:
        """Terminate the current deadman, which fires if it can, and return a new one."""
        self.end_switch(act=True)
        switch = self.switch = Switch(
            self.world.scheduler,
            self.clock,
            self.world.rng(f"switch/{self.name}/{self.world.now}"),
            self.cut_off,
        )
        return switch

    def end_switch(self, act: bool) -> None:
        """End the deadman process. With `act` (SIGTERM) it fires first; a crash does not."""
        if self.switch is not None:
            if act and self.switch.able:
                self.switch.act()
            self.switch.end()
            self.switch = None
            self.world.observer.on_host_change(self.name)

    def cut_off(self, group: GroupName) -> None:
        """Remove a group's VIPs for the deadman, and kill its services later (rule 14)."""
        self.world.note(self.name, f"DEADMAN fires for {group}")
        self.kernel.remove(group)
        within = self.world.stop_within[group]
        assert self.switch is not None
        self.world.scheduler.after(
            within * 9 // 10,
            self.when_awake,
            self._kill,
            group,
            self.switch,
            self.switch.disarmed[group],
        )

    def _kill(self, group: GroupName, switch: Switch, disarmed: int) -> None:
        """Kill the group's services, unless it has stopped since the deadman fired."""
        if switch.disarmed[group] == disarmed:
            self.services.kill(group)

    def fence(self) -> None:
        """Power the host off on behalf of its fence device."""
        self.world.cut_power(self.name)

    def crash(self) -> None:
        """Cut the power, which ends all processes and removes all VIPs."""
        if not self.powered:
            return
        self.powered = self.paused = self.condemned = False
        self.disk.rebooted = True
        if self.agent is not None:
            self.agent.die(flush=False)
            self.agent = None
        if self.switch is not None:
            self.switch.end()
            self.switch = None
        self._asleep.clear()
        self.world.observer.on_resources_lost(self.name)
        self.kernel.power_off()
        self.services.power_off()
        self.world.power_changed(self.name)

    def boot(self) -> None:
        """Power the host on and start the agent after a short delay."""
        if self.powered or self.dead_for_good:
            return
        self.powered = True
        self.clock.restart(int((0.5 + self.rng.random()) * SECOND))
        self.world.power_changed(self.name)
        self.world.scheduler.after(
            int(self.rng.random() * 200 * MILLISECOND), self.when_awake, self.start_agent
        )

    def pause(self) -> None:
        """Pause the whole host, including its clock, as a hypervisor does."""
        if self.powered and not self.paused:
            self.paused = True
            self.clock.stop()
            self._freeze(agent=True, switch=True)
            self.world.power_changed(self.name)

    def wake(self, jump: bool = False) -> None:
        """Resume a paused host. With `jump`, its clock skips ahead by the length of the pause.

        Both occur in practice. A guest's CLOCK_MONOTONIC stops during suspension or migration, but
        jumps if its virtual CPUs were merely not scheduled.
        """
        if not self.paused:
            return
        self.paused = False
        self.woken_at = self.world.now
        self.clock.go(jump)
        self.world.power_changed(self.name)
        asleep, self._asleep = self._asleep, []
        for action, args in asleep:
            self.when_awake(action, *args)
        self.thaw()

    def stall(self, agent: bool = True, switch: bool = True) -> None:
        """Freeze the agent, the deadman or both. The kernel and the clock keep running."""
        self._freeze(agent, switch)
        self.world.observer.on_host_change(self.name)

    def thaw(self) -> None:
        """Resume frozen processes, unless the whole host is paused."""
        if self.paused:
            return
        if self.helpless:
            self.helped_at = self.world.now
        if self.switch is not None and self.switch.frozen:
            self.switch.thaw()
        if self.agent is not None and self.agent.frozen:
            self.agent.thaw()
        self.world.observer.on_host_change(self.name)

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

    def _freeze(self, agent: bool, switch: bool) -> None:
        if agent and self.agent is not None:
            self.agent.freeze()
        if switch and self.switch is not None:
            self.switch.freeze()

    def _changed(self, group: GroupName) -> None:
        self.world.observer.on_group_change(self.name, group)
