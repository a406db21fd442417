"""The services of a simulated host. They keep running while the agent is frozen or dead."""

import random
from collections.abc import Callable

from hamgr.model.effects import NotifyReplicas, RunService
from hamgr.model.events import AttributeChanged, ServiceScored
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    HANDOVER_ACTIONS,
    MILLISECOND,
    Duration,
    GroupName,
    Instant,
    ObservedState,
    Role,
    ServiceAction,
    ServiceName,
)
from tests.simulator.hosts.clock import Scheduler

Key = tuple[GroupName, ServiceName]
Answer = Callable[[RunService, bool, str, ObservedState], None]

QUICK: Duration = 40 * MILLISECOND
SLOW: Duration = 400 * MILLISECOND
REACHES = {
    "start": Role.STARTED,
    "promote": Role.PROMOTED,
    "demote": Role.STARTED,
    "stop": Role.STOPPED,
}
UPWARD = ("start", "promote")
READ_ONLY = ("monitor", "probe", *HANDOVER_ACTIONS)
FOUND = {
    Role.STOPPED: ObservedState.STOPPED,
    Role.STARTED: ObservedState.STARTED,
    Role.PROMOTED: ObservedState.PROMOTED,
}


class FailureRates:
    """The current failure probabilities of service actions. Faults raise them."""

    def __init__(self) -> None:
        self.start_fails = 0.0
        self.promote_fails = 0.0
        self.demote_fails = 0.0
        self.stop_fails = 0.0
        self.monitor_fails = 0.0
        self.probe_fails = 0.0
        self.hangs = 0.0
        self.demote_hangs = 0.0
        self.slow = 0.0
        """The probability that an action takes up to 90% of its timeout."""
        self.false_success = 0.0
        """The probability that a monitor misses a failure, or a service exits right after starting.
        """


