"""Carries each effect out through its port; decides nothing."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import assert_never

from hamgr.agent.disk import DiskWorker
from hamgr.model.effects import (
    AddAddresses,
    ArmDeadman,
    BeginNewIncarnation,
    CancelDevice,
    CancelService,
    DisarmDeadman,
    Effect,
    Exit,
    Log,
    NotifyReplicas,
    PinAddresses,
    Read,
    RemoveAddresses,
    RunDevice,
    RunService,
    SaveClusterState,
    SaveMaintenance,
    SendHeartbeat,
    SetDeadline,
    UnpinAddresses,
    Write,
)
from hamgr.model.events import DeadlineSet, Event, MaintenanceSaved, ServiceAnswered, WriteAnswered
from hamgr.ports import (
    Addresses,
    Coordinator,
    DeadmanPort,
    FenceDevices,
    Post,
    Services,
    Store,
    Transport,
    Watchdog,
)

logger = logging.getLogger("hamgr.engine")


@dataclass(frozen=True, kw_only=True)
class Ports:
    """Everything outside that effects are carried out by."""

    transport: Transport
    coordinator: Coordinator
    addresses: Addresses
    deadman: DeadmanPort
    watchdog: Watchdog
    services: Services
    devices: FenceDevices
    store: Store


class Outstanding:
    """Numbered requests that have not been answered yet.

    A new engine numbers its own from the start again, so it may not begin before these are empty.
    What fence devices are asked has numbers of its own in each life: they may take a minute.
    """

    def __init__(self) -> None:
        self._open: set[tuple[type[Event], int]] = set()
        self.emptied: Callable[[], None] = lambda: None
        """Called when the last one has been answered."""

    def __bool__(self) -> bool:
        return bool(self._open)

    def asked(self, effect: Effect) -> None:
        """Note a request, if the effect is one."""
        match effect:
            case Write(write=number):
                self._open.add((WriteAnswered, number))
            case RunService(run=number):
                self._open.add((ServiceAnswered, number))
            case SetDeadline(serial=number, confirm=True):
                self._open.add((DeadlineSet, number))
            case _:
                pass

    def answered(self, event: Event) -> None:
        """Note an answer, if the event is one."""
        match event:
            case WriteAnswered(write=number) | ServiceAnswered(run=number):
                self._open.discard((type(event), number))
            case DeadlineSet(serial=number):
                self._open.discard((DeadlineSet, number))
            case _:
                return
        if not self._open:
            self.emptied()


class Dispatcher:
    """Calls the port that an effect is for."""

    def __init__(
        self,
        ports: Ports,
        disk: DiskWorker,
        post: Post,
        *,
        ended: Callable[[BeginNewIncarnation | Exit], None],
    ) -> None:
        """ended is called when the engine says that its life, or all of it, is over."""
        self._ports, self._disk, self._post, self._ended = ports, disk, post, ended
        self.outstanding = Outstanding()

    def perform(self, effect: Effect) -> None:
        """Carry one effect out, or begin to; what comes of it is posted as an event."""
        if isinstance(effect, SendHeartbeat):  # most are, and nothing answers them
            self._ports.transport.send(effect.to, effect.heartbeat)
            return
        self.outstanding.asked(effect)
        match effect:
            case Log():
                report(effect)
            case Write():
                self._ports.coordinator.write(effect)
            case Read():
                self._ports.coordinator.read(effect.paths)
            case SetDeadline() | ArmDeadman() | DisarmDeadman():
                self._guard(effect)
            case AddAddresses() | RemoveAddresses() | PinAddresses() | UnpinAddresses():
                self._move(effect)
            case RunService() | CancelService() | NotifyReplicas():
                self._serve(effect)
            case SaveClusterState() | SaveMaintenance():
                self._keep(effect)
            case RunDevice():
                self._ports.devices.run(effect)
            case CancelDevice(run=run):
                self._ports.devices.cancel(run)
            case BeginNewIncarnation() | Exit():
                self._ended(effect)
            case _:
                assert_never(effect)

    def _guard(self, effect: SetDeadline | ArmDeadman | DisarmDeadman) -> None:
        switch, watchdog = self._ports.deadman, self._ports.watchdog
        match effect:
            case SetDeadline(deadline=deadline):
                switch.set_deadline(deadline, effect.serial, effect.confirm)
                watchdog.set_deadline(deadline)
                self._ports.addresses.hold_until(deadline)
            case ArmDeadman(group=group):
                switch.arm(group)
                watchdog.arm(group)
            case DisarmDeadman(group=group):
                switch.disarm(group)
                watchdog.disarm(group)

    def _serve(self, effect: RunService | CancelService | NotifyReplicas) -> None:
        services = self._ports.services
        match effect:
            case RunService():
                services.run(effect)
            case CancelService():
                services.cancel(effect.run)
            case NotifyReplicas():
                services.tell(effect)

    def _move(self, effect: AddAddresses | RemoveAddresses | PinAddresses | UnpinAddresses) -> None:
        addresses = self._ports.addresses
        match effect:
            case AddAddresses():
                addresses.add(effect.group, effect.epoch, effect.probe)
            case RemoveAddresses():
                addresses.remove(effect.group, effect.epoch)
            case PinAddresses():
                addresses.pin(effect.group)
            case UnpinAddresses():
                addresses.unpin(effect.group, effect.epoch)

    def _keep(self, effect: SaveClusterState | SaveMaintenance) -> None:
        store = self._ports.store
        match effect:
            case SaveClusterState(cluster_id=cluster_id, revision=revision):
                self._disk.submit(
                    "keep the plan's revision", lambda: store.save_revision(cluster_id, revision)
                )
            case SaveMaintenance(group=group, epoch=epoch, on=on):
                self._disk.submit(
                    f"keep the maintenance of {group}",
                    lambda: store.save_maintenance(group, epoch, on),
                    lambda: self._post(MaintenanceSaved(group=group, on=on)),
                )


def report(effect: Log) -> None:
    """Log one line, with its facts as fields for a structured journal."""
    subject = ": ".join(name for name in (effect.group, effect.node) if name)
    sentence = str(effect.reason)
    logger.log(
        effect.reason.code.severity.value,
        "%s",
        f"{subject}: {sentence}" if subject else sentence,
        extra={
            "reason": effect.reason.name,
            "group": effect.group,
            "node": effect.node,
            "facts": effect.reason.facts,
        },
    )
