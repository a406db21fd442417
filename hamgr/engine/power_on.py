"""Powers nodes on again after they have been fenced (rules 13.21, 13.22 and 13.27).

The node that fenced a peer also powers it on, and reports this duty in its heartbeats until it is
complete. If that node's incarnation ends first, a node that knows of the duty from a heartbeat or
from the plan takes it over.
"""

from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from hamgr.engine.reports import FenceOperation
from hamgr.engine.view import ClusterView, is_confirmed_down
from hamgr.model.effects import Effect, Log, RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.reasons import Code, Reason
from hamgr.model.spec import DeviceSpec
from hamgr.model.types import NEVER, SECOND, DeviceAction, Duration, Instant, LeaseId, NodeName

POWER_ON_TAKEOVER_DELAY: Duration = 5 * SECOND
"""How long each node in turn waits before it takes over an orphaned power-on."""


class DeviceCommand(NamedTuple):
    """An action that has been, or is about to be, issued to a fence device."""

    device: DeviceSpec
    action: DeviceAction
    attempt: int = 1
    """The attempt of the fence job or of the power-on, counted from 1."""
    best_effort: bool = False
    """A power-on after a failed power-off. It is not retried, and a failure is not logged."""


class PowerOn:
    """The power-on operations that this node is running."""

    def __init__(self, view: ClusterView, next_run: Callable[[], int]) -> None:
        self._view = view
        self._next_run = next_run
        self.nodes: dict[NodeName, LeaseId] = {}
        """The nodes with commands in progress, and the lease ID of each that was fenced."""
        self._pending: dict[int, tuple[NodeName, DeviceCommand]] = {}
        """The commands in progress by run ID, including those left over from the fence."""
        self._orphaned_since: dict[NodeName, Instant] = {}
        self.wake: Instant = NEVER
        """When `take_over` must be called again."""

    def begin(
        self,
        node: NodeName,
        lease_id: LeaseId,
        left_over: dict[int, DeviceCommand],
        commands: Iterable[DeviceCommand],
    ) -> list[Effect]:
        """Send the `commands` that power a fenced node on again.

        `left_over` holds the fencing commands that have not returned yet, by ID. Their results are
        handled here too.
        """
        self.nodes[node] = lease_id
        self._pending |= {run: (node, command) for run, command in left_over.items()}
        effects = [effect for command in commands for effect in self._send(node, command)]
        self._forget_if_done(node)
        return effects

    def is_pending(self, run: int) -> bool:
        """Return whether the fence device command with this ID is awaited as part of a power-on."""
        return run in self._pending

    def answered(self, event: DeviceAnswered) -> list[Effect]:
        """Handle a device's result: retry a failed power-on, or undo a late power-off."""
        node, command = self._pending.pop(event.run)
        device = command.device
        effects: list[Effect] = []
        if command.action is DeviceAction.OFF and event.ok and device.reboot:
            # A slow device has powered the node off once more.
            effects = self._send(node, DeviceCommand(device, DeviceAction.ON))
        elif command.action is DeviceAction.ON and not event.ok and not command.best_effort:
            if command.attempt <= device.retries:
                effects = self._send(node, command._replace(attempt=command.attempt + 1))
            else:
                effects = [self._log_failure(node, device, event.reason)]
        self._forget_if_done(node)
        return effects

    def take_over(self, being_fenced: Collection[NodeName], now: Instant) -> list[Effect]:
        """Power on fenced nodes that were left off because the node that fenced them has failed.

        The remaining nodes take turns at this (protocol rule 13.22).
        """
        view = self._view
        orphaned = {
            node: operation
            for node, operation in _orphaned_power_ons(view, now).items()
            if node not in being_fenced
        }
        self._orphaned_since = {node: self._orphaned_since.get(node, now) for node in orphaned}
        self.wake = NEVER
        effects: list[Effect] = []
        for node, since in self._orphaned_since.items():
            operation = orphaned[node]
            devices = [device for device in view.spec.devices if node in device.nodes]
            is_reachable = view.detector.is_reachable(node, now)
            due = since + POWER_ON_TAKEOVER_DELAY * (1 + fencing_rank(node, view, now))
            if is_reachable:
                # A device may still execute the power-off that it got from the former fencer.
                due = max(due, since + max((device.timeout for device in devices), default=0))
            if now < due:
                self.wake = min(self.wake, due)
                continue
            view.fenced.finish(node, operation)
            devices = [device for device in devices if device.reboot]
            if not devices or is_reachable or is_confirmed_down(node, operation.lease_id, view):
                continue
            names = " and ".join(device.name for device in devices)
            reason = Code.POWERING_ON(peer=node, devices=names, fencer=operation.by)
            effects.append(Log(reason=reason, node=view.node))
            commands = [DeviceCommand(device, DeviceAction.ON) for device in devices]
            effects += self.begin(node, operation.lease_id, {}, commands)
        return effects

    def _send(self, node: NodeName, command: DeviceCommand) -> list[Effect]:
        """Issue a power-on, unless an operator has confirmed that the node is down (rule 13.27)."""
        device = command.device
        if is_confirmed_down(node, self.nodes[node], self._view):
            if command.best_effort:
                return []
            return [self._log_failure(node, device, Code.CONFIRMED_DOWN())]
        run = self._next_run()
        self._pending[run] = node, command
        return [
            RunDevice(
                run=run,
                device=device.name,
                node=node,
                action=DeviceAction.ON,
                timeout=device.timeout,
            )
        ]

    def _log_failure(self, node: NodeName, device: DeviceSpec, detail: str | Reason) -> Log:
        reason = Code.POWER_ON_FAILED(peer=node, device=device.name, detail=detail)
        return Log(reason=reason, node=self._view.node)

    def _forget_if_done(self, node: NodeName) -> None:
        """Stop reporting the power-on of a node once none of its commands is pending."""
        if not any(target == node for target, _ in self._pending.values()):
            del self.nodes[node]