class Services:
    """The simulated services of one host: their actual states and the actions in progress."""

    def __init__(
        self,
        scheduler: Scheduler,
        rng: random.Random,
        changed: Callable[[GroupName], None],
        when_awake: Callable[..., None],
        exited: Callable[[GroupName, ServiceName], None] = lambda group, service: None,
    ) -> None:
        """`exited` is called when a service exits right after a successful start."""
        self.failure_rates = FailureRates()
        self.takes: dict[tuple[GroupName, ServiceName, str], Duration] = {}
        """Fixed durations by (group, service, action). Other actions take a random time."""
        self.last_action: dict[Key, str] = {}
        """The last action on each service that was reported to the agent as successful."""
        self.failed: dict[Key, None] = {}
        """The services that have crashed or failed an action since they were last started."""
        self.since: dict[Key, Instant] = {}
        """The last time at which each service changed its role or became indeterminate."""
        self.reports: dict[object, AttributeChanged | ServiceScored] = {}
        """The latest event for each score and attribute. A new engine receives them again."""
        self.primaries: dict[GroupName, NotifyReplicas] = {}
        """The last promotion of which the replicas of each group were notified."""
        self.manual: dict[Key, Instant] = {}
        """When an operator started each instance that has not been stopped since. `running` leaves
        them out, because hamgr cannot prevent them."""
        self._scheduler = scheduler
        self._rng = rng
        self._changed = changed
        self._when_awake = when_awake
        self._exited = exited
        self._roles: dict[Key, Role] = {}
        """The highest role that each service may be in."""
        self._indeterminate: dict[Key, None] = {}
        """Services in transition or after a failed action. They count as running."""
        self._passive_role: dict[Key, Role] = {}
        """The highest role that each service may have without a grant."""
        self._without_stop: dict[Key, None] = {}
        """Services without a stop action, which count as stopped once demoted."""
        self._runs: dict[int, tuple[RunService, Answer]] = {}
        """Actions in progress, keyed by a host-wide number because they outlive their agent."""
        self._numbers = 0

    def running(self, group: GroupName) -> bool:
        """Return whether any service of the group may be in a role that only one node may have at a
        time.
        """
        return any(
            role > self._passive_role[key] for key, role in self._roles.items() if key[0] == group
        )

    def running_services(self) -> list[Key]:
        """Return (group, service) for every service that may be running in any role."""
        return [key for key, role in self._roles.items() if role is not Role.STOPPED]

    def actions(self) -> list[RunService]:
        """Return the actions in progress."""
        return [effect for effect, _ in self._runs.values()]

    def is_in(self, group: GroupName, service: ServiceName, role: Role) -> bool:
        """Return whether a service is known to be healthy and in the given role."""
        key = group, service
        return self._roles.get(key, Role.STOPPED) is role and key not in self._indeterminate

    def is_fully_up(self, group: GroupSpec) -> bool:
        """Return whether all services of the group are started, or promoted where applicable."""
        return all(
            self.is_in(
                group.name,
                service.name,
                Role.PROMOTED if "promote" in service.actions else Role.STARTED,
            )
            for service in group.services
        )

    def run(self, effect: RunService, answer: Answer) -> None:
        """Start an action. `answer` is called once, by the action's timeout at the latest."""
        self._numbers += 1
        number, key = self._numbers, (effect.group, effect.service)
        self._runs[number] = (effect, answer)
        role = self._roles.get(key, Role.STOPPED)
        if effect.action in UPWARD or (effect.action not in READ_ONLY and role is not Role.STOPPED):
            self._roles[key] = max(role, REACHES[effect.action])
            if key not in self._indeterminate:
                self._indeterminate[key], self.since[key] = None, self._scheduler.now
        self._changed(effect.group)
        hangs = self.failure_rates.hangs + self.failure_rates.demote_hangs * (
            effect.action == ServiceAction.DEMOTE
        )
        if self._rng.random() < hangs:
            return_at, ok, reason = effect.timeout, False, "timed out"
        else:
            spread = SLOW if self._rng.random() < 0.05 else QUICK
            if self.failure_rates.slow and self._rng.random() < self.failure_rates.slow:
                spread = effect.timeout * 9 // 10
            drawn = MILLISECOND + int(self._rng.random() * spread)
            return_at = self.takes.get((*key, effect.action), drawn)
            ok = self._rng.random() >= self._failure_rate(effect.action)
            reason = "" if ok else "exit status 1"
        self._scheduler.after(return_at, self._when_awake, self._finish, number, ok, reason)

    def notify(self, effect: NotifyReplicas) -> None:
        """Point the group's replicas at a new primary."""
        if effect.action == ServiceAction.PROMOTE:
            self.primaries[effect.group] = effect

    def register(self, group: GroupSpec) -> None:
        """Register the group's services. They stay registered if removed from the configuration."""
        for service in group.services:
            key = group.name, service.name
            if group.clone:
                self._passive_role[key] = Role.PROMOTED
            else:
                self._passive_role[key] = Role.STARTED if service.promotable else Role.STOPPED
            if "stop" not in service.actions:
                self._without_stop[key] = None

    def cancel(self, run: int, answer: Answer) -> None:
        """Cancel the newest service action that this agent started with this run number."""
        for number in sorted(self._runs, reverse=True):
            effect, its_answer = self._runs[number]
            if effect.run == run and its_answer == answer:
                self._finish(number, False, "cancelled")
                return

    def kill(self, group: GroupName) -> None:
        """Kill all services of a group and its actions in progress."""
        self._end(group, everything=True)

    def clean_up(self, group: GroupName) -> None:
        """Kill pending actions and stop services that only one node may run, as a starting agent
        does.
        """
        self._end(group, everything=False)
        self.last_action = {
            key: action for key, action in self.last_action.items() if key[0] != group
        }

    def _end(self, group: GroupName, everything: bool) -> None:
        self.manual = {key: at for key, at in self.manual.items() if key[0] != group}
        for number in [n for n, (run, _) in self._runs.items() if run.group == group]:
            self._finish(number, False, "killed")
        for key in [key for key in self._roles if key[0] == group]:
            passive_role = Role.STOPPED if everything else self._passive_role[key]
            if everything or self._roles[key] > passive_role:
                self._indeterminate.pop(key, None)
                self._roles[key], self.since[key] = passive_role, self._scheduler.now
        self._changed(group)

    def die(self, group: GroupName, service: ServiceName) -> None:
        """Make a service exit unexpectedly."""
        key = group, service
        if key in self._roles and key not in self._indeterminate:
            self.failed[key] = None
            self._roles[key], self.since[key] = Role.STOPPED, self._scheduler.now
            self._changed(group)

    def power_off(self) -> None:
        """Stop all services and discard the actions in progress without a reply."""
        self._runs.clear()
        self.manual.clear()
        groups = sorted({group for group, _ in self._roles})
        self._roles.clear()
        self._indeterminate.clear()
        self.last_action.clear()
        self.failed.clear()
        self.since = dict.fromkeys(self.since, self._scheduler.now)
        for group in groups:
            self._changed(group)

    def _failure_rate(self, action: str) -> float:
        failure_rates = self.failure_rates
        return {
            "start": failure_rates.start_fails,
            "promote": failure_rates.promote_fails,
            "demote": failure_rates.demote_fails,
            "stop": failure_rates.stop_fails,
            "monitor": failure_rates.monitor_fails,
            "probe": failure_rates.probe_fails,
            "prepare": failure_rates.promote_fails,
            "unprepare": 0.0,
        }[action]

    def _finish(self, number: int, ok: bool, reason: str) -> None:
        if number not in self._runs:
            return
        effect, answer = self._runs.pop(number)
        key, found = (effect.group, effect.service), ObservedState.UNKNOWN
        if effect.action in READ_ONLY:
            role = Role.STARTED if key in self.manual else self._roles.get(key, Role.STOPPED)
            found = ObservedState.FAILED if key in self._indeterminate else FOUND[role]
            looks_healthy = found in (ObservedState.STARTED, ObservedState.PROMOTED) or (
                self._rng.random() < self.failure_rates.false_success
            )
            if ok and effect.action == ServiceAction.MONITOR and not looks_healthy:
                ok, reason = False, "not running"
        elif ok:
            self.manual.pop(key, None)
            bare = effect.action == ServiceAction.DEMOTE and key in self._without_stop
            self._roles[key] = Role.STOPPED if bare else REACHES[effect.action]
            self._indeterminate.pop(key, None)
            self.last_action[key], self.since[key] = effect.action, self._scheduler.now
        if not ok and effect.action not in HANDOVER_ACTIONS:
            self.failed[key] = None
        elif effect.action == ServiceAction.START:
            self.failed.pop(key, None)
        self._changed(effect.group)
        answer(effect, ok, reason, found)
        if (
            ok
            and effect.action == ServiceAction.START
            and self.failure_rates.false_success
            and (self._rng.random() < self.failure_rates.false_success)
        ):
            self.die(*key)
            self._exited(*key)
