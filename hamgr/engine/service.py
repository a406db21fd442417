"""One service on one node: how much of it runs for certain, and the next step to where it shall be.

    stopped --start--> started --promote--> promoted
            <--stop---         <--demote---

What an action that failed, or a monitor, has left in doubt is taken for running until a step down
has succeeded: only then does a step up follow. A step for which the driver has no action is taken
at once.

When each service of a group is looked at, and the looks that are under way.
"""

from collections.abc import Callable, Iterable

from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.types import NEVER, Instant, ObservedState, OnFailure, Role, ServiceName

_UP = {Role.STOPPED: "start", Role.STARTED: "promote"}
_DOWN = {Role.PROMOTED: "demote", Role.STARTED: "stop"}
_REACHES = {
    "start": Role.STARTED,
    "promote": Role.PROMOTED,
    "demote": Role.STARTED,
    "stop": Role.STOPPED,
}
_DOING = {
    "start": "starting",
    "promote": "promoting",
    "demote": "demoting",
    "stop": "stopping",
    "probe": "probing",
}
_FOUND = {
    ObservedState.UNKNOWN: Role.STOPPED,
    ObservedState.STOPPED: Role.STOPPED,
    ObservedState.STARTED: Role.STARTED,
    ObservedState.PROMOTED: Role.PROMOTED,
}
"""What a probe says of a service. Where nothing can tell, starting what runs already must do."""


