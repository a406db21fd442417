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

from hamgr.engine.view import Knowledge, Work, is_over, is_stuck, said_down, without_right
from hamgr.model.effects import CancelDevice, Effect, Report, RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.heartbeat import FENCES_MAX, FenceWord
from hamgr.model.reasons import Code
from hamgr.model.records import UNPLANNED, GroupPlan, Right
from hamgr.model.spec import DeviceSpec, GroupSpec
from hamgr.model.types import (
    MILLISECOND,
    NEVER,
    SECOND,
    DeviceName,
    Duration,
    Epoch,
    GroupName,
    Instant,
    Life,
    Maintenance,
    NodeName,
    Power,
    SeatState,
)

POWER_ON_TAKEOVER_DELAY: Duration = 5 * SECOND
"""Between the end of a life that was to switch a node on, and another one's turn to do it."""


class DeviceCommand(NamedTuple):
    """What a device is to do."""

    device: DeviceSpec
    action: str
    attempt: int
    """Of the job, or of switching a node on again; NEVER: at nothing but a guess, and only once."""


class PowerOn:
    """The nodes that this one is switching on."""

    def __init__(self, knowledge: Knowledge, run: Callable[[], int]) -> None:
        self._knowledge = knowledge
        self._run = run
        self.nodes: dict[NodeName, Life] = {}
        """Of which devices are still to answer, with the life that was cut off."""
        self._pending: dict[int, tuple[NodeName, DeviceCommand]] = {}
        """What devices are doing, by run: also an `off` that is late."""
        self._orphaned_since: dict[NodeName, Instant] = {}
        self.wake: Instant = NEVER

    def begin(
        self,
        node: NodeName,
        life: Life,
        late: dict[int, DeviceCommand],
        orders: Iterable[DeviceCommand],
    ) -> list[Effect]:
        """Give these orders, and wait for what devices are late with."""
        self.nodes[node] = life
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
        if action != "on":
            if action == "off" and event.ok and device.reboot:
                effects = self._on(node, DeviceCommand(device, "on", 1))
        elif not event.ok and attempt <= device.retries:
            effects = self._on(node, DeviceCommand(device, "on", attempt + 1))
        elif not event.ok and attempt != NEVER:
            effects = [self._failed(node, device, event.why)]
        return self._forget_if_done(node, effects)

    def take_over(self, wanted_off: Collection[NodeName], now: Instant) -> list[Effect]:
        """Switch on who is forgotten, unless it is back, left to somebody, or has no device."""
        self.wake, effects = NEVER, list[Effect]()
        forgotten = {
            node: work
            for node, work in _orphaned_power_ons(self._knowledge, now).items()
            if node not in wanted_off
        }
        self._orphaned_since = {node: self._orphaned_since.get(node, now) for node in forgotten}
        for node, since in self._orphaned_since.items():
            devices = [one for one in self._knowledge.spec.devices if node in one.nodes]
            due = since + POWER_ON_TAKEOVER_DELAY * (1 + fencing_rank(node, self._knowledge, now))
            if self._knowledge.liveness.is_heard(node, now):
                # What a device was told by whoever is gone it may still do.
                due = max(due, since + max([one.timeout for one in devices], default=0))
            if now < due:
                self.wake = min(self.wake, due)
                continue
            devices = [one for one in devices if one.reboot]
            self._knowledge.fenced.works[node] = forgotten[node]._replace(is_over=True)
            if devices and not (
                self._knowledge.liveness.is_heard(node, now)
                or said_down(node, forgotten[node].life, self._knowledge)
            ):
                effects.append(
                    Report(
                        reason=Code.POWERING_ON,
                        node=self._knowledge.node,
                        facts={
                            "peer": node,
                            "devices": " and ".join(one.name for one in devices),
                            "by": forgotten[node].by,
                        },
                    )
                )
                effects += self.begin(
                    node,
                    forgotten[node].life,
                    {},
                    [DeviceCommand(device, "on", 1) for device in devices],
                )
        return effects

    def _on(self, node: NodeName, order: DeviceCommand) -> list[Effect]:
        device = order.device
        if said_down(node, self.nodes[node], self._knowledge):
            why = "it was not asked to, as somebody may be at it"
            return [] if order.attempt == NEVER else [self._failed(node, device, why)]
        run = self._run()
        self._pending[run] = node, order
        return [
            RunDevice(run=run, device=device.name, node=node, action="on", timeout=device.timeout)
        ]

    def _failed(self, node: NodeName, device: DeviceSpec, why: str) -> Report:
        return Report(
            reason=Code.POWER_ON_FAILED,
            node=self._knowledge.node,
            facts={"peer": node, "why": why, "device": device.name},
        )

    def _forget_if_done(self, node: NodeName, effects: list[Effect]) -> list[Effect]:
        """Speak no more of a node once no device is to answer."""
        if not any(node == asked for asked, _ in self._pending.values()):
            del self.nodes[node]
        return effects