def pending_power_ons(view: ClusterView, now: Instant) -> dict[NodeName, FenceOperation]:
    """Return, by target node, the fence operations whose final power-on is not known to be done.

    They are collected from ZooKeeper and from heartbeats.
    """
    records = view.plan.fences if view.plan is not None else {}
    operations = {
        node: FenceOperation(record.by, record.by_incarnation, record.lease_id)
        for node, record in records.items()
        if record.by
    }
    for node, reported in view.fenced.operations.items():
        recorded = operations.get(node)
        if (
            recorded is None
            or reported.lease_id >= recorded.lease_id
            or (reported.by, reported.incarnation) == (recorded.by, recorded.incarnation)
        ):
            operations[node] = reported
    return {
        node: operation
        for node, operation in operations.items()
        if not operation.finished and not _is_reported_done(node, operation, view, now)
    }


def _is_reported_done(
    node: NodeName, operation: FenceOperation, view: ClusterView, now: Instant
) -> bool:
    """Return whether the peer that fenced `node` is reachable and has finished with it."""
    heartbeat = view.detector.last_heartbeat(operation.by, now)
    return (
        heartbeat is not None
        and heartbeat.incarnation == operation.incarnation
        and not any(report.node == node and report.in_progress for report in heartbeat.fences)
    )


def _orphaned_power_ons(view: ClusterView, now: Instant) -> dict[NodeName, FenceOperation]:
    """Return the unfinished power-ons whose responsible node is unreachable or has restarted."""
    # A node without ZooKeeper could miss a manual confirmation, so it defers to nodes that have it.
    if view.zk_problem() and any(
        heartbeat.zk_usable for heartbeat in view.detector.reachable_heartbeats(now)
    ):
        return {}
    return {
        node: operation
        for node, operation in pending_power_ons(view, now).items()
        if node != view.node and not _is_fencer_alive(operation, view, now)
    }


def _is_fencer_alive(operation: FenceOperation, view: ClusterView, now: Instant) -> bool:
    if operation.by == view.node:
        return operation.incarnation == view.incarnation
    heartbeat = view.detector.last_heartbeat(operation.by, now)
    return heartbeat is not None and heartbeat.incarnation == operation.incarnation


def fencing_rank(target: NodeName, view: ClusterView, now: Instant, last: NodeName = "") -> int:
    """Return how many turns come before this node's turn to fence or power on `target`.

    The reachable voters take turns in order, starting after `last`, the node that tried most
    recently. All non-voters share one turn after the last voter.
    """
    non_voters = ""
    turns = [*view.voters.names, non_voters]
    start = turns.index(last if last in turns else non_voters) + 1
    turns = turns[start:] + turns[:start]
    earlier = turns[: turns.index(view.node if view.node in turns else non_voters)]
    return sum(
        node == non_voters or (node != target and view.detector.is_reachable(node, now))
        for node in earlier
    )
