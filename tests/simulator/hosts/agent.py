"""A simulated agent process: the real engine, with its effects executed on a simulated host.

As in the real agent, a wake-up delivers `LoopWasLate` first, then the tick, then the queued input.
"""

import random
from collections.abc import Callable
from typing import Any

from hamgr.adapters import deadman as deadman_adapter
from hamgr.engine.cleanup import kill_delay
from hamgr.model import effects as fx
from hamgr.model.events import (
    ConfigurationApplied,
    DeadlineSet,
    Event,
    HeartbeatReceived,
    LoopDelayed,
    MaintenanceSaved,
    RecordRead,
    ServiceAnswered,
    StopRequested,
    Tick,
)
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.types import (
    MICROSECOND,
    MILLISECOND,
    NEVER,
    DeviceAction,
    Duration,
    GroupName,
    Instant,
    NodeName,
    ObservedState,
)
from tests.simulator.hosts.addresses import SimulatedAddresses
from tests.simulator.hosts.clock import Action
from tests.simulator.hosts.config_changes import ConfigFollower, spec_of
from tests.simulator.hosts.disk import RETRY, DiskWriter
from tests.simulator.hosts.environment import AgentHost
from tests.simulator.hosts.network import Datagram
from tests.simulator.hosts.services import UPWARD
from tests.simulator.hosts.session import SimulatedSession

LATE: Duration = 5 * MILLISECOND
"""The delay of a tick above which the agent posts `LoopWasLate`."""
SOCKET_BUFFER = 200
"""The number of datagrams that the kernel queues for a frozen process."""
ACTIONS = frozenset(
    {
        fx.AddAddresses,
        fx.RemoveAddresses,
        fx.PinAddresses,
        fx.UnpinAddresses,
        fx.RunService,
        fx.SaveMaintenance,
    }
)
"""Effects that act on a group's VIPs or services."""
SPINS_MAX = 300
"""The number of consecutive ticks that may leave the engine's deadline in the past."""


