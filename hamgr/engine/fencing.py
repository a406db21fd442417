"""Fences nodes with their fence devices (rules 13.9 to 13.23).

`hamgr.engine.fence_intents` decides which nodes need fencing. This module decides when it is this
node's turn, and runs the devices. All devices of a level are told to power the target off, and
those that can report the power state must confirm it. If a device exhausts its retries, the next
level is tried. If all levels fail, a new attempt begins after FENCE_RETRY.

Nodes announce their attempts in heartbeats, so that only one node fences a target at a time. A
fence that is no longer needed is cancelled, but a power-off that has begun cannot be undone. Every
job therefore ends in `hamgr.engine.power_on`, whether it succeeded or was cancelled.
"""

from collections.abc import Callable

from msgspec import Struct, field

from hamgr.engine.power_on import DeviceCommand, PowerOn, fencing_rank
from hamgr.engine.view import ClusterView, rejoined_before_fencing
from hamgr.model.effects import CancelDevice, Effect, Log, RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.heartbeat import FENCES_MAX, FenceReport
from hamgr.model.reasons import Code, Reason
from hamgr.model.spec import DeviceSpec
from hamgr.model.types import (
    MILLISECOND,
    NEVER,
    SECOND,
    DeviceAction,
    DeviceName,
    Duration,
    Instant,
    LeaseId,
    NodeName,
    Power,
)

FENCE_RETRY: Duration = 5 * SECOND
"""The delay before a new attempt, after all levels have failed."""
DEVICE_SETTLE_TIME: Duration = 3500 * MILLISECOND
"""The delay after another node's attempt, whose command a slow device may still execute (13.13).

It is shorter than FENCE_RETRY, so that the next node gets its turn before the last one retries.
"""
OBSTACLES = {
    Code.FENCE_NO_DEVICE: Code.NO_DEVICE(),
    Code.FENCE_LIMIT_REACHED: Code.FENCE_LIMIT(),
    Code.FENCE_DEFERRED: Code.QUORUM_NEEDED(),
}
"""For each log message about a fence that cannot begin, the short reason used in heartbeats."""


class FenceIntent(Struct):
    """A request to fence a node. Fencing is cancelled unless each `Fencing.act` call repeats it."""

    lease_id: LeaseId
    """The lease ID of the target that must be ended."""
    is_first: bool
    """This node is the first in line, and does not wait for other nodes to try (rule 13.12)."""
    reason: Reason
    delay: Duration = 0
    """How long the need must persist, because a resumed VM may have outdated reports (13.10)."""
    is_manual: bool = False
    """An operator requested the fence, so the hourly limit does not apply."""


FenceIntents = dict[NodeName, FenceIntent]


class FenceTurn(Struct):
    """This node's wait for its turn to fence a target."""

    urgency: tuple[bool, bool]
    """The intent's `is_first` and `is_manual`. The wait starts again if they change."""
    since: Instant
    """The time from which the wait is counted."""
    last_fencer: NodeName = ""
    """The node that tried most recently, possibly this one. The voter after it is next."""


class FenceJob(Struct):
    """This node's attempts to fence one target."""

    lease_id: LeaseId
    wanted: bool = True
    """False once the intent is gone and the job only waits for its pending commands."""
    attempt: int = 0
    level: int = 0
    """The level being tried; 0 between attempts."""
    level_devices: dict[int, list[DeviceName]] = field(default_factory=dict)
    """The devices of each level tried in this attempt. Configuration changes do not affect them."""
    pending: dict[int, DeviceCommand] = field(default_factory=dict)
    """The commands in progress by run ID, including those of levels that have failed."""
    failures: dict[DeviceName, int] = field(default_factory=dict)
    """The number of failures of each device in this attempt."""
    confirmed: list[DeviceName] = field(default_factory=list)
    """The devices that have confirmed the power-off in this attempt."""
    powered_off: dict[DeviceName, tuple[DeviceSpec, bool]] = field(default_factory=dict)
    """The devices that ran a power-off, and whether any succeeded. A failed command may still have
    cut the power, so all of these devices get a power-on."""
    last_error: Reason | None = None
    """The last device error of the latest failed attempt."""
    retry_at: Instant = 0