class LocalService:
    """What is known of one service on this node."""

    def __init__(self, spec: ServiceSpec, known: bool) -> None:
        """Known: it is stopped; else it has to be probed first."""
        self.spec = spec
        self.role = Role.STOPPED
        """The highest that it may be in."""
        self.sure = True
        """It certainly is in that role, and works."""
        self.known = known
        self.action = ""
        """The action under way, other than a monitor."""
        self.reason = ""
        """What was last said against it."""
        self.is_orphan = self.is_optional = False
        """The file has it no more. Its group goes on without it: it is gone, or has yet to work."""
        self.blocked = False
        """It failed beyond its limit, and waits for an operator."""
        self.score, self.score_reason = 0, ""
        """How well this node would do as its active one, by its own word."""
        self.failure_times: list[Instant] = []
        """Within the window, oldest first."""
        self.retry_at: Instant = 0
        """A stop that failed is tried again then."""
        self.start_at: Instant = 0
        """What failed beyond its limit where it rests is taken down, and not up until then."""
        self._demoted_in_vain = self._was_seen = False
        self._absent = ""
        """The action up that found nothing here to run."""
        self.has_worked = False
        """Since it last failed: by its monitor, if it has one."""

    @property
    def active_role(self) -> Role:
        """Return the role that it has where its group is active."""
        return Role.PROMOTED if "promote" in self.spec.actions else Role.STARTED

    @property
    def _start_action(self) -> str:
        """Return the action that sets it going; nothing if it is only watched."""
        return next((action for action in _UP.values() if action in self.spec.actions), "")

    @property
    def state(self) -> str:
        """Return in a word what it does, or is."""
        if self.action:
            return _DOING[self.action]
        if not self.known:
            return "unknown"
        if self.blocked:
            return "blocked"
        if not self.sure:
            return "failed"
        bare = (
            self.role is Role.STARTED is not self.active_role and "start" not in self.spec.actions
        )
        return "stopped" if bare else self.role.name.lower()

    def is_in(self, role: Role) -> bool:
        """Tell whether it certainly is in this role, and nothing is under way."""
        return self.known and self.sure and not self.action and self.role is role

    @property
    def is_ready(self) -> bool:
        """Tell whether its replica is started, and was looked at since: that gives it its score."""
        return self.is_in(Role.STARTED) and (self._was_seen or not self.spec.monitor_interval)

    def step(self, to: Role) -> str:
        """Return the next action on the way to a role; nothing if it is there."""
        if not self.known:
            return "probe"
        while not self.sure or self.role is not to:
            up = self.sure and self.role < to
            if not up and self.role is Role.STOPPED:
                self.sure = True
                continue
            action = (_UP if up else _DOWN)[self.role]
            if action == "demote" and self._demoted_in_vain and "stop" in self.spec.actions:
                return "stop"
            if action in self.spec.actions:
                return action
            self._reached(_REACHES[action])
            if up and self.role is self.active_role:  # no action will say that it works again
                self.reason = ""
        return ""

    def begin(self, action: str) -> None:
        """An action is under way."""
        self.action = action
        self._was_seen &= action not in ("start", "demote")
        if action != "probe":
            self.sure = False
            self.role = max(self.role, _REACHES[action])

    def end(self, ok: bool, reason: str, found: ObservedState) -> bool:
        """The action is over; tell whether it is done, or nothing was to be done (rule 12)."""
        action, self.action = self.action, ""
        ok |= (
            found is ObservedState.ABSENT
            and self._absent == self._start_action
            and action in _DOWN.values()
        )
        if action == "probe":
            self.known, self.sure = True, ok and found in _FOUND
            self.role = _FOUND[found] if self.sure else self.active_role
            self._was_seen = self.sure
            self.retry_at *= not self.sure
            self._absent *= self.role is Role.STOPPED
        elif ok:
            self._reached(_REACHES[action], works=action in _UP.values())
        else:
            self._demoted_in_vain |= action == "demote"
        if not ok or action in _UP.values():
            self.reason = "" if ok else reason
        if found is ObservedState.ABSENT and action in _UP.values():
            self._absent = action
        return ok

    def _reached(self, role: Role, works: bool = False) -> None:
        self.role, self.sure, self._demoted_in_vain = role, True, False
        self.retry_at = 0
        self.has_worked |= works and not self.spec.monitor_interval
        self._absent *= not works
        self.is_optional &= self.is_orphan or not (
            works and (role is self.active_role or self.spec.promotable)
        )
        # It does again, where it had been given up; or was only watched, and will be anew.
        if self.start_at and (works or (role is Role.STOPPED and not self._start_action)):
            self.failure_times, self.start_at = [], 0

    def assume_role(self, role: Role) -> None:
        """It was found, or left, in this role."""
        self.known = self._was_seen = True
        self._reached(role, works=role is not Role.STOPPED)

    def mark_failed(self, reason: str, found: ObservedState) -> None:
        """It does not work any more, whatever is left of it: a primary that was found, perhaps."""
        self.sure, self.reason, self.role = (
            False,
            reason,
            max(self.role, _FOUND.get(found, self.role)),
        )

    def record_failure(self, now: Instant) -> int:
        """Count a failure; return how many there are within the window. Those before it do not age
        while it does not work: what hangs takes its time to fail."""
        if not self.has_worked:
            self.failure_times = [now] * len(self.failure_times)
        self.has_worked = False
        self.failure_times = [
            at for at in self.failure_times if now - at < self.spec.restart_window
        ] + [now]
        return len(self.failure_times)

    def failures(self, now: Instant) -> int:
        """Return how many there are within the window."""
        return sum(now - at < self.spec.restart_window for at in self.failure_times)

    @property
    def restart_limit(self) -> int:
        """How many failures are mended on the spot: none if what it needs is not here."""
        return 0 if self._absent else self.spec.max_restarts

    @property
    def is_over_limit(self) -> bool:
        """Tell whether it has failed more often than is mended here."""
        return len(self.failure_times) > self.restart_limit

    @property
    def has_failed(self) -> bool:
        """Tell whether it is down for more failures than are mended here, or for a failed stop."""
        given_up = self.is_over_limit and self.spec.on_failure is not OnFailure.IGNORE
        return self.is_stop_failing or (
            self.known and given_up and not self.blocked and not self.is_in(self.active_role)
        )

    @property
    def is_stop_failing(self) -> bool:
        """Tell whether a stop has failed for which others wait, where its group is not active."""
        return self.retry_at > 0 and not self.is_optional

    @property
    def needs_recovery(self) -> bool:
        """Tell whether it is in doubt, and has to go down for what comes after it to go on."""
        return bool(
            self.known
            and not (self.sure or self.is_optional or self.blocked)
            and self._start_action
        )

    def is_left_alone(self, active: bool) -> bool:
        """Tell whether it is touched no more, as it failed beyond its limit; remember it."""
        self.blocked = self.spec.on_failure is OnFailure.BLOCK or (
            active and self.spec.on_failure is OnFailure.FENCE
        )
        return self.blocked

    def failures_expire_at(self) -> Instant:
        """Return when it may be tried here again that failed beyond its limit; 0 if it did not."""
        return self.failure_times[-1] + self.spec.restart_window if self.is_over_limit else 0

    def inactive_role(self, hosting: bool, everywhere: bool) -> Role:
        """Return in which role it is where its group is not active."""
        if not hosting or self.is_orphan:
            return Role.STOPPED
        if everywhere:
            return self.active_role
        return Role.STARTED if self.spec.promotable else Role.STOPPED

    def stop_target(self, again: bool) -> Role:
        """Return in which role it ends as its group stops, or for once to be started again.

        Never up: one that could not be demoted was stopped.
        """
        rests = self.spec.promotable and not self.is_orphan and not again
        return min(Role.STARTED if rests else Role.STOPPED, self.role)

    @property
    def is_removable(self) -> bool:
        """Tell whether the configuration has it no more, and it is stopped."""
        return self.is_orphan and self.is_in(Role.STOPPED)

    def is_unmanaged(self, to: Role) -> bool:
        """Tell whether it is not touched: it is blocked, or was given up and can only be watched,
        and need not be stopped."""
        return (self.blocked or self._awaits_external_start) and to is not Role.STOPPED

    @property
    def _awaits_external_start(self) -> bool:
        """Tell whether it was given up, and whoever starts it is not us."""
        return self.start_at > 0 and not self._start_action

    def is_known(self, ok: bool) -> bool:
        """Take in what a monitor found; tell whether that is no new failure."""
        self.has_worked |= ok
        self.is_optional &= not ok
        self._was_seen = True
        if ok and self._awaits_external_start:
            self.assume_role(self.role)
        return ok or self.start_at > 0

    def clear(self) -> None:
        """An operator has seen to it: forget its failures."""
        self.failure_times, self.blocked, self.reason = [], False, ""
        self.retry_at = self.start_at = 0

    def is_due(self, action: str, now: Instant) -> bool:
        """Tell whether the next action need not wait any more."""
        return now >= (self.start_at if action in _UP.values() else self.retry_at)

    def next_retry(self) -> Instant:
        """Return when something shall be tried again; NEVER if nothing waits for that."""
        return self.retry_at or (self.start_at if self._start_action else 0) or NEVER


