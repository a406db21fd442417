"""Switching nodes on again that were cut off (rule 13).

Whoever cut a node off does it, also after a device that was late with `off`, and says so until that
is over. If its life ends before, whoever heard it, or reads it in the plan, does it in its place.

Cutting nodes off by their fence devices: who does it, levels, retries, verification (rule 13).

    wanted --ours to do--> off, by every device of a level --> status says off --> confirmed --> on
                                   | a device failed beyond its retries
                                   +--> the next level; none left: failed, and begun anew later

Two nodes that wait for the same fence do not race: the first of those who may take over does it,
and says in its heartbeats that it is at it; another begins only if nobody has said so for
`detection`, and after one that has failed or died so late that what it told a device is done. Who
hears that it is being cut off itself begins nothing. What a device has confirmed counts for all.

What nobody wants any more is called off where it has not begun. Where it has, the machine goes off,
so it is carried through: whatever was switched off is switched on again.

Whom this node wants cut off, and whether it is the one to do it (rule 13).

What is wanted rests on rights that are out without a word (see `doubts`), on the word of a node
that it cannot get rid of a group, and on operators.

What an heir or new holder waits for, before it acts on another's silence (rules 13, 14).
"""

from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from msgspec import Struct, field

from hamgr.engine.reports import FenceOperation
from hamgr.engine.view import (
    ClusterView,
    is_confirmed_down,
    is_stop_confirmed,
    is_stop_failed,
    unplanned_stop_failures,
)
from hamgr.model.effects import CancelDevice, Effect, Log, RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.heartbeat import FENCES_MAX, FenceReport
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, Grant, GroupPlan
from hamgr.model.spec import DeviceSpec, GroupSpec
from hamgr.model.types import (
    MILLISECOND,
    NEVER,
    SECOND,
    DeviceAction,
    DeviceName,
    Duration,
    Epoch,
    GroupName,
    Instant,
    LeaseId,
    Maintenance,
    MemberState,
    NodeName,
    Power,
    RequestKind,
    RequestState,
)

POWER_ON_TAKEOVER_DELAY: Duration = 5 * SECOND
"""Between the end of a life that was to switch a node on, and another one's turn to do it."""


class DeviceCommand(NamedTuple):
    """What a device is to do."""

    device: DeviceSpec
    action: DeviceAction
    attempt: int
    """Of the job, or of switching a node on again; NEVER: at nothing but a guess, and only once."""