def pending_power_ons(knowledge: Knowledge, now: Instant) -> dict[NodeName, Work]:
    """Return who is to be switched on again, with whoever is at it, or was when its life ended."""
    noted = knowledge.plan.fences if knowledge.plan is not None else {}
    works = {
        node: Work(one.by, one.by_incarnation, one.life) for node, one in noted.items() if one.by
    }
    for node, work in knowledge.fenced.works.items():
        known = works.get(node)
        if known is None or work.life >= known.life or work[:2] == known[:2]:
            works[node] = work
    return {
        node: work
        for node, work in works.items()
        if not work.is_over and not _is_done(node, work, knowledge, now)
    }


def _is_done(node: NodeName, work: Work, knowledge: Knowledge, now: Instant) -> bool:
    """Tell whether whoever was at a node's power lives, and speaks of it no more."""
    said = knowledge.liveness.says(work.by, now)
    return (
        said is not None
        and said.incarnation == work.incarnation
        and not any(word.node == node and word.at_work for word in said.fences)
    )


def _orphaned_power_ons(knowledge: Knowledge, now: Instant) -> dict[NodeName, Work]:
    """Return whom nobody switches on any more: the life of whoever was at it is over."""
    # Who reads no requests may miss that somebody is at a node: others know better, if there are.
    if knowledge.unsound() and any(said.sound for said in knowledge.liveness.heard(now)):
        return {}
    return {
        node: work
        for node, work in pending_power_ons(knowledge, now).items()
        if node != knowledge.node and not _is_fencer_alive(work, knowledge, now)
    }


def _is_fencer_alive(work: Work, knowledge: Knowledge, now: Instant) -> bool:
    if work.by == knowledge.node:
        return work.incarnation == knowledge.incarnation
    said = knowledge.liveness.says(work.by, now)
    return said is not None and said.incarnation == work.incarnation


def fencing_rank(node: NodeName, knowledge: Knowledge, now: Instant, last: NodeName = "") -> int:
    """Return how many others come before us at a node's power: voters that are heard, in order,
    from the one that follows whoever was the last at it; then who has no vote."""
    ring = [*knowledge.voters.names, ""]
    start = ring.index(last if last in ring else "") + 1
    ring = ring[start:] + ring[:start]
    before = ring[: ring.index(knowledge.node if knowledge.node in ring else "")]
    return sum(not one or (one != node and knowledge.liveness.is_heard(one, now)) for one in before)


FENCE_RETRY: Duration = 5 * SECOND
"""Between two attempts of which every level failed."""
DEVICE_SETTLE_TIME: Duration = 35 * SECOND // 10
"""Before we begin after another one: what it told a device that was late may still be done, and
would cut the node off once more when we have switched it on. Less than `FENCE_RETRY`."""
HINDERS = {
    Code.FENCE_NO_DEVICE: "no device can do it",
    Code.FENCE_LIMIT_REACHED: "it was too often within an hour",
    Code.FENCE_DEFERRED: "the majority of the voters would go with it",
}


class FenceIntent(Struct):
    """That a node be cut off."""

    life: Life
    is_first: bool
    """We are the one who does it, unless we do not come to it."""
    why: str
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

    life: Life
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
    last_error: str = ""
    """What the last device said when every level had failed: told until it works."""
    retry_at: Instant = 0