class Fencing:
    """The fence jobs of this node."""

    def __init__(self, view: ClusterView, next_id: Callable[[], int]) -> None:
        self._view = view
        self._next_id = next_id
        self.jobs: dict[NodeName, FenceJob] = {}
        self._turns: dict[NodeName, FenceTurn] = {}
        self._obstacles: dict[NodeName, Code] = {}
        """The obstacle that was last logged for each target."""
        self._targeted_until: Instant = 0
        """A peer reported that it was fencing this node. Its device may cut the power until this
        time (rule 13.9)."""
        self._power_on = PowerOn(view, self._next_run)
        self._results: list[DeviceAnswered] = []
        self._changed = False
        self.wake: Instant = NEVER
        """When `act` must be called again even if no event arrives."""

    # Queries

    def devices(self, node: NodeName) -> list[DeviceSpec]:
        """Return the devices that can fence a node, sorted by level."""
        devices = [device for device in self._view.spec.devices if node in device.nodes]
        return sorted(devices, key=lambda device: device.level)

    def reports(self) -> tuple[FenceReport, ...]:
        """Return this node's fencing activity as at most FENCES_MAX entries for its heartbeat.

        Fences in progress come first, then power-ons, then completed fences that the leader has not
        yet recorded in ZooKeeper.
        """
        plan = self._view.plan
        fenced = self._view.fenced
        recorded = plan.fences if plan is not None else {}
        fencing = [
            FenceReport(node, *job.lease_id, confirmed=False, in_progress=True)
            for node, job in self.jobs.items()
            if job.level
        ]
        powering_on = [
            FenceReport(
                node, *lease_id, confirmed=fenced.has_ended(node, lease_id), in_progress=True
            )
            for node, lease_id in self._power_on.nodes.items()
        ]
        unrecorded = [
            FenceReport(node, *lease_id, confirmed=True)
            for node, lease_id in fenced.ended.items()
            if node not in self._power_on.nodes
            and (node not in recorded or recorded[node].lease_id < lease_id)
        ]
        return (*fencing, *powering_on, *unrecorded)[:FENCES_MAX]

    def obstacle(self, node: NodeName) -> Reason | None:
        """Return why this node has been unable to fence `node`, or None."""
        if node in self._obstacles:
            return OBSTACLES[self._obstacles[node]]
        return self.jobs[node].last_error if node in self.jobs else None

    def with_obstacle(self, wait: Reason | None) -> Reason | None:
        """Extend a "waiting for a node to be fenced" reason with why this node cannot fence it.

        Any other reason, or None, is returned unchanged.
        """
        if wait is None or wait.code is not Code.UNFENCED:
            return wait
        node = str(wait.fields["node"])
        return Code.UNFENCED(node=node, cause=self.obstacle(node))

    def would_halt_cluster(self, node: NodeName, now: Instant) -> bool:
        """Return whether fencing `node` would leave no node able to renew its lease.

        That is the case if the voters have no majority without `node`, and ZooKeeper, the other
        means of renewal, is unusable or would lose its quorum (protocol rule 13.16).
        """
        view = self._view
        voters = self._effective_voters(now)
        if node not in voters or view.quorum.is_majority({*voters} - {node}):
            return False
        if view.zk_problem():
            return True
        servers = view.spec.servers
        remaining = sum(
            host in ("", view.node) or (host != node and view.detector.is_reachable(host, now))
            for host in servers
        )
        return bool(servers) and remaining <= len(servers) // 2

    def _is_needed_voter(self, node: NodeName, now: Instant) -> bool:
        """Return whether fewer than half of the voters would remain without `node`.

        They could not declare it dead (protocol rule 13.15). One of only two voters is not needed,
        because the other can renew its lease through ZooKeeper.
        """
        total = len(self._view.remaining_voters(now))
        voters = self._effective_voters(now)
        # Nodes that all report `stop_failed` could otherwise power off the voters' majority.
        return total > 2 and node in voters and len(voters) - 1 < (total + 1) // 2

    def _effective_voters(self, now: Instant) -> list[NodeName]:
        """Return the voters that can be relied on to keep acknowledging heartbeats.

        This excludes voters that are unreachable, fenced or being fenced. While ZooKeeper is
        unusable, it also excludes voters without a lease, because they cannot get a new one.
        """
        view = self._view
        return [
            voter
            for voter in view.remaining_voters(now)
            if voter == view.node
            or (
                (heartbeat := view.detector.last_heartbeat(voter, now)) is not None
                and not (view.zk_problem() and heartbeat.expired)
                and not self._other_fencer(voter, now)
                and not view.is_fenced(voter, heartbeat.lease_id)
                and not (voter in self.jobs and self.jobs[voter].level)
            )
        ]

    def _other_fencer(self, node: NodeName, now: Instant) -> NodeName:
        """Return a peer with a valid lease that reports fencing `node`, or an empty string."""
        # Without these reports, two nodes would fence the same target at once, or two nodes with
        # failed stops would power each other off (rules 13.9, 13.12).
        for heartbeat in self._view.detector.reachable_heartbeats(now):
            for report in heartbeat.fences:
                if report.node == node and not report.confirmed and not heartbeat.expired:
                    return heartbeat.sender
        return ""

    # Commands

    def take_changed(self) -> bool:
        """Return whether peers need an immediate heartbeat, and reset that flag."""
        changed, self._changed = self._changed, False
        return changed

    def answered(self, event: DeviceAnswered) -> None:
        """Queue the result of a fence device command, to be processed by the next call of `act`."""
        self._results.append(event)

    def act(self, intents: FenceIntents, now: Instant) -> list[Effect]:
        """Advance the fencing of the nodes in `intents`, and cancel the fencing of all others.

        Processes the queued device results, and returns the device commands and log messages to
        issue.
        """
        view = self._view
        self.wake = NEVER
        if view.spec.devices and self._other_fencer(view.node, now):
            self._targeted_until = now + DEVICE_SETTLE_TIME
        intents = {
            node: intent
            for node, intent in intents.items()
            if not view.is_fenced(node, intent.lease_id)
        }
        self._turns = {node: turn for node, turn in self._turns.items() if node in intents}
        self._obstacles = {node: code for node, code in self._obstacles.items() if node in intents}
        effects: list[Effect] = []
        for node, job in tuple(self.jobs.items()):
            was_wanted, job.wanted = job.wanted, node in intents
            if was_wanted and not job.wanted:
                effects += self._cancel_commands(job) or self._finish_cancelled(node, job)
        results, self._results = self._results, []
        for event in results:
            effects += self._handle_result(event, now)
        for node, intent in intents.items():
            is_running = node in self.jobs and self.jobs[node].pending and self.jobs[node].level
            if not is_running and not view.is_fenced(node, intent.lease_id):
                effects += self._begin_if_due(node, intent, now)
        effects += self._power_on.take_over(self.jobs, now)
        view.fenced.add_reports(view.node, view.incarnation, self.reports())
        self.wake = min(self.wake, self._power_on.wake)
        return effects

    def _begin_if_due(self, node: NodeName, intent: FenceIntent, now: Instant) -> list[Effect]:
        """Begin an attempt to fence `node`, if it is this node's turn and nothing forbids it."""
        view = self._view
        if not self.devices(node):
            return self._log_obstacle(node, Code.FENCE_NO_DEVICE(peer=node))
        urgency = intent.is_first, intent.is_manual
        turn = self._turns.setdefault(node, FenceTurn(urgency, now))
        if turn.urgency != urgency:
            turn.urgency = urgency
            turn.since = max(turn.since, now)
        other_fencer = self._other_fencer(node, now)
        if other_fencer or self._other_fencer(view.node, now):  # See rule 13.9 for the latter.
            turn.since = now + DEVICE_SETTLE_TIME
            turn.last_fencer = other_fencer or turn.last_fencer
            return []
        if not intent.is_manual and self._must_be_fenced_first(node, now):
            turn.since = now
            self.wake = min(self.wake, now + view.timing.interval)
            return []
        if self._must_defer(node, intent, now):
            turn.since = now
            self.wake = min(self.wake, now + view.timing.interval)
            return self._log_obstacle(node, Code.FENCE_DEFERRED(peer=node))
        due = self._due_at(node, intent, turn, now)
        if now < due:
            self.wake = min(self.wake, due)
            return []
        record = view.plan.fences.get(node) if view.plan is not None else None
        limit = view.spec.fences_per_hour
        if not intent.is_manual and record is not None and record.count >= limit:
            return self._log_obstacle(node, Code.FENCE_LIMIT_REACHED(peer=node, limit=limit))
        self._obstacles.pop(node, None)
        job = self.jobs.setdefault(node, FenceJob(intent.lease_id))
        job.lease_id = max(job.lease_id, intent.lease_id)
        job.attempt += 1
        job.level = 0
        job.level_devices.clear()
        job.confirmed.clear()
        job.failures.clear()
        return self._next_level(node, job, now, intent.reason)

    def _must_be_fenced_first(self, node: NodeName, now: Instant) -> bool:
        """Return whether fencing `node` could close a cycle of power-offs (rule 26.10)."""
        view = self._view
        # Rejoined nodes could otherwise power each other off in a cycle, and none would remain to
        # restore the power (rule 26.10).
        return (
            view.node < node
            and view.detector.is_reachable(node, now)
            and bool(self.devices(view.node))
            and view.node in rejoined_before_fencing(view)
        )

    def _must_defer(self, node: NodeName, intent: FenceIntent, now: Instant) -> bool:
        """Return whether fencing `node` now would cost the quorum (rules 13.15 and 13.16)."""
        if self._is_needed_voter(node, now):
            return True
        if intent.is_manual or not self.would_halt_cluster(node, now):
            return False
        view = self._view
        heartbeat = view.detector.last_heartbeat(node, now)
        return (heartbeat is not None and not heartbeat.zk_usable) or any(
            plan.holder is not None and plan.holder.node == view.node
            for plan in view.planned.values()
        )

    def _due_at(
        self, node: NodeName, intent: FenceIntent, turn: FenceTurn, now: Instant
    ) -> Instant:
        """Return when this node may begin to fence `node`.

        Each node that is ahead of this one in line first gets one `failure_timeout` to try.
        """
        if turn.last_fencer:
            ahead = fencing_rank(node, self._view, now, turn.last_fencer)
        elif intent.is_first:
            ahead = 0
        else:
            ahead = 1 + fencing_rank(node, self._view, now)
        since = max(turn.since, self._may_be_powered_off_until())
        due = since + intent.delay + ahead * self._view.timing.failure_timeout
        return max(due, self.jobs[node].retry_at) if node in self.jobs else due

    def _may_be_powered_off_until(self) -> Instant:
        """Return until when a peer's device may still power this node off (rule 13.9).

        A node that was declared dead has probably missed the heartbeats that announced its fence.
        """
        death = self._view.deaths.get(self._view.node)
        return max(self._targeted_until, death[1] + DEVICE_SETTLE_TIME if death else 0)

    def _next_level(
        self, node: NodeName, job: FenceJob, now: Instant, reason: Reason
    ) -> list[Effect]:
        """Power `node` off with the devices of the next level, or fail if no level is left."""
        self._changed = True
        remaining = [device for device in self.devices(node) if device.level > job.level]
        if not remaining:
            return self._attempt_failed(node, job, now, reason)
        job.level = remaining[0].level
        devices = [device for device in remaining if device.level == job.level]
        names = job.level_devices[job.level] = [device.name for device in devices]
        return [
            self._log(Code.FENCING(peer=node, cause=reason, devices=" and ".join(names))),
            *(self._send_command(node, job, device, DeviceAction.OFF) for device in devices),
        ]

    def _attempt_failed(
        self, node: NodeName, job: FenceJob, now: Instant, error: Reason
    ) -> list[Effect]:
        """Schedule a retry after all fence devices have failed, letting other voters try first."""
        job.level = 0
        job.last_error = error
        job.retry_at = now + FENCE_RETRY
        self.wake = min(self.wake, job.retry_at)
        # The turn is missing if the intent disappeared and came back during the attempt.
        turn = self._turns.setdefault(node, FenceTurn((False, False), now))
        turn.since = now + DEVICE_SETTLE_TIME
        turn.last_fencer = self._view.node
        return [self._log(Code.FENCE_FAILED(peer=node, cause=error))]

    def _send_command(
        self, node: NodeName, job: FenceJob, device: DeviceSpec, action: DeviceAction
    ) -> Effect:
        """Send a fence device a command. Only the first power-off gets the configured delay."""
        is_delayed = action is DeviceAction.OFF and device.name not in job.failures
        run = self._next_run()
        job.pending[run] = DeviceCommand(device, action, job.attempt)
        return RunDevice(
            run=run,
            device=device.name,
            node=node,
            action=action,
            timeout=device.timeout,
            delay=device.delay if is_delayed else 0,
            delay_max=device.delay_max if is_delayed else 0,
        )

    def _handle_result(self, event: DeviceAnswered, now: Instant) -> list[Effect]:
        if self._power_on.is_pending(event.run):
            self._changed = True
            return self._power_on.answered(event)
        for node, job in self.jobs.items():
            if event.run in job.pending:
                return self._advance_job(node, job, event, now)
        return []

    def _advance_job(
        self, node: NodeName, job: FenceJob, event: DeviceAnswered, now: Instant
    ) -> list[Effect]:
        """Handle the result of a power-off or status command."""
        command = job.pending.pop(event.run)
        device = command.device
        if event.cancelled:
            if job.wanted:  # The intent came back after the cancellation.
                return [self._send_command(node, job, device, DeviceAction.OFF)]
            return self._finish_cancelled(node, job)
        if command.action is DeviceAction.OFF:
            _, succeeded_before = job.powered_off.get(device.name, (device, False))
            job.powered_off[device.name] = device, event.ok or succeeded_before
            if event.ok and device.has_status:
                return [self._send_command(node, job, device, DeviceAction.STATUS)]
        if event.ok and (command.action is DeviceAction.OFF or event.power is Power.OFF):
            return self._device_confirmed(node, job, device)
        if not job.wanted:
            return self._finish_cancelled(node, job)
        if command.attempt < job.attempt or device.level != job.level:
            return []  # The job has already moved on to another level or attempt.
        job.failures[device.name] = job.failures.get(device.name, 0) + 1
        if job.failures[device.name] <= device.retries:
            return [self._send_command(node, job, device, DeviceAction.OFF)]
        if event.ok:
            error = Code.STILL_POWERED(device=device.name, power=event.power.value)
        else:
            error = Code.DEVICE(device=device.name, detail=event.reason)
        return self._next_level(node, job, now, error)

    def _device_confirmed(self, node: NodeName, job: FenceJob, device: DeviceSpec) -> list[Effect]:
        """Record a device's power-off. The node is fenced once all devices of a level succeed."""
        job.confirmed.append(device.name)
        names = job.level_devices.get(device.level, [])
        if not names or not all(name in job.confirmed for name in names):
            return [] if job.wanted else self._finish_cancelled(node, job)
        # The fence also ends any lease ID that the node has acquired since (rule 13.19).
        peer = self._view.detector.peers.get(node)
        self._view.fenced.confirm(node, max(job.lease_id, peer.known) if peer else job.lease_id)
        self._changed = True
        log = self._log(Code.FENCED(peer=node, devices=" and ".join(names)))
        return [log, *self._cancel_commands(job), *self._start_power_on(node, job)]

    def _cancel_commands(self, job: FenceJob) -> list[Effect]:
        """Cancel the power-offs that have not begun. Each command still returns a result."""
        # A delayed command would otherwise power off a node that has returned in the meantime.
        return [
            CancelDevice(run=run)
            for run, command in job.pending.items()
            if command.action is DeviceAction.OFF
        ]

    def _finish_cancelled(self, node: NodeName, job: FenceJob) -> list[Effect]:
        """End a cancelled fence operation once all its device commands have returned."""
        return [] if job.pending else self._start_power_on(node, job)

    def _start_power_on(self, node: NodeName, job: FenceJob) -> list[Effect]:
        """End the fencing of a node, and power it on with the devices configured to reboot it."""
        del self.jobs[node]
        lease_id = max(job.lease_id, self._view.fenced.ended.get(node, job.lease_id))
        commands = [
            DeviceCommand(device, DeviceAction.ON, best_effort=not succeeded)
            for device, succeeded in job.powered_off.values()
            if device.reboot
        ]
        return self._power_on.begin(node, lease_id, job.pending, commands)

    def _next_run(self) -> int:
        """Return an ID for a fence device command, unique even across restarts of the agent."""
        return (self._view.incarnation << 32) + self._next_id()

    def _log_obstacle(self, node: NodeName, reason: Reason) -> list[Effect]:
        """Record why `node` cannot be fenced, and log it unless it is unchanged."""
        if self._obstacles.get(node) is reason.code:
            return []
        self._obstacles[node] = reason.code
        return [self._log(reason)]

    def _log(self, reason: Reason) -> Log:
        return Log(reason=reason, node=self._view.node)