def next_step(
    services: list[LocalService],
    goal: Callable[[LocalService], Role],
    is_due: Callable[[LocalService, str], bool],
) -> tuple[LocalService, str] | None:
    """Return whose turn it is, and its action: what stops, in reverse, then the rest in order.

    One that is not due holds up those behind it. One that is new or gone holds up only its like: so
    new ones wait until the old have stopped, which may be the same thing by another name.
    """
    down = [one for one in reversed(services) if goal(one) is Role.STOPPED]
    extras_wait = False
    for line in (down, services):
        for one in line:
            if (
                one.is_unmanaged(to := goal(one))
                or (extras_wait and one.is_optional)
                or (to is Role.STOPPED and line is not down)
                or not (action := one.step(to))
            ):
                continue
            if is_due(one, action):
                return one, action
            if not one.is_optional:
                break
            extras_wait = True
    return None


def merge_services(
    spec: GroupSpec, known: Iterable[LocalService] = (), is_up: bool = False
) -> list[LocalService]:
    """Return the services of a group, of which some are known; last come those that it has no more,
    as long as they are not stopped."""
    before, found = {one.spec.name: one for one in known}, []
    changes = is_up or any([one.action or one.role is not Role.STOPPED for one in before.values()])
    for service in spec.services:
        one = before.pop(service.name, None)
        if one is None or one.is_orphan:  # new, or back: as it was, or on its way down
            one = one or LocalService(service, known=not (service.promotable or spec.clone))
            one.is_optional = changes and not one.is_in(one.active_role)
        one.spec, one.is_orphan = service, False
        found.append(one)
    for one in before.values():
        one.is_orphan = one.is_optional = True
    return [*found, *before.values()]


class MonitorSchedule:
    """At most one look at each service at a time."""

    def __init__(self) -> None:
        self._due: dict[ServiceName, Instant] = {}
        """NEVER: one is under way."""
        self._running: dict[int, LocalService] = {}

    @property
    def runs(self) -> list[int]:
        """Return the numbers of those under way."""
        return list(self._running)

    def schedule(self, service: LocalService, now: Instant) -> None:
        """Look at a service an interval from now, if it runs and is looked at at all; at a replica
        at once that nobody has looked at: by that it is an heir."""
        interval = service.spec.monitor_interval
        runs = (
            service.sure or service.is_unmanaged(service.role)
        ) and service.role is not Role.STOPPED
        if interval and runs and not service.is_orphan and not service.blocked:
            new = service.spec.promotable and service.is_in(Role.STARTED) and not service.is_ready
            self._due[service.spec.name] = now if new else now + interval
        else:
            self._due.pop(service.spec.name, None)

    def restart(self, services: Iterable[LocalService], now: Instant) -> None:
        """Look at these from now on, and at nothing else."""
        self.forget()
        for service in services:
            self.schedule(service, now)

    def schedule_now(self, service: LocalService) -> None:
        """Look at a service at once that can be told, also if it is not looked at by itself."""
        if service.spec.has_status and service.sure and not self.is_running(service):
            self._due[service.spec.name] = 0

    def is_running(self, service: LocalService) -> bool:
        """Tell whether a look at a service is under way."""
        return self._due.get(service.spec.name) == NEVER

    def due(self, service: LocalService, now: Instant) -> Instant:
        """Return when a service is to be looked at; NEVER if it is not, or just being."""
        if service.spec.name not in self._due:  # it may have come up without any action
            self.schedule(service, now)
        return self._due.get(service.spec.name, NEVER)

    def wake(self) -> Instant:
        """Return when the next look is due."""
        return min(self._due.values(), default=NEVER)

    def began(self, run: int, service: LocalService) -> None:
        """A look is under way."""
        self._due[service.spec.name] = NEVER
        self._running[run] = service

    def ended(self, run: int) -> LocalService | None:
        """Return the service at which this run looked, if it is one of ours."""
        return self._running.pop(run, None)

    def drop(self, service: LocalService) -> None:
        """What a look at this one will find is not news any more: it has failed, or is acted on."""
        self._due.pop(service.spec.name, None)
        self._running = {run: one for run, one in self._running.items() if one is not service}

    def forget(self) -> None:
        """What the looks under way will find is not news any more; begin anew."""
        self._due.clear()
        self._running.clear()

    def repeat_running(self) -> None:
        """Look again, as soon as that is possible, at what is being looked at now."""
        self._due |= {service.spec.name: 0 for service in self._running.values()}
        self._running.clear()