class PowerOn:
    """The nodes that this one is switching on."""

    def __init__(self, view: ClusterView, run: Callable[[], int]) -> None:
        self._view = view
        self._run = run
        self.nodes: dict[NodeName, LeaseId] = {}
        """Of which devices are still to answer, with the life that was cut off."""
        self._pending: dict[int, tuple[NodeName, DeviceCommand]] = {}
        """What devices are doing, by run: also an `off` that is late."""
        self._orphaned_since: dict[NodeName, Instant] = {}
        self.wake: Instant = NEVER

    def begin(
        self,
        node: NodeName,
        lease_id: LeaseId,
        late: dict[int, DeviceCommand],
        orders: Iterable[DeviceCommand],
    ) -> list[Effect]:
        """Give these orders, and wait for what devices are late with."""
        self.nodes[node] = lease_id
        self._pending |= {run: (node, order) for run, order in late.items()}
        return self._forget_if_done(node, sum([self._on(node, order) for order in orders], []))

    def answered(self, event: DeviceAnswered) -> list[Effect] | None:
        """Take in what a device did; None: it was not asked here.

        Who is late with `off` has cut the node off once more.
        """
        if event.run not in self._pending:
            return None
        node, (device, action, attempt) = self._pending.pop(event.run)
        effects: list[Effect] = []
        if action != DeviceAction.ON:
            if action == DeviceAction.OFF and event.ok and device.reboot:
                effects = self._on(node, DeviceCommand(device, DeviceAction.ON, 1))
        elif not event.ok and attempt <= device.retries:
            effects = self._on(node, DeviceCommand(device, DeviceAction.ON, attempt + 1))
        elif not event.ok and attempt != NEVER:
            effects = [self._failed(node, device, event.reason)]
        return self._forget_if_done(node, effects)

    def take_over(self, wanted_off: Collection[NodeName], now: Instant) -> list[Effect]:
        """Switch on who is forgotten, unless it is back, left to somebody, or has no device."""
        self.wake, effects = NEVER, list[Effect]()
        forgotten = {
            node: work
            for node, work in _orphaned_power_ons(self._view, now).items()
            if node not in wanted_off
        }
        self._orphaned_since = {node: self._orphaned_since.get(node, now) for node in forgotten}
        for node, since in self._orphaned_since.items():
            devices = [one for one in self._view.spec.devices if node in one.nodes]
            due = since + POWER_ON_TAKEOVER_DELAY * (1 + fencing_rank(node, self._view, now))
            if self._view.detector.is_reachable(node, now):
                # What a device was told by whoever is gone it may still do.
                due = max(due, since + max([one.timeout for one in devices], default=0))
            if now < due:
                self.wake = min(self.wake, due)
                continue
            devices = [one for one in devices if one.reboot]
            self._view.fenced.finish(node, forgotten[node])
            if devices and not (
                self._view.detector.is_reachable(node, now)
                or is_confirmed_down(node, forgotten[node].lease_id, self._view)
            ):
                effects.append(
                    Log(
                        reason=Code.POWERING_ON(
                            peer=node,
                            devices=" and ".join(one.name for one in devices),
                            fencer=forgotten[node].by,
                        ),
                        node=self._view.node,
                    )
                )
                effects += self.begin(
                    node,
                    forgotten[node].lease_id,
                    {},
                    [DeviceCommand(device, DeviceAction.ON, 1) for device in devices],
                )
        return effects

    def _on(self, node: NodeName, order: DeviceCommand) -> list[Effect]:
        device = order.device
        if is_confirmed_down(node, self.nodes[node], self._view):
            reason = Code.CONFIRMED_DOWN()
            return [] if order.attempt == NEVER else [self._failed(node, device, reason)]
        run = self._run()
        self._pending[run] = node, order
        return [
            RunDevice(
                run=run,
                device=device.name,
                node=node,
                action=DeviceAction.ON,
                timeout=device.timeout,
            )
        ]

    def _failed(self, node: NodeName, device: DeviceSpec, reason: str | Reason) -> Log:
        return Log(
            reason=Code.POWER_ON_FAILED(peer=node, device=device.name, detail=reason),
            node=self._view.node,
        )

    def _forget_if_done(self, node: NodeName, effects: list[Effect]) -> list[Effect]:
        """Speak no more of a node once no device is to answer."""
        if not any(node == asked for asked, _ in self._pending.values()):
            del self.nodes[node]
        return effects


def pending_power_ons(view: ClusterView, now: Instant) -> dict[NodeName, FenceOperation]:
    """Return who is to be switched on again, with whoever is at it, or was when its life ended."""
    noted = view.plan.fences if view.plan is not None else {}
    works = {
        node: FenceOperation(one.by, one.by_incarnation, one.lease_id)
        for node, one in noted.items()
        if one.by
    }
    for node, work in view.fenced.operations.items():
        known = works.get(node)
        if known is None or work.lease_id >= known.lease_id or work[:2] == known[:2]:
            works[node] = work
    return {
        node: work
        for node, work in works.items()
        if not work.finished and not _is_done(node, work, view, now)
    }


def _is_done(node: NodeName, work: FenceOperation, view: ClusterView, now: Instant) -> bool:
    """Tell whether whoever was at a node's power lives, and speaks of it no more."""
    said = view.detector.last_heartbeat(work.by, now)
    return (
        said is not None
        and said.incarnation == work.incarnation
        and not any(word.node == node and word.in_progress for word in said.fences)
    )


def _orphaned_power_ons(view: ClusterView, now: Instant) -> dict[NodeName, FenceOperation]:
    """Return whom nobody switches on any more: the life of whoever was at it is over."""
    # Who reads no requests may miss that somebody is at a node: others know better, if there are.
    if view.zk_problem() and any(
        said.zk_usable for said in view.detector.reachable_heartbeats(now)
    ):
        return {}
    return {
        node: work
        for node, work in pending_power_ons(view, now).items()
        if node != view.node and not _is_fencer_alive(work, view, now)
    }


def _is_fencer_alive(work: FenceOperation, view: ClusterView, now: Instant) -> bool:
    if work.by == view.node:
        return work.incarnation == view.incarnation
    said = view.detector.last_heartbeat(work.by, now)
    return said is not None and said.incarnation == work.incarnation


def fencing_rank(node: NodeName, view: ClusterView, now: Instant, last: NodeName = "") -> int:
    """Return how many others come before us at a node's power: voters that are heard, in order,
    from the one that follows whoever was the last at it; then who has no vote."""
    ring = [*view.voters.names, ""]
    start = ring.index(last if last in ring else "") + 1
    ring = ring[start:] + ring[:start]
    before = ring[: ring.index(view.node if view.node in ring else "")]
    return sum(not one or (one != node and view.detector.is_reachable(one, now)) for one in before)