class Fencing:
    """What this node fences, and what came of it."""

    def __init__(self, knowledge: Knowledge, number: Callable[[], int]) -> None:
        self._knowledge = knowledge
        self._number = number
        self.jobs: dict[NodeName, FenceJob] = {}
        self._turns: dict[NodeName, FenceTurn] = {}
        self._obstacles: dict[NodeName, Code] = {}
        """What was reported of a node that waits."""
        self._power_on = PowerOn(knowledge, self._run)
        self._results: list[DeviceAnswered] = []
        self._changed = False
        self.wake: Instant = NEVER

    def devices(self, node: NodeName) -> list[DeviceSpec]:
        """Return the devices that can cut a node off, by their level."""
        found = [one for one in self._knowledge.spec.devices if node in one.nodes]
        return sorted(found, key=lambda one: one.level)

    def reports(self) -> tuple[FenceWord, ...]:
        """Return what others must know: whom we are at, and whom a device of ours has confirmed."""
        plan, fenced = self._knowledge.plan, self._knowledge.fenced
        noted = plan.fences if plan is not None else {}
        at_it = [
            FenceWord(node, *job.life, False, True) for node, job in self.jobs.items() if job.level
        ]
        after = [
            FenceWord(node, *life, fenced.has_ended(node, life), True)
            for node, life in self._power_on.nodes.items()
        ]
        done = [
            FenceWord(node, *life, True)
            for node, life in fenced.ended.items()
            if node not in self._power_on.nodes and (node not in noted or noted[node].life < life)
        ]
        return (*at_it, *after, *done)[:FENCES_MAX]

    def with_obstacle(self, waits_for: str) -> str:
        """Return what a group waits for, with what keeps the node that it names from being
        fenced."""
        why = self.obstacle(waits_for.partition(" ")[0])
        return f"{waits_for}: {why}" if why else waits_for

    def obstacle(self, node: NodeName) -> str:
        """Say what keeps us from cutting off a node that we want cut off, or nothing."""
        if node in self._obstacles:
            return HINDERS[self._obstacles[node]]
        return self.jobs[node].last_error if node in self.jobs else ""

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
            if not self._knowledge.is_fenced(node, want.life)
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
            if not self._knowledge.is_fenced(node, want.life):
                effects += self._begin(node, want, now)
        effects += self._power_on.take_over(self.jobs, now)
        self._knowledge.fenced.hear(
            self._knowledge.node, self._knowledge.incarnation, self.reports()
        )
        self.wake = min(self.wake, self._power_on.wake)
        return effects

    def _begin(self, node: NodeName, want: FenceIntent, now: Instant) -> list[Effect]:
        if not self.devices(node):
            return self._report_obstacle(node, Code.FENCE_NO_DEVICE)
        urgency = want.is_first, want.is_manual
        ours = self._turns.setdefault(node, FenceTurn(urgency, now))
        other = self._other_fencer(node, now)
        if other or self._other_fencer(self._knowledge.node, now):
            ours.urgency, ours.since, ours.last_fencer = (
                urgency,
                now + DEVICE_SETTLE_TIME,
                other or ours.last_fencer,
            )
            return []
        if ours.urgency != urgency:
            ours.urgency, ours.since = urgency, max(ours.since, now)
        said, plans = self._knowledge.liveness.says(node, now), self._knowledge.planned.values()
        if self._is_needed_voter(node, now) or (
            not want.is_manual
            and self.would_halt_cluster(node, now)
            and (
                (said is not None and not said.sound)
                or any(one.holder and one.holder.node == self._knowledge.node for one in plans)
            )
        ):
            ours.since = now
            self.wake = min(self.wake, now + self._knowledge.timing.interval)
            return self._report_obstacle(node, Code.FENCE_DEFERRED)
        job, due = self.jobs.get(node), ours.since + want.delay
        if ours.last_fencer or not want.is_first:
            due += self._knowledge.timing.detection * (
                fencing_rank(node, self._knowledge, now, ours.last_fencer)
                + (0 if ours.last_fencer else 1)
            )
        if job is not None:
            due = max(due, job.retry_at)
        if now < due:
            self.wake = min(self.wake, due)
            return []
        limit, plan = self._knowledge.spec.fences_per_hour, self._knowledge.plan
        if (
            not want.is_manual
            and plan is not None
            and node in plan.fences
            and (plan.fences[node].times >= limit)
        ):
            return self._report_obstacle(node, Code.FENCE_LIMIT_REACHED, limit=limit)
        if job is None:
            self.jobs[node] = job = FenceJob(want.life)
        job.life, job.attempt = max(job.life, want.life), job.attempt + 1
        job.level, job.level_devices, job.confirmed, job.failures = 0, {}, [], {}
        self._obstacles.pop(node, None)
        return self._next_level(node, job, now, want.why)

    def _is_needed_voter(self, node: NodeName, now: Instant) -> bool:
        """Tell whether fewer than half of the voters would be left, to declare this one dead and to
        go on. Of two none is needed, as the other goes on by its claim (rule 13)."""
        counted, vote = self._knowledge.voters_left(now), self._effective_voters(now)
        return len(counted) > 2 and node in vote and len(vote) - 1 < (len(counted) + 1) // 2

    def would_halt_cluster(self, node: NodeName, now: Instant) -> bool:
        """Tell whether nobody could go on without a node, on credits or on a claim (rule 13)."""
        knowledge, vote = self._knowledge, self._effective_voters(now)
        if node not in vote or knowledge.electorate.is_majority({*vote} - {node}):
            return False
        servers = knowledge.spec.servers
        left = [
            one
            for one in servers
            if one in ("", knowledge.node)
            or (one != node and knowledge.liveness.is_heard(one, now))
        ]
        return bool(knowledge.unsound() or (servers and len(left) <= len(servers) // 2))

    def _effective_voters(self, now: Instant) -> list[NodeName]:
        """Return the voters that count: whoever is being cut off is missing, until its seat says
        dead; and without ZooKeeper who has no lease credits nobody."""
        knowledge = self._knowledge
        return [
            name
            for name in knowledge.voters_left(now)
            if name == knowledge.node
            or (
                (said := knowledge.liveness.says(name, now)) is not None
                and not (knowledge.unsound() and said.lapsed)
                and not self._other_fencer(name, now)
                and not knowledge.is_fenced(name, said.life)
                and not (name in self.jobs and self.jobs[name].level)
            )
        ]

    def _other_fencer(self, node: NodeName, now: Instant) -> NodeName:
        """Return which other one is cutting a node off, or nothing."""
        return next(
            (
                said.sender
                for said in self._knowledge.liveness.heard(now)
                for word in said.fences
                if word.node == node and not word.confirmed and not said.lapsed
            ),
            "",
        )

    def _next_level(self, node: NodeName, job: FenceJob, now: Instant, why: str) -> list[Effect]:
        levels = [one.level for one in self.devices(node) if one.level > job.level]
        self._changed = True
        if not levels:
            job.level, job.last_error, job.retry_at = 0, why, now + FENCE_RETRY
            self.wake = min(self.wake, job.retry_at)
            ours = self._turns.setdefault(
                node, FenceTurn((False, False), now)
            )  # wanted anew meanwhile
            ours.since, ours.last_fencer = now + DEVICE_SETTLE_TIME, self._knowledge.node
            return [self._report(Code.FENCE_FAILED, node, why=why)]
        job.level = levels[0]
        chosen = [one for one in self.devices(node) if one.level == job.level]
        job.level_devices[job.level] = [one.name for one in chosen]
        told = self._report(
            Code.FENCING, node, why=why, devices=" and ".join(one.name for one in chosen)
        )
        return [told, *(self._send_command(node, job, one, "off") for one in chosen)]

    def _send_command(
        self, node: NodeName, job: FenceJob, device: DeviceSpec, action: str
    ) -> Effect:
        first = action == "off" and device.name not in job.failures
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
        if event.called_off:
            return (
                [self._send_command(node, job, device, "off")]
                if job.wanted
                else self._finish_cancelled(node, job)
            )
        if action == "off":
            job.powered_off[device.name] = (
                device,
                event.ok or job.powered_off.get(device.name, (device, False))[1],
            )
            if event.ok and device.tells:
                return [self._send_command(node, job, device, "status")]
        if event.ok and (action == "off" or event.power is Power.OFF):
            return self._device_confirmed(node, job, device)
        if not job.wanted:
            return self._finish_cancelled(node, job)
        if attempt < job.attempt or device.level != job.level:
            return []  # others are asked by now
        why = f"{device.name}: " + (
            event.why if not event.ok else f"says after off that {node} is {event.power.value}"
        )
        job.failures[device.name] = job.failures.get(device.name, 0) + 1
        if job.failures[device.name] <= device.retries:
            return [self._send_command(node, job, device, "off")]
        return self._next_level(node, job, now, why)

    def _device_confirmed(self, node: NodeName, job: FenceJob, device: DeviceSpec) -> list[Effect]:
        """A device has done its part; the node is off once all of one level have."""
        job.confirmed.append(device.name)
        level = job.level_devices.get(device.level, [])
        if not level or not all(name in job.confirmed for name in level):
            return [] if job.wanted else self._finish_cancelled(node, job)
        peer = self._knowledge.liveness.peers.get(node)
        self._knowledge.fenced.end(node, max(job.life, peer.known if peer else job.life))
        self._changed = True
        told = self._report(Code.FENCED, node, devices=" and ".join(level))
        return [told, *self._cancel_commands(job), *self._start_power_on(node, job)]

    def _cancel_commands(self, job: FenceJob) -> list[Effect]:
        """Have devices not begin what they have yet to begin; each answers all the same."""
        return [
            CancelDevice(run=run) for run, order in job.pending.items() if order.action == "off"
        ]

    def _finish_cancelled(self, node: NodeName, job: FenceJob) -> list[Effect]:
        """Nobody wants it any more: once no device is at it, what one has cut is put right."""
        return [] if job.pending else self._start_power_on(node, job)

    def _start_power_on(self, node: NodeName, job: FenceJob) -> list[Effect]:
        del self.jobs[node]
        life = max(job.life, self._knowledge.fenced.ended.get(node, job.life))
        return self._power_on.begin(
            node,
            life,
            job.pending,
            [
                DeviceCommand(device, "on", 1 if is_cut else NEVER)
                for device, is_cut in job.powered_off.values()
                if device.reboot
            ],
        )

    def _run(self) -> int:
        """Return a number of which no other life knows: devices are slower than lives are short."""
        return (self._knowledge.incarnation << 32) + self._number()

    def _report_obstacle(self, node: NodeName, reason: Code, **facts: str | int) -> list[Effect]:
        if self._obstacles.get(node) is reason:
            return []
        self._obstacles[node] = reason
        return [self._report(reason, node, **facts)]

    def _report(self, reason: Code, node: NodeName, **facts: str | int) -> Report:
        return Report(reason=reason, node=self._knowledge.node, facts={"peer": node, **facts})


FenceIntents = dict[NodeName, FenceIntent]


def want(
    intents: FenceIntents,
    right: Right,
    why: str,
    after: Duration,
    knowledge: Knowledge,
    now: Instant,
) -> None:
    """Want the node of a right cut off, if that is still so after a while."""
    known = intents.get(right.node)
    if known is None:
        intents[right.node] = FenceIntent(
            right.life, is_first_fencer(right.node, knowledge, now), why, after
        )
    else:
        known.life, known.delay = max(known.life, right.life), min(known.delay, after)
        known.is_first |= is_first_fencer(right.node, knowledge, now)


def is_first_fencer(node: NodeName, knowledge: Knowledge, now: Instant) -> bool:
    """Tell whether we are the first of those who take over from a node, in the plan's order; where
    these may not hear each other, the first voter that is heard."""
    if knowledge.spec.is_sparse:
        return first_fencing_voter(node, knowledge, now) == knowledge.node
    for name, group in knowledge.planned.items():
        successor = _next_holder(name, group, node, knowledge)
        if successor == knowledge.node:
            return True
        said = knowledge.liveness.says(successor, now)
        if successor and said is not None and not said.lapsed:
            return False
    return True


def _next_holder(
    name: GroupName, group: GroupPlan, node: NodeName, knowledge: Knowledge
) -> NodeName:
    """Return who takes a group over from a node once that is fenced; nothing if nobody waits."""
    spec, holder, heir = knowledge.spec.group(name), group.holder, group.heir
    owned = [
        right
        for right in (holder, *group.leaving, *group.unverified)
        if right is not None and right.node == node
    ]
    if (
        spec is None
        or not owned
        or not (spec.fencing_required or any(is_stuck(right, name, knowledge) for right in owned))
    ):
        return ""
    follows = heir if holder is not None and holder.node == node else holder
    return follows.node if follows is not None and follows.node != node else ""


def request_for_stop_failures(
    intents: FenceIntents,
    name: GroupName,
    group: GroupPlan,
    fencing: Fencing,
    knowledge: Knowledge,
    now: Instant,
    *,
    own_stop_failed: bool,
) -> None:
    """Want cut off whoever says that it cannot get rid of a group that is ours, or is ours next.

    `so_are_we`: stuck as well. Of two such the first by name has the better right to live on: the
    other leaves it the time to begin.
    """
    for right in (group.holder, *group.leaving, *group.unverified):
        word = knowledge.word(right, name) if right is not None else None
        if right is None or word is None or not word.stuck or word.epoch != right.epoch:
            continue
        speaks = knowledge.liveness.is_heard(right.node, now) or (
            right.node in fencing.jobs and _is_silence_from_fencing(right, knowledge, now)
        )
        if (
            speaks
            and group.maintenance is Maintenance.OFF
            and fencing.devices(right.node)
            and (_next_holder(name, group, right.node, knowledge) == knowledge.node)
        ):
            # Of several that are stuck one at a time, by name: each may cost the majority.
            before = sum(
                said.sender < right.node and any(word.stuck for word in said.groups)
                for said in knowledge.liveness.heard(now)
            )
            halves = 2 + 2 * before + 3 * (own_stop_failed and right.node < knowledge.node)
            want(
                intents,
                right,
                f"it cannot get rid of {name}: {word.why}",
                halves * knowledge.timing.detection // 2,
                knowledge,
                now,
            )


def _is_silence_from_fencing(right: Right, knowledge: Knowledge, now: Instant) -> bool:
    """Tell whether the silence of a node that we are cutting off is no end of its trouble: others
    do not hear it either, or have yet to notice."""
    peer = knowledge.liveness.peers.get(right.node)
    return (peer is not None and now < peer.suspect_at + knowledge.timing.detection) or bool(
        knowledge.blocked(right.node, right.life, now)
    )


def request_as_voter(
    intents: FenceIntents,
    knowledge: Knowledge,
    fencing: Fencing,
    now: Instant,
    *,
    own_stop_failed: bool,
) -> None:
    """Want cut off whom operators want cut off, and whoever keeps groups of others down.

    `so_are_we`: one who keeps a group itself leaves that to others.
    """
    if knowledge.node in knowledge.voters.names:
        _request_for_operator(intents, knowledge, now)
        if not own_stop_failed:
            _request_as_fallback(intents, knowledge, fencing, now)


def _request_as_fallback(
    intents: FenceIntents, knowledge: Knowledge, fencing: Fencing, now: Instant
) -> None:
    """Whoever is to take a group cuts its former owners off, unless its devices fail for it, and
    not for us: we begin if nobody has been at it for a while."""
    able = {node for device in knowledge.spec.devices for node in device.nodes} - {
        knowledge.node,
        *intents,
    }
    for spec in knowledge.spec.groups if knowledge.plan is not None else ():
        group = knowledge.planned.get(spec.name, UNPLANNED)
        rights = (
            group.holder,
            *group.leaving,
            *group.unverified,
            *without_right(spec.name, knowledge, now),
        )
        for right in rights if group.maintenance is Maintenance.OFF else ():
            if (
                right is not None
                and right.node in able
                and _keeps_group_down(right, spec, group, knowledge, fencing, now)
            ):
                first = knowledge.spec.is_sparse and is_first_fencer(right.node, knowledge, now)
                intents[right.node] = FenceIntent(
                    right.life,
                    first,
                    f"{spec.name} may still run there",
                    knowledge.timing.detection,
                )


def _keeps_group_down(
    right: Right,
    spec: GroupSpec,
    group: GroupPlan,
    knowledge: Knowledge,
    fencing: Fencing,
    now: Instant,
) -> bool:
    """Tell whether a node keeps a group down that another one shall have: in silence, or as it
    cannot get rid of it."""
    if is_over(right, spec.name, knowledge):
        return False
    if not knowledge.liveness.is_heard(right.node, now):
        is_out = right in group.unverified or (
            right.node in fencing.jobs and _is_silence_from_fencing(right, knowledge, now)
        )
        return is_out and (spec.fencing_required or is_stuck(right, spec.name, knowledge))
    word, said = knowledge.word(right, spec.name), knowledge.liveness.says(right.node, now)
    # Whoever cuts off another one is left the time to switch it on again.
    is_at_it = said is not None and any(fence.at_work for fence in said.fences)
    is_named = right in (*group.rights, *group.unverified)
    # Who has lapsed has nothing to lose, and is a candidate again once it has booted.
    return (
        word is not None
        and word.stuck
        and word.epoch == right.epoch
        and not is_at_it
        and bool(
            not is_named
            or (said is not None and said.lapsed)
            or group.handover
            or _next_holder(spec.name, group, right.node, knowledge)
        )
    )


def _request_for_operator(intents: FenceIntents, knowledge: Knowledge, now: Instant) -> None:
    """Want cut off whom operators want cut off: that very life, by the first voter heard.

    Not by who would not read that the order was refused meanwhile; and of two who are to be cut off
    the first by name does it first, as `want_stuck` has it.
    """
    if knowledge.unsound():
        return
    ordered = [
        request.node
        for request, _ in knowledge.requests.values()
        if request.kind == "fence"
        and request.state == "open"
        and request.round
        and request.node in knowledge.seats
        and knowledge.seats[request.node].seat.incarnation <= request.incarnation
    ]
    for node in ordered:
        if node == knowledge.node:
            continue
        first = first_fencing_voter(node, knowledge, now) == knowledge.node
        # The order for us, given at the same time, may be read a moment later.
        timing, is_later = knowledge.timing, knowledge.node in ordered and node < knowledge.node
        waits = 3 * timing.detection if is_later else timing.interval
        wanted = intents.setdefault(
            node,
            FenceIntent(knowledge.seats[node].seat.life, first, "an operator asked for it", waits),
        )
        wanted.is_manual = True


def first_fencing_voter(node: NodeName, knowledge: Knowledge, now: Instant) -> NodeName:
    """Return the first voter heard, which cuts off whom an operator wants cut off; or nothing."""
    return next(
        (
            voter
            for voter in knowledge.voters.names
            if voter != node
            and (voter == knowledge.node or knowledge.liveness.is_heard(voter, now))
        ),
        "",
    )


NOT_FENCED = "is not fenced"
"""What is said of a node that a group waits for."""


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
        doubted: tuple[Right, ...],
        knowledge: Knowledge,
        intents: FenceIntents,
        now: Instant,
    ) -> tuple[list[Effect], str]:
        """Wait for `stop_within`, or for a fence: what to tell of it, and what it waits for."""
        self.wake = NEVER
        effects: list[Effect] = []
        waits_for = ""
        for right in doubted:
            if is_over(right, spec.name, knowledge):
                continue
            news = right.epoch not in self._since
            seen = knowledge.seats.get(right.node)  # rule 14: maybe dead for longer than we wait
            dead = seen and seen.seat.state is SeatState.DEAD and seen.seat.life >= right.life
            since = self._since.setdefault(right.epoch, seen.since if seen and dead else now)
            stuck = is_stuck(right, spec.name, knowledge)
            if (
                spec.fencing_required
                and not stuck
                and _is_still_stopping(right, spec.name, knowledge, now)
            ):
                waits_for = waits_for or f"{right.node} has yet to stop"
            elif spec.fencing_required or stuck:
                want(
                    intents,
                    right,
                    f"{spec.name} may still run there",
                    knowledge.timing.interval,
                    knowledge,
                    now,
                )
                effects += (
                    [_report(spec, knowledge, Code.WAITING_FOR_FENCING, peer=right.node)]
                    if news
                    else []
                )
                waits_for = f"{right.node} {NOT_FENCED}"
            elif now < since + spec.stop_within:
                self.wake = min(self.wake, since + spec.stop_within)
                effects += (
                    [
                        _report(
                            spec,
                            knowledge,
                            Code.WAITING_FOR_STOP,
                            peer=right.node,
                            wait_ms=spec.stop_within // MILLISECOND,
                        )
                    ]
                    if news
                    else []
                )
                waits_for = waits_for or f"{right.node} may not have stopped yet"
        return effects, waits_for


def _is_still_stopping(right: Right, group: GroupName, knowledge: Knowledge, now: Instant) -> bool:
    """Tell whether an owner that was silent is heard again and is still stopping: whoever runs our
    code says so when it has stopped, or that it cannot. Its power need not go for that."""
    word = knowledge.word(right, group)
    return (
        knowledge.liveness.is_heard(right.node, now)
        and word is not None
        and word.epoch == right.epoch
    )


def _report(spec: GroupSpec, knowledge: Knowledge, reason: Code, **facts: str | int) -> Report:
    return Report(reason=reason, group=spec.name, node=knowledge.node, facts=facts)
