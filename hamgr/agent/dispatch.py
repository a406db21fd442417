"""Executes the engine's effects by calling the matching ports."""

import logging
from collections.abc import Callable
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
from hamgr.ports import Ports, Post

logger = logging.getLogger("hamgr.engine")


class Outstanding:
    """Tracks the operations (effects) that the engine requested and whose results are still
    pending.

    Each engine numbers its operations from the beginning, so a new engine must not start until all
    results for the previous engine have arrived. Fence actions are not tracked, because their
    numbers differ for each engine and they can take minutes.
    """

    def __init__(self) -> None:
        self._open: set[tuple[type[Event], int]] = set()
        self.emptied: Callable[[], None] = lambda: None
        """Called when the last outstanding result arrives."""

    def __bool__(self) -> bool:
        return bool(self._open)

    def note_call(self, effect: Effect) -> None:
        """Record an operation that the engine requested as pending, if a result will follow."""
        match effect:
            case Write(write=number):
                self._open.add((WriteAnswered, number))
            case RunService(run=number):
                self._open.add((ServiceAnswered, number))
            case SetDeadline(serial=number, confirm=True):
                self._open.add((DeadlineSet, number))
            case _:
                pass

    def note_result(self, event: Event) -> None:
        """If this event is the result of a pending operation, mark the operation as finished."""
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
    """Passes each action that the engine requests (an effect) to the I/O component that performs
    it.
    """

    def __init__(
        self,
        ports: Ports,
        disk: DiskWorker,
        post: Post,
        *,
        ended: Callable[[BeginNewIncarnation | Exit], None],
    ) -> None:
        """Create the dispatcher. `ended` is called when the engine asks to restart or exit."""
        self._ports = ports
        self._disk = disk
        self._post = post
        self._ended = ended
        self.outstanding = Outstanding()

    def perform(self, effect: Effect) -> None:
        """Execute or start an action that the engine requested. Any result arrives later as an
        event.
        """
        if isinstance(effect, SendHeartbeat):  # The most frequent effect; has no result.
            self._ports.transport.send(effect.to, effect.heartbeat)
            return
        self.outstanding.note_call(effect)
        match effect:
            case Log():
                report(effect)
            case Write():
                self._ports.coordinator.write(effect)
            case Read():
                self._ports.coordinator.read(effect.paths)
            case SetDeadline() | ArmDeadman() | DisarmDeadman():
                self._update_protection(effect)
            case AddAddresses() | RemoveAddresses() | PinAddresses() | UnpinAddresses():
                self._change_addresses(effect)
            case RunService() | CancelService() | NotifyReplicas():
                self._control_services(effect)
            case SaveClusterState() | SaveMaintenance():
                self._save(effect)
            case RunDevice():
                self._ports.devices.run(effect)
            case CancelDevice(run=run):
                self._ports.devices.cancel(run)
            case BeginNewIncarnation() | Exit():
                self._ended(effect)
            case _:
                assert_never(effect)

    def _update_protection(self, effect: SetDeadline | ArmDeadman | DisarmDeadman) -> None:
        deadman = self._ports.deadman
        watchdog = self._ports.watchdog
        match effect:
            case SetDeadline(deadline=deadline):
                deadman.set_deadline(deadline, effect.serial, effect.confirm)
                watchdog.set_deadline(deadline)
                self._ports.addresses.hold_until(deadline)
            case ArmDeadman(group=group):
                deadman.arm(group)
                watchdog.arm(group)
            case DisarmDeadman(group=group):
                deadman.disarm(group)
                watchdog.disarm(group)

    def _control_services(self, effect: RunService | CancelService | NotifyReplicas) -> None:
        services = self._ports.services
        match effect:
            case RunService():
                services.run(effect)
            case CancelService():
                services.cancel(effect.run)
            case NotifyReplicas():
                services.notify_replicas(effect)

    def _change_addresses(
        self, effect: AddAddresses | RemoveAddresses | PinAddresses | UnpinAddresses
    ) -> None:
        addresses = self._ports.addresses
        match effect:
            case AddAddresses():
                addresses.add(effect.group, effect.epoch, effect.probe)
            case RemoveAddresses():
                addresses.remove(effect.group, effect.epoch, effect.keep_connections)
            case PinAddresses():
                addresses.pin(effect.group)
            case UnpinAddresses():
                addresses.unpin(effect.group, effect.epoch)

    def _save(self, effect: SaveClusterState | SaveMaintenance) -> None:
        store = self._ports.store
        match effect:
            case SaveClusterState(cluster_id=cluster_id, revision=revision):
                self._disk.submit(
                    "save the plan revision", lambda: store.save_revision(cluster_id, revision)
                )
            case SaveMaintenance(group=group, epoch=epoch, on=on):
                self._disk.submit(
                    f"save the maintenance state of {group}",
                    lambda: store.save_maintenance(group, epoch, on),
                    lambda: self._post(MaintenanceSaved(group=group, on=on)),
                )


def report(effect: Log) -> None:
    """Log a message from the engine, with its code and values as structured journal fields."""
    subject = ": ".join(name for name in (effect.group, effect.node) if name)
    message = str(effect.reason)
    logger.log(
        effect.reason.code.severity.value,
        "%s",
        f"{subject}: {message}" if subject else message,
        extra={
            "reason": effect.reason.name,
            "group": effect.group,
            "node": effect.node,
            "facts": effect.reason.facts,
        },
    )