FENCE_RETRY: Duration = 5 * SECOND
"""Between two attempts of which every level failed."""
DEVICE_SETTLE_TIME: Duration = 35 * SECOND // 10
"""Before we begin after another one: what it told a device that was late may still be done, and
would cut the node off once more when we have switched it on. Less than `FENCE_RETRY`."""
HINDERS = {
    Code.FENCE_NO_DEVICE: Code.NO_DEVICE(),
    Code.FENCE_LIMIT_REACHED: Code.FENCE_LIMIT(),
    Code.FENCE_DEFERRED: Code.QUORUM_NEEDED(),
}


class FenceIntent(Struct):
    """That a node be cut off."""

    lease_id: LeaseId
    is_first: bool
    """We are the one who does it, unless we do not come to it."""
    reason: Reason
    delay: Duration = 0
    """So long it has to be wanted first: a machine that was paused wakes to old words (rule 11)."""
    is_manual: bool = False
    """An operator wants it: however often the node was cut off."""


class FenceTurn(Struct):
    """When it is our turn to cut off a node that is wanted off."""

    urgency: tuple[bool, bool]
    """Whether it is ours to do it, and whether an operator wants it."""
    since: Instant
    """Since when that is so, and nobody else is at it."""
    last_fencer: NodeName = ""
    """Who was the last at it, we included: the turn is the next one's."""


class FenceJob(Struct):
    """A node that is being cut off by us, or between two attempts."""

    lease_id: LeaseId
    wanted: bool = True
    attempt: int = 0
    level: int = 0
    """0 between two attempts."""
    level_devices: dict[int, list[DeviceName]] = field(default_factory=dict)
    """The devices of each level that this attempt came to, whatever the file has by now."""
    pending: dict[int, DeviceCommand] = field(default_factory=dict)
    """What devices are doing, by run: also those of a level that has failed."""
    failures: dict[DeviceName, int] = field(default_factory=dict)
    """Of this attempt, by device."""
    confirmed: list[DeviceName] = field(default_factory=list)
    """Devices whose part is done, in this attempt."""
    powered_off: dict[DeviceName, tuple[DeviceSpec, bool]] = field(default_factory=dict)
    """Devices that were told `off`, and whether they say that they did it: one that has failed may
    have done it all the same. All of them are told `on` in the end."""
    last_error: Reason | None = None
    """What the last device said when every level had failed: told until it works."""
    retry_at: Instant = 0