class SimulatedAgent:
    """One simulated agent process. Each time it rejoins from scratch, it creates a new engine."""

    def __init__(self, host: AgentHost, rng: random.Random) -> None:
        self.host = host
        self.alive = True
        self.frozen = False
        self.frozen_at: Instant = -NEVER
        """The simulated time at which the process was last suspended, as by SIGSTOP."""
        self.thawed_at: Instant = -NEVER
        """The simulated time at which the process last resumed."""
        self.incarnation = 0
        self.started_at: Instant = host.world.now
        self.engine: Any = None
        self._world = host.world
        self.rng = self._rng = rng
        self.version = host.version
        self.disk_writer = DiskWriter(host.world.scheduler, rng, lambda: host.disk, self.in_process)
        self._config_follower = ConfigFollower(self, self._configure)
        self._wire = host.version.wire
        self._mailbox: list[tuple[Action, tuple[Any, ...]]] = []
        self._datagrams = 0
        self._timer = host.clock.timer(self._tick_due)
        self._due: Instant = 0
        self._spins = 0
        self._unconfirmed: list[int] = []  # deadline serials that the deadman has yet to confirm
        self._deadline: Instant = 0
        self._armed: list[GroupName] = []
        self._kills: dict[GroupName, Instant] = {}  # the lease expiry of each pending kill
        self._session: SimulatedSession | None = None
        self._addresses: SimulatedAddresses | None = None
        self._incarnation_floor, self._stopping = 0, False
        self._executors = self._make_executors()

    @property
    def is_running(self) -> bool:
        """Whether the process exists and is not frozen."""
        return self.alive and not self.frozen

    def is_adding(self, group: GroupName) -> bool:
        """Return whether the group's VIPs are being added."""
        return self._addresses is not None and self._addresses.is_adding(group)

    def start(self) -> None:
        """Start the agent: replace the deadman (the process that removes VIPs on lease expiry),
        clean up leftovers, and create the first engine.
        """
        self.host.new_deadman()
        self._clean_later()

    def stop(self) -> None:
        """Request a clean shutdown, as SIGTERM does."""
        self._stopping = True
        self.in_process(self.post, StopRequested(reason="shutdown requested"))

    def die(self, flush: bool) -> None:
        """End the process. With `flush`, ZooKeeper requests already sent may still arrive."""
        self.alive = False
        self._timer.cancel()
        self._end_incarnation(flush)

    def freeze(self) -> None:
        """Suspend the process, as SIGSTOP does."""
        if not self.frozen:
            self.frozen, self.frozen_at = True, self._world.now

    def thaw(self) -> None:
        """Resume the frozen process: deliver the overdue timer event, then the queued input in
        order.
        """
        self.frozen, self.thawed_at = False, self._world.now
        self._datagrams = 0
        if self.engine is not None:
            self._tick()
        mailbox, self._mailbox = self._mailbox, []
        for action, args in mailbox:
            self.in_process(action, *args)

    def receive(self, datagram: Datagram, ring: int) -> None:
        """Deliver a datagram to the engine, or queue it while the process is frozen."""
        if not self.frozen:
            self.post(HeartbeatReceived(heartbeat=self._read_datagram(datagram), ring=ring))
        elif self._datagrams < SOCKET_BUFFER:
            self._datagrams += 1
            self._mailbox.append((self.receive, (datagram, ring)))

    def unread(self) -> list[tuple[NodeName, int]]:
        """Return the sender and its agent run number (incarnation) for each heartbeat that waits in
        the frozen process's queue. Replies are omitted.
        """
        queued = [
            self._read_datagram(args[0]) for action, args in self._mailbox if action == self.receive
        ]
        return [
            (heartbeat.sender, heartbeat.incarnation)
            for heartbeat in queued
            if not heartbeat.is_reply
        ]

    def _read_datagram(self, datagram: Datagram) -> Heartbeat:
        if isinstance(datagram, Heartbeat):
            return datagram
        heartbeat = self._wire.decode(datagram, self.host.name)
        assert isinstance(heartbeat, Heartbeat), f"dropped as {heartbeat}"
        return heartbeat

    def in_process(self, action: Action, *args: Any) -> None:
        """Run an action now, or after `thaw` if the process is frozen. A dead process drops it."""
        if self.frozen:
            self._mailbox.append((action, args))
        elif self.alive:
            action(*args)

    def post(self, event: Event) -> None:
        """Pass an event to the engine and execute the actions that it returns."""
        if self.engine is not None and self.alive:
            self._handle(event, self.host.clock.now())

    def deadman_died(self) -> None:
        """Replace the crashed deadman, the process that removes VIPs on lease expiry.

        The new process is given the lease deadline and the groups to guard.
        """
        deadman = self.host.new_deadman()
        deadman.deadline = self._deadline  # the agent owns the shared page, so it survives
        for group in self._armed:
            deadman.arm(group)
        self._feed_deadman()

    def _handle(self, event: Event, now: Instant) -> None:
        engine = self.engine
        if isinstance(event, RecordRead):
            self._config_follower.read(event)
        observer, node = self.host.observer, self.host.name
        observer.on_event(node, event)
        for effect in engine.handle(event, now):
            kind = type(effect)
            if kind in ACTIONS:
                observer.on_effect(node, effect)
            self._executors[kind](effect)
            if self.engine is not engine:
                return
        due = max(engine.deadline(), now)
        if due != self._due or self._timer.instant != due:
            spread = 20 if self._rng.random() < 0.002 else 0.3
            self._timer.set(due, int(self._rng.random() * spread * 0.2 * MILLISECOND))
            self._due = due

    def _tick_due(self) -> None:
        if self.is_running and self.engine is not None:
            self._tick()

    def _tick(self) -> None:
        now = self.host.clock.now()
        lateness = now - self._due
        if lateness > LATE:
            self._handle(LoopDelayed(lateness=lateness), now)
        if self.engine is None:
            return
        self._handle(Tick(), now)
        self._spins = self._spins + 1 if self._due == now else 0
        assert self._spins < SPINS_MAX, "the engine's deadline stays in the past"

    def _clean_later(self) -> None:
        takes = int((1 + 30 * self._rng.random()) * MILLISECOND)
        self._world.scheduler.after(takes, self.in_process, self._clean)

    def _clean(self) -> None:
        if self._rng.random() < 0.02:
            return self._clean_later()
        kept = self.host.disk.maintenance
        for group in self._world.group_names():
            if group not in kept:
                self.host.kernel.remove(group)
                self.host.services.clean_up(group)
        return self._begin_incarnation()

    def _begin_incarnation(self) -> None:
        disk = self.host.disk
        if disk.full:  # the incarnation number must be stored before it is used
            self._world.scheduler.after(RETRY, self.in_process, self._begin_incarnation)
            return
        disk.incarnation = self.incarnation = max(disk.incarnation, self._incarnation_floor) + 1
        disk.maintenance = {
            group: epoch for group, epoch in disk.maintenance.items() if self.host.in_place(group)
        }
        world, host = self._world, self.host
        spec = host.installed if disk.document is None else spec_of(disk.document)
        names = tuple(world.fence_devices)  # every host, including those no longer configured
        self._addresses = SimulatedAddresses(
            world.scheduler, self._rng, host.kernel, self.post, self.in_process
        )
        now = host.clock.now()
        host.observer.on_incarnation(host.name)
        self.engine = world.options.make_engine(
            spec,
            host.name,
            self.incarnation,
            now,
            known_cluster=disk.facts[0],
            known_revision=disk.facts[1],
            in_place=dict(disk.maintenance),
            config_digest=disk.document.digest if disk.document is not None else "",
            version=str(self.version.number),
            boot=host.boot_id,
            hardware_id=host.read_hardware_id(),
        )
        self._session = SimulatedSession(
            world.scheduler,
            world.rng(f"session/{host.machine}/{world.now}"),
            world.ensemble,
            host.name,
            names,
            host.reaches,
            self.post,
            self.in_process,
        )
        self._session.slowness = world.zookeeper_slowness.get(host.name, 0)
        self._session.start()
        self._due = now
        self._handle(Tick(), now)
        self.report_conditions()
        for event in host.services.reports.values():
            self.post(event)

    def report_conditions(self) -> None:
        """Post the changed conditions, including those of groups that the engine lacks so far."""
        if self._addresses is not None:
            self._addresses.report_conditions(self._world.known_groups)

    def refused_at(self, group: GroupName) -> Instant | None:
        """Return the world time at which the last attempt to add a group's VIPs was refused."""
        return self._addresses.refused_at.get(group) if self._addresses is not None else None

    def _configure(self, event: ConfigurationApplied) -> None:
        verb = "REFUSED" if event.refused else "APPLIED"
        self._world.note(self.host.name, f"{verb} configuration {event.refused or event.digest}")
        self.report_conditions()
        self.post(event)

    def _end_incarnation(self, flush: bool) -> None:
        self.engine = None
        self._unconfirmed.clear()
        if self._session is not None:
            self._session.end(flush)
            self._session = None
        if self._addresses is not None:
            self._addresses.end()
            self._addresses = None

    def set_slowness(self, slowness: Duration) -> None:
        """Set the maximum extra delay of messages to and from ZooKeeper."""
        if self._session is not None:
            self._session.slowness = slowness

    def _make_executors(self) -> dict[type, Callable[[Any], None]]:
        return {
            fx.SendHeartbeat: self._send,
            fx.Write: self._write,
            fx.Read: self._read,
            fx.SaveClusterState: self._save_cluster_state,
            fx.SaveMaintenance: self._keep_maintenance,
            fx.SetDeadline: self._set_deadline,
            fx.ArmDeadman: self._arm,
            fx.DisarmDeadman: self._disarm,
            fx.AddAddresses: self._add_addresses,
            fx.RemoveAddresses: self._remove_addresses,
            fx.PinAddresses: self._pin,
            fx.UnpinAddresses: self._unpin,
            fx.RunService: self._run_service,
            fx.CancelService: self._cancel_service,
            fx.RunDevice: self._run_device,
            fx.CancelDevice: self._cancel_device,
            fx.NotifyReplicas: self._notify_replicas,
            fx.Log: self._report,
            fx.BeginNewIncarnation: self._new_incarnation,
            fx.Exit: self._exit,
        }

    def _send(self, effect: fx.SendHeartbeat) -> None:
        self.host.observer.on_heartbeat(self.host.name, effect.heartbeat)
        encodes = self._world.options.encodes
        datagram = self._wire.encode(effect.heartbeat, effect.to) if encodes else effect.heartbeat
        self._world.network.send(self.host.machine, effect.to, datagram)

    def _write(self, effect: fx.Write) -> None:
        assert self._session is not None
        self.host.observer.on_write(self.host.name, effect)
        self._session.write(self.version.convert(effect))

    def _read(self, effect: fx.Read) -> None:
        assert self._session is not None
        self._session.read(effect.paths)

    def _save_cluster_state(self, effect: fx.SaveClusterState) -> None:
        def write() -> None:
            self.host.disk.facts = (effect.cluster_id, effect.revision)

        self.disk_writer.submit(write)

    def _keep_maintenance(self, effect: fx.SaveMaintenance) -> None:
        def write() -> None:
            self.host.disk.save_maintenance(effect.group, effect.epoch, effect.on)

        engine = self.engine
        self.disk_writer.submit(
            write, lambda: self._post_to(engine, MaintenanceSaved(group=effect.group, on=effect.on))
        )

    def _set_deadline(self, effect: fx.SetDeadline) -> None:
        now = self.host.clock.now()
        if effect.deadline > now:
            self._kills.clear()
        elif self._deadline:
            self._note_expiry(effect.deadline or min(self._deadline, now))
        self._deadline = effect.deadline
        self._unconfirmed += [effect.serial] if effect.confirm else []
        self._feed_deadman()

    def _note_expiry(self, expired_at: Instant) -> None:
        """Schedule the agent's own kill of each armed group, as `DeadmanProcess` does."""
        for group in self._armed:
            after = kill_delay(self._world.stop_within[group])
            if after and group not in self._kills:
                self._kills[group] = expired_at
                due = self.host.clock.world(expired_at + deadman_adapter.agent_kill_delay(after))
                self._world.scheduler.at(due, self.in_process, self._kill, group, expired_at)

    def _kill(self, group: GroupName, expired_at: Instant) -> None:
        if self._kills.get(group) == expired_at:
            self._world.note(self.host.machine, f"AGENT kills {group}")
            self.host.services.kill(group)

    def cancel_kill(self, group: GroupName) -> None:
        """Drop the agent's own kill of a group that has stopped, or that the deadman has killed."""
        self._kills.pop(group, None)

    def _feed_deadman(self) -> None:
        serials = tuple(self._unconfirmed)  # includes serials that a dead deadman never confirmed
        if self.host.deadman is not None:
            self.host.deadman.set_deadline(self._deadline, lambda: self._confirmed(serials))

    def _confirmed(self, serials: tuple[int, ...]) -> None:
        for serial in [serial for serial in serials if serial in self._unconfirmed]:
            self._unconfirmed.remove(serial)
            self._later(100 * MICROSECOND, DeadlineSet(serial=serial))

    def _arm(self, effect: fx.ArmDeadman) -> None:
        assert self._deadline > self.host.clock.now(), (
            f"{effect.group} was armed without a valid deadline, so the deadman would fire at once"
        )
        if effect.group not in self._armed:
            self._armed.append(effect.group)
        if self.host.deadman is not None:
            self.host.deadman.arm(effect.group)

    def _disarm(self, effect: fx.DisarmDeadman) -> None:
        if effect.group in self._armed:
            self._armed.remove(effect.group)
        self.cancel_kill(effect.group)
        if self.host.deadman is not None:
            self.host.deadman.disarm(effect.group)

    def _add_addresses(self, effect: fx.AddAddresses) -> None:
        assert self._addresses is not None
        assert effect.group in self._armed, f"VIPs of {effect.group} added with no deadman armed"
        self._addresses.add(effect.group, effect.epoch, effect.probe)
        self.host.observer.on_start(self.host.name, effect.group, effect.epoch)

    def _remove_addresses(self, effect: fx.RemoveAddresses) -> None:
        assert self._addresses is not None
        self._addresses.remove(effect.group, effect.epoch)
        self.host.observer.on_group_change(self.host.name, effect.group)

    def _pin(self, effect: fx.PinAddresses) -> None:
        assert self._addresses is not None
        self._addresses.pin(effect.group)

    def _unpin(self, effect: fx.UnpinAddresses) -> None:
        assert self._addresses is not None
        self._addresses.unpin(effect.group, effect.epoch)

    def _run_service(self, effect: fx.RunService) -> None:
        self.host.services.run(effect, self._service_answered)
        if effect.action in UPWARD and effect.epoch:
            self.host.observer.on_start(self.host.name, effect.group, effect.epoch)

    def _service_answered(
        self, run: fx.RunService, ok: bool, reason: str, found: ObservedState
    ) -> None:
        self._later(
            MILLISECOND,
            ServiceAnswered(
                run=run.run,
                group=run.group,
                action=run.action,
                service=run.service,
                ok=ok,
                reason=reason,
                found=found,
            ),
        )

    def _cancel_service(self, effect: fx.CancelService) -> None:
        self.host.services.cancel(effect.run, self._service_answered)

    def _notify_replicas(self, effect: fx.NotifyReplicas) -> None:
        self.host.services.notify(effect)

    def _run_device(self, effect: fx.RunDevice) -> None:
        if effect.action == DeviceAction.OFF:
            self.host.observer.on_fence_request(self.host.name, effect)
        self._world.fence_devices[effect.node].run(
            self, effect, lambda answered: self.in_process(self.post, answered)
        )

    def fence_started(self, target: NodeName) -> None:
        """Tell the invariant checker that a fence device starts to power off `target` for this
        agent.
        """
        self.host.observer.on_fence_start(self.host.name, target)

    def _cancel_device(self, effect: fx.CancelDevice) -> None:
        for device in self._world.fence_devices.values():
            device.cancel(self, effect.run)

    def _report(self, effect: fx.Log) -> None:
        self._world.report(self.host.machine, effect)

    def _new_incarnation(self, effect: fx.BeginNewIncarnation) -> None:
        if self._stopping:
            return self._exit(fx.Exit())
        self._incarnation_floor = effect.incarnation_above
        self._world.note(
            self.host.machine, f"NEW INCARNATION above {self._incarnation_floor}: {effect.reason}"
        )
        self._end_incarnation(flush=True)
        return self._clean_later()

    def _exit(self, effect: fx.Exit) -> None:
        self._world.note(self.host.machine, "EXIT")
        self.host.was_refused = effect.is_duplicate
        self.die(flush=True)
        self.host.end_deadman(act=False)
        self.host.agent_gone()

    def _later(self, spread: Duration, event: Event) -> None:
        delay = int(self._rng.random() * spread)
        self._world.scheduler.after(delay, self.in_process, self._post_to, self.engine, event)

    def _post_to(self, engine: object, event: Event) -> None:
        if engine is self.engine:
            self.post(event)