class Fencing:
    """What this node fences, and what came of it."""

    def __init__(self, view: ClusterView, number: Callable[[], int]) -> None:
        self._view = view
        self._number = number
        self.jobs: dict[NodeName, FenceJob] = {}
        self._turns: dict[NodeName, FenceTurn] = {}
        self._obstacles: dict[NodeName, Code] = {}
        """What was reported of a node that waits."""
        self._power_on = PowerOn(view, self._run)
        self._results: list[DeviceAnswered] = []
        self._changed = False
        self.wake: Instant = NEVER

    def devices(self, node: NodeName) -> list[DeviceSpec]:
        """Return the devices that can cut a node off, by their level."""
        found = [one for one in self._view.spec.devices if node in one.nodes]
        return sorted(found, key=lambda one: one.level)

    def reports(self) -> tuple[FenceReport, ...]:
        """Return what others must know: whom we are at, and whom a device of ours has confirmed."""
        plan, fenced = self._view.plan, self._view.fenced
        noted = plan.fences if plan is not None else {}
        at_it = [
            FenceReport(node, *job.lease_id, False, True)
            for node, job in self.jobs.items()
            if job.level
        ]
        after = [
            FenceReport(node, *lease_id, fenced.has_ended(node, lease_id), True)
            for node, lease_id in self._power_on.nodes.items()
        ]
        done = [
            FenceReport(node, *lease_id, True)
            for node, lease_id in fenced.ended.items()
            if node not in self._power_on.nodes
            and (node not in noted or noted[node].lease_id < lease_id)
        ]
        return (*at_it, *after, *done)[:FENCES_MAX]

    def with_obstacle(self, waits_for: Reason | None) -> Reason | None:
        """Return what a group waits for, with what keeps the node that it names from being
        fenced."""
        if waits_for is None or waits_for.code is not Code.UNFENCED:
            return waits_for
        node = str(waits_for.fields["node"])
        return Code.UNFENCED(node=node, cause=self.obstacle(node))

    def obstacle(self, node: NodeName) -> Reason | None:
        """Say what keeps us from cutting off a node that we want cut off, or nothing."""
        if node in self._obstacles:
            return HINDERS[self._obstacles[node]]
        return self.jobs[node].last_error if node in self.jobs else None

    def take_changed(self) -> bool:
        """Tell, once, whether others must know at once what we fence, or have fenced."""
        news, self._changed = self._changed, False
        return news

    def answered(self, event: DeviceAnswered) -> None:
        """A device said something: it is gone by that once it is known who is still wanted."""
        self._results.append(event)

    def act(self, intents: dict[NodeName, FenceIntent], now: Instant) -> list[Effect]:
        """Begin what is ours to do, leave off what nobody wants any more, and switch on who was
        forgotten."""
        self.wake, effects = NEVER, list[Effect]()
        intents = {
            node: want
            for node, want in intents.items()
            if not self._view.is_fenced(node, want.lease_id)
        }
        for known in (self._turns, self._obstacles):
            for node in [node for node in known if node not in intents]:
                del known[node]
        for node, job in tuple(self.jobs.items()):
            before, job.wanted = job.wanted, node in intents
            if before and not job.wanted:
                effects += self._cancel_commands(job) or self._finish_cancelled(node, job)
        answers, self._results = self._results, []
        for event in answers:
            effects += self._handle_result(event, now)
        for node, want in intents.items():
            if node in self.jobs and self.jobs[node].pending and self.jobs[node].level:
                continue
            if not self._view.is_fenced(node, want.lease_id):
                effects += self._begin(node, want, now)
        effects += self._power_on.take_over(self.jobs, now)
        self._view.fenced.add_reports(self._view.node, self._view.incarnation, self.reports())
        self.wake = min(self.wake, self._power_on.wake)
        return effects

    def _begin(self, node: NodeName, want: FenceIntent, now: Instant) -> list[Effect]:
        if not self.devices(node):
            return self._report_obstacle(node, Code.FENCE_NO_DEVICE(peer=node))
        urgency = want.is_first, want.is_manual
        ours = self._turns.setdefault(node, FenceTurn(urgency, now))
        other = self._other_fencer(node, now)
        if other or self._other_fencer(self._view.node, now):
            ours.urgency, ours.since, ours.last_fencer = (
                urgency,
                now + DEVICE_SETTLE_TIME,
                other or ours.last_fencer,
            )
            return []
        if ours.urgency != urgency:
            ours.urgency, ours.since = urgency, max(ours.since, now)
        said, plans = self._view.detector.last_heartbeat(node, now), self._view.planned.values()
        if self._is_needed_voter(node, now) or (
            not want.is_manual
            and self.would_halt_cluster(node, now)
            and (
                (said is not None and not said.zk_usable)
                or any(one.holder and one.holder.node == self._view.node for one in plans)
            )
        ):
            ours.since = now
            self.wake = min(self.wake, now + self._view.timing.interval)
            return self._report_obstacle(node, Code.FENCE_DEFERRED(peer=node))
        job, due = self.jobs.get(node), ours.since + want.delay
        if ours.last_fencer or not want.is_first:
            due += self._view.timing.failure_timeout * (
                fencing_rank(node, self._view, now, ours.last_fencer)
                + (0 if ours.last_fencer else 1)
            )
        if job is not None:
            due = max(due, job.retry_at)
        if now < due:
            self.wake = min(self.wake, due)
            return []
        limit, plan = self._view.spec.fences_per_hour, self._view.plan
        if (
            not want.is_manual
            and plan is not None
            and node in plan.fences
            and (plan.fences[node].count >= limit)
        ):
            return self._report_obstacle(node, Code.FENCE_LIMIT_REACHED(peer=node, limit=limit))
        if job is None:
            self.jobs[node] = job = FenceJob(want.lease_id)
        job.lease_id, job.attempt = max(job.lease_id, want.lease_id), job.attempt + 1
        job.level, job.level_devices, job.confirmed, job.failures = 0, {}, [], {}
        self._obstacles.pop(node, None)
        return self._next_level(node, job, now, want.reason)

    def _is_needed_voter(self, node: NodeName, now: Instant) -> bool:
        """Tell whether fewer than half of the voters would be left, to declare this one dead and to
        go on. Of two none is needed, as the other goes on by its claim (rule 13)."""
        counted, vote = self._view.remaining_voters(now), self._effective_voters(now)
        return len(counted) > 2 and node in vote and len(vote) - 1 < (len(counted) + 1) // 2

    def would_halt_cluster(self, node: NodeName, now: Instant) -> bool:
        """Tell whether nobody could go on without a node, on credits or on a claim (rule 13)."""
        view, vote = self._view, self._effective_voters(now)
        if node not in vote or view.quorum.is_majority({*vote} - {node}):
            return False
        servers = view.spec.servers
        left = [
            one
            for one in servers
            if one in ("", view.node) or (one != node and view.detector.is_reachable(one, now))
        ]
        return bool(view.zk_problem() or (servers and len(left) <= len(servers) // 2))

    def _effective_voters(self, now: Instant) -> list[NodeName]:
        """Return the voters that count: whoever is being cut off is missing, until its seat says
        dead; and without ZooKeeper who has no lease credits nobody."""
        view = self._view
        return [
            name
            for name in view.remaining_voters(now)
            if name == view.node
            or (
                (said := view.detector.last_heartbeat(name, now)) is not None
                and not (view.zk_problem() and said.expired)
                and not self._other_fencer(name, now)
                and not view.is_fenced(name, said.lease_id)
                and not (name in self.jobs and self.jobs[name].level)
            )
        ]

    def _other_fencer(self, node: NodeName, now: Instant) -> NodeName:
        """Return which other one is cutting a node off, or nothing."""
        return next(
            (
                said.sender
                for said in self._view.detector.reachable_heartbeats(now)
                for word in said.fences
                if word.node == node and not word.confirmed and not said.expired
            ),
            "",
        )

    def _next_level(
        self, node: NodeName, job: FenceJob, now: Instant, reason: Reason
    ) -> list[Effect]:
        levels = [one.level for one in self.devices(node) if one.level > job.level]
        self._changed = True
        if not levels:
            job.level, job.last_error, job.retry_at = 0, reason, now + FENCE_RETRY
            self.wake = min(self.wake, job.retry_at)
            ours = self._turns.setdefault(
                node, FenceTurn((False, False), now)
            )  # wanted anew meanwhile
            ours.since, ours.last_fencer = now + DEVICE_SETTLE_TIME, self._view.node
            return [self._report(Code.FENCE_FAILED(peer=node, cause=reason))]
        job.level = levels[0]
        chosen = [one for one in self.devices(node) if one.level == job.level]
        job.level_devices[job.level] = [one.name for one in chosen]
        told = self._report(
            Code.FENCING(peer=node, cause=reason, devices=" and ".join(one.name for one in chosen))
        )
        return [told, *(self._send_command(node, job, one, DeviceAction.OFF) for one in chosen)]

    def _send_command(
        self, node: NodeName, job: FenceJob, device: DeviceSpec, action: DeviceAction
    ) -> Effect:
        first = action == DeviceAction.OFF and device.name not in job.failures
        run = self._run()
        job.pending[run] = DeviceCommand(device, action, job.attempt)
        return RunDevice(
            run=run,
            device=device.name,
            node=node,
            action=action,
            timeout=device.timeout,
            delay=device.delay if first else 0,
            delay_max=device.delay_max if first else 0,
        )

    def _handle_result(self, event: DeviceAnswered, now: Instant) -> list[Effect]:
        restored = self._power_on.answered(event)
        if restored is not None:
            self._changed = True
            return restored
        for node, job in self.jobs.items():
            if event.run in job.pending:
                return self._advance_job(node, job, job.pending.pop(event.run), event, now)
        return []

    def _advance_job(
        self,
        node: NodeName,
        job: FenceJob,
        order: DeviceCommand,
        event: DeviceAnswered,
        now: Instant,
    ) -> list[Effect]:
        device, action, attempt = order
        if event.cancelled:
            return (
                [self._send_command(node, job, device, DeviceAction.OFF)]
                if job.wanted
                else self._finish_cancelled(node, job)
            )
        if action == DeviceAction.OFF:
            job.powered_off[device.name] = (
                device,
                event.ok or job.powered_off.get(device.name, (device, False))[1],
            )
            if event.ok and device.has_status:
                return [self._send_command(node, job, device, DeviceAction.STATUS)]
        if event.ok and (action == DeviceAction.OFF or event.power is Power.OFF):
            return self._device_confirmed(node, job, device)
        if not job.wanted:
            return self._finish_cancelled(node, job)
        if attempt < job.attempt or device.level != job.level:
            return []  # others are asked by now
        if event.ok:
            reason = Code.STILL_POWERED(device=device.name, power=event.power.value)
        else:
            reason = Code.DEVICE(device=device.name, detail=event.reason)
        job.failures[device.name] = job.failures.get(device.name, 0) + 1
        if job.failures[device.name] <= device.retries:
            return [self._send_command(node, job, device, DeviceAction.OFF)]
        return self._next_level(node, job, now, reason)

    def _device_confirmed(self, node: NodeName, job: FenceJob, device: DeviceSpec) -> list[Effect]:
        """A device has done its part; the node is off once all of one level have."""
        job.confirmed.append(device.name)
        level = job.level_devices.get(device.level, [])
        if not level or not all(name in job.confirmed for name in level):
            return [] if job.wanted else self._finish_cancelled(node, job)
        peer = self._view.detector.peers.get(node)
        self._view.fenced.confirm(node, max(job.lease_id, peer.known if peer else job.lease_id))
        self._changed = True
        told = self._report(Code.FENCED(peer=node, devices=" and ".join(level)))
        return [told, *self._cancel_commands(job), *self._start_power_on(node, job)]

    def _cancel_commands(self, job: FenceJob) -> list[Effect]:
        """Have devices not begin what they have yet to begin; each answers all the same."""
        return [
            CancelDevice(run=run)
            for run, order in job.pending.items()
            if order.action == DeviceAction.OFF
        ]

    def _finish_cancelled(self, node: NodeName, job: FenceJob) -> list[Effect]:
        """Nobody wants it any more: once no device is at it, what one has cut is put right."""
        return [] if job.pending else self._start_power_on(node, job)

    def _start_power_on(self, node: NodeName, job: FenceJob) -> list[Effect]:
        del self.jobs[node]
        lease_id = max(job.lease_id, self._view.fenced.ended.get(node, job.lease_id))
        return self._power_on.begin(
            node,
            lease_id,
            job.pending,
            [
                DeviceCommand(device, DeviceAction.ON, 1 if is_cut else NEVER)
                for device, is_cut in job.powered_off.values()
                if device.reboot
            ],
        )

    def _run(self) -> int:
        """Return a number of which no other life knows: devices are slower than lives are short."""
        return (self._view.incarnation << 32) + self._number()

    def _report_obstacle(self, node: NodeName, reason: Reason) -> list[Effect]:
        if self._obstacles.get(node) is reason.code:
            return []
        self._obstacles[node] = reason.code
        return [self._report(reason)]

    def _report(self, reason: Reason) -> Log:
        return Log(reason=reason, node=self._view.node)


FenceIntents = dict[NodeName, FenceIntent]


def want(
    intents: FenceIntents,
    grant: Grant,
    reason: Reason,
    after: Duration,
    view: ClusterView,
    now: Instant,
) -> None:
    """Want the node of a right cut off, if that is still so after a while."""
    known = intents.get(grant.node)
    if known is None:
        intents[grant.node] = FenceIntent(
            grant.lease_id, is_first_fencer(grant.node, view, now), reason, after
        )
    else:
        known.lease_id, known.delay = max(known.lease_id, grant.lease_id), min(known.delay, after)
        known.is_first |= is_first_fencer(grant.node, view, now)


def is_first_fencer(node: NodeName, view: ClusterView, now: Instant) -> bool:
    """Tell whether we are the first of those who take over from a node, in the plan's order; where
    these may not hear each other, the first voter that is heard."""
    if view.spec.is_sparse:
        return first_fencing_voter(node, view, now) == view.node
    for name, group in view.planned.items():
        successor = _next_holder(name, group, node, view)
        if successor == view.node:
            return True
        said = view.detector.last_heartbeat(successor, now)
        if successor and said is not None and not said.expired:
            return False
    return True


def _next_holder(name: GroupName, group: GroupPlan, node: NodeName, view: ClusterView) -> NodeName:
    """Return who takes a group over from a node once that is fenced; nothing if nobody waits."""
    spec, holder, successor = view.spec.group(name), group.holder, group.successor
    owned = [
        grant
        for grant in (holder, *group.revoked, *group.unclean)
        if grant is not None and grant.node == node
    ]
    if (
        spec is None
        or not owned
        or not (spec.fencing_required or any(is_stop_failed(grant, name, view) for grant in owned))
    ):
        return ""
    follows = successor if holder is not None and holder.node == node else holder
    return follows.node if follows is not None and follows.node != node else ""


def request_for_stop_failures(
    intents: FenceIntents,
    name: GroupName,
    group: GroupPlan,
    fencing: Fencing,
    view: ClusterView,
    now: Instant,
    *,
    own_stop_failed: bool,
) -> None:
    """Want cut off whoever says that it cannot get rid of a group that is ours, or is ours next.

    `so_are_we`: stuck as well. Of two such the first by name has the better right to live on: the
    other leaves it the time to begin.
    """
    for grant in (group.holder, *group.revoked, *group.unclean):
        word = view.report(grant, name) if grant is not None else None
        if grant is None or word is None or not word.stop_failed or word.epoch != grant.epoch:
            continue
        speaks = view.detector.is_reachable(grant.node, now) or (
            grant.node in fencing.jobs and _is_silence_from_fencing(grant, view, now)
        )
        if (
            speaks
            and group.maintenance is Maintenance.OFF
            and fencing.devices(grant.node)
            and (_next_holder(name, group, grant.node, view) == view.node)
        ):
            # Of several that are stuck one at a time, by name: each may cost the majority.
            before = sum(
                said.sender < grant.node and any(word.stop_failed for word in said.groups)
                for said in view.detector.reachable_heartbeats(now)
            )
            halves = 2 + 2 * before + 3 * (own_stop_failed and grant.node < view.node)
            want(
                intents,
                grant,
                Code.STOP_FAILED_THERE(group=name, cause=word.reason),
                halves * view.timing.failure_timeout // 2,
                view,
                now,
            )


def _is_silence_from_fencing(grant: Grant, view: ClusterView, now: Instant) -> bool:
    """Tell whether the silence of a node that we are cutting off is no end of its trouble: others
    do not hear it either, or have yet to notice."""
    peer = view.detector.peers.get(grant.node)
    return (peer is not None and now < peer.suspect_at + view.timing.failure_timeout) or bool(
        view.evicted_by(grant.node, grant.lease_id, now)
    )


def request_as_voter(
    intents: FenceIntents,
    view: ClusterView,
    fencing: Fencing,
    now: Instant,
    *,
    own_stop_failed: bool,
) -> None:
    """Want cut off whom operators want cut off, and whoever keeps groups of others down.

    `so_are_we`: one who keeps a group itself leaves that to others.
    """
    if view.node in view.voters.names:
        _request_for_operator(intents, view, now)
        if not own_stop_failed:
            _request_as_fallback(intents, view, fencing, now)


def _request_as_fallback(
    intents: FenceIntents, view: ClusterView, fencing: Fencing, now: Instant
) -> None:
    """Whoever is to take a group cuts its former owners off, unless its devices fail for it, and
    not for us: we begin if nobody has been at it for a while."""
    able = {node for device in view.spec.devices for node in device.nodes} - {
        view.node,
        *intents,
    }
    for spec in view.spec.groups if view.plan is not None else ():
        group = view.planned.get(spec.name, UNPLANNED)
        rights = (
            group.holder,
            *group.revoked,
            *group.unclean,
            *unplanned_stop_failures(spec.name, view, now),
        )
        for grant in rights if group.maintenance is Maintenance.OFF else ():
            if (
                grant is not None
                and grant.node in able
                and _keeps_group_down(grant, spec, group, view, fencing, now)
            ):
                first = view.spec.is_sparse and is_first_fencer(grant.node, view, now)
                intents[grant.node] = FenceIntent(
                    grant.lease_id,
                    first,
                    Code.MAY_STILL_RUN(group=spec.name),
                    view.timing.failure_timeout,
                )


def _keeps_group_down(
    grant: Grant,
    spec: GroupSpec,
    group: GroupPlan,
    view: ClusterView,
    fencing: Fencing,
    now: Instant,
) -> bool:
    """Tell whether a node keeps a group down that another one shall have: in silence, or as it
    cannot get rid of it."""
    if is_stop_confirmed(grant, spec.name, view):
        return False
    if not view.detector.is_reachable(grant.node, now):
        is_out = grant in group.unclean or (
            grant.node in fencing.jobs and _is_silence_from_fencing(grant, view, now)
        )
        return is_out and (spec.fencing_required or is_stop_failed(grant, spec.name, view))
    word, said = view.report(grant, spec.name), view.detector.last_heartbeat(grant.node, now)
    # Whoever cuts off another one is left the time to switch it on again.
    is_at_it = said is not None and any(fence.in_progress for fence in said.fences)
    is_named = grant in (*group.grants, *group.unclean)
    # Who has lapsed has nothing to lose, and is a candidate again once it has booted.
    return (
        word is not None
        and word.stop_failed
        and word.epoch == grant.epoch
        and not is_at_it
        and bool(
            not is_named
            or (said is not None and said.expired)
            or group.handover
            or _next_holder(spec.name, group, grant.node, view)
        )
    )


def _request_for_operator(intents: FenceIntents, view: ClusterView, now: Instant) -> None:
    """Want cut off whom operators want cut off: that very life, by the first voter heard.

    Not by who would not read that the order was refused meanwhile; and of two who are to be cut off
    the first by name does it first, as `want_stuck` has it.
    """
    if view.zk_problem():
        return
    ordered = [
        request.node
        for request, _ in view.requests.values()
        if request.kind == RequestKind.FENCE
        and request.state == RequestState.OPEN
        and request.generation
        and request.node in view.members
        and view.members[request.node].record.incarnation <= request.incarnation
    ]
    for node in ordered:
        if node == view.node:
            continue
        first = first_fencing_voter(node, view, now) == view.node
        # The order for us, given at the same time, may be read a moment later.
        timing, is_later = view.timing, view.node in ordered and node < view.node
        waits = 3 * timing.failure_timeout if is_later else timing.interval
        wanted = intents.setdefault(
            node,
            FenceIntent(view.members[node].record.lease_id, first, Code.OPERATOR_REQUEST(), waits),
        )
        wanted.is_manual = True


def first_fencing_voter(node: NodeName, view: ClusterView, now: Instant) -> NodeName:
    """Return the first voter heard, which cuts off whom an operator wants cut off; or nothing."""
    return next(
        (
            voter
            for voter in view.voters.names
            if voter != node and (voter == view.node or view.detector.is_reachable(voter, now))
        ),
        "",
    )


class UncleanGrants:
    """Of one group: earlier rights that are out without their owners' word."""

    def __init__(self) -> None:
        self._since: dict[Epoch, Instant] = {}
        """For each doubted epoch, when the evidence was first complete."""
        self.wake: Instant = NEVER
        """When a wait is over."""

    def resolve(
        self,
        spec: GroupSpec,
        doubted: tuple[Grant, ...],
        view: ClusterView,
        intents: FenceIntents,
        now: Instant,
    ) -> tuple[list[Effect], Reason | None]:
        """Wait for `stop_within`, or for a fence: what to tell of it, and what it waits for."""
        self.wake = NEVER
        effects: list[Effect] = []
        waits_for: Reason | None = None
        for grant in doubted:
            if is_stop_confirmed(grant, spec.name, view):
                continue
            news = grant.epoch not in self._since
            seen = view.members.get(grant.node)  # rule 14: maybe dead for longer than we wait
            dead = (
                seen
                and seen.record.state is MemberState.DEAD
                and seen.record.lease_id >= grant.lease_id
            )
            since = self._since.setdefault(grant.epoch, seen.since if seen and dead else now)
            stuck = is_stop_failed(grant, spec.name, view)
            if (
                spec.fencing_required
                and not stuck
                and _is_still_stopping(grant, spec.name, view, now)
            ):
                waits_for = waits_for or Code.STILL_STOPPING(node=grant.node)
            elif spec.fencing_required or stuck:
                want(
                    intents,
                    grant,
                    Code.MAY_STILL_RUN(group=spec.name),
                    view.timing.interval,
                    view,
                    now,
                )
                effects += (
                    [_report(spec, view, Code.WAITING_FOR_FENCING(peer=grant.node))] if news else []
                )
                waits_for = Code.UNFENCED(node=grant.node)
            elif now < since + spec.stop_within:
                self.wake = min(self.wake, since + spec.stop_within)
                effects += (
                    [
                        _report(
                            spec,
                            view,
                            Code.WAITING_FOR_STOP(
                                peer=grant.node, wait_ms=spec.stop_within // MILLISECOND
                            ),
                        )
                    ]
                    if news
                    else []
                )
                waits_for = waits_for or Code.STOP_UNCONFIRMED(node=grant.node)
        return effects, waits_for


def _is_still_stopping(grant: Grant, group: GroupName, view: ClusterView, now: Instant) -> bool:
    """Tell whether an owner that was silent is heard again and is still stopping: whoever runs our
    code says so when it has stopped, or that it cannot. Its power need not go for that."""
    word = view.report(grant, group)
    return (
        view.detector.is_reachable(grant.node, now)
        and word is not None
        and word.epoch == grant.epoch
    )


def _report(spec: GroupSpec, view: ClusterView, reason: Reason) -> Log:
    return Log(reason=reason, group=spec.name, node=view.node)
