"""One group on this node: start, promote, take the address … and back, one step at a time.

    inactive --start--> starting --all steps up--> active --stop--> stopping --verified--> inactive
                            |                         |                 |
                            +---- stop, or a step failed ---------------+ (restart: up again)

A step is an action of a service or, last, the addresses. Going up: each service in order, then the
addresses. Going down: the addresses first, so that no client reaches a service that is going down,
then each service in reverse. The group is active, in the sense of the protocol, from the first step
up to the last one down verified; a stop that fails is tried again and never taken for done.

What rests: replicas of promotable services, on every node of the group, and all of a group that
runs everywhere. It needs no right, no lease and no switch, and outlives them.
"""

from collections.abc import Callable

from hamgr.engine.service import LocalService, MonitorSchedule, merge_services, next_step
from hamgr.model import effects as fx
from hamgr.model.events import AddressesAdded, AddressesRemoved, ServiceAnswered, ServiceChanged
from hamgr.model.reasons import Code, Reason, text
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    ADDRESS_RETRY,
    NEVER,
    RESTART_PAUSE,
    STOP_RETRY,
    Cause,
    Epoch,
    Instant,
    ObservedState,
    OnFailure,
    Phase,
    Role,
)

_STEADY = (Phase.INACTIVE, Phase.ACTIVE)  # nothing is on its way, and monitors look at what runs
_UPWARD, _UP = ("start", "promote"), (Phase.STARTING, Phase.ACTIVE)


class LocalGroup:
    """The state of one group on this node; every method returns the effects it wants."""

    def __init__(self, spec: GroupSpec, number: Callable[[], int]) -> None:
        self.spec = spec
        self._number = number
        self.phase = Phase.INACTIVE
        self.epoch: Epoch = 0
        """The epoch in use; 0 when inactive."""
        self.cause, self.armed = Cause(None), False
        self.addresses = "absent"
        """absent, claiming, present, withdrawing."""
        self.active_since: Instant = 0
        """0 until all of it has worked here, under the epoch in use."""
        self.failure_reason: Reason | None = None
        self.stop_failure: Reason | None = None
        """Why the group shall leave this node: a failure beyond the limit (rule 12). Why this node
        cannot get rid of it, and is to be fenced (rule 13)."""
        self.hosting = self.held = self.searched = False
        """What rests may run here: no standby, no end of the agent. Nothing of it is touched:
        maintenance, or no plan was read yet. It is probed all the same: maintenance is to end."""
        self.services = merge_services(spec)
        self._run: tuple[int, LocalService] | None = None  # the action under way
        self._monitors, self._retry_at, self._probe = MonitorSchedule(), NEVER, "before"
        self.recovering: LocalService | None = None  # it goes down with all after it, and up again

    @property
    def is_active(self) -> bool:
        """From the first start action to the last stop verified."""
        return self.phase is not Phase.INACTIVE

    @property
    def is_ending(self) -> bool:
        """Tell whether all of it stops, and does not come up again by itself."""
        return self.phase is Phase.STOPPING and self.recovering is None

    def wake(self) -> Instant:
        """Return when `tick` has something to do."""
        looks = self._monitors.wake() if self.phase in _STEADY else NEVER
        again = [one.next_retry() for one in self.services] if not self.is_active else ()
        return min(self._retry_at, looks, *again, NEVER)

    def start(self, epoch: Epoch, cause: Cause, probe: str, now: Instant) -> list[fx.Effect]:
        """Become active under this epoch."""
        assert self.phase is Phase.INACTIVE and epoch > 0
        self.phase, self.epoch, self.cause, self.active_since = (
            Phase.STARTING,
            epoch,
            cause,
            0,
        )
        self._probe, self.recovering = probe, None
        self.failure_reason = self.stop_failure = None
        self._monitors.forget()
        for service in self.services:
            service.blocked, service.is_optional, service.start_at = False, service.is_orphan, 0
        return [
            *self.arm(),
            *self._advance_start(now),
            self._report(Code.STARTING(epoch=epoch, cause=cause.reason)),
        ]

    def adopt(self, epoch: Epoch, now: Instant) -> None:
        """Take for active what maintenance left in place (rule 22)."""
        assert self.phase is Phase.INACTIVE
        self.phase, self.epoch = Phase.ACTIVE, epoch
        self.addresses = "present" if self.spec.has_addresses else "absent"
        for service in self.services:
            service.assume_role(service.active_role)
        self._become_active(now)

    def stop(self, cause: Cause, now: Instant) -> list[fx.Effect]:
        """Stop all of it; also in the middle of a start or a restart."""
        assert self.is_active
        if self.is_ending:
            return []
        self.phase, self.cause, self.recovering = Phase.STOPPING, cause, None
        report = self._report(Code.STOPPING(epoch=self.epoch, cause=cause.reason))
        steps = [*self._advance_stop(now), *self._cancel_runs()]
        return [*steps, report] if self.is_active else [report, *steps]

    def configure(self, spec: GroupSpec, now: Instant) -> None:
        """Go by another configuration from now on, without touching what stays. What has gone is
        ours to stop until that is verified, what is new is started beside the rest."""
        self.spec = spec
        self.services = merge_services(spec, self.services, self.phase is Phase.ACTIVE)
        if self.is_active:
            self._retry_at = now
        if not self._stop_failure_applies():
            self.stop_failure = None
        for one in self.services:
            if not self._monitors.is_running(one):
                self._monitors.schedule(one, now)

    def _cancel_runs(self) -> list[fx.Effect]:
        runs = self._monitors.runs
        if self._run is not None and self._run[1].action in _UPWARD:
            runs.append(self._run[0])
        return [fx.CancelService(run=run) for run in runs]

    def disarm(self) -> list[fx.Effect]:
        """Disarm the switch: all is down, or in maintenance (rule 22). Monitors are due then."""
        self.armed = False
        self._monitors.repeat_running()
        return [fx.DisarmDeadman(group=self.spec.name)]

    def arm(self) -> list[fx.Effect]:
        """Arm the switch: before anything starts, and at the end of maintenance. Then all is looked
        at: what ended meanwhile was not told (rule 22)."""
        self.armed = True
        for service in self.services:
            self._monitors.schedule_now(service)
        return [fx.ArmDeadman(group=self.spec.name)]

    def _advance(self, now: Instant) -> list[fx.Effect]:
        """Take the next step, whichever way this group is going."""
        if self.phase is Phase.INACTIVE:
            return self._advance_inactive(now)
        return self._advance_stop(now) if self.phase is Phase.STOPPING else self._advance_start(now)

    def _advance_start(self, now: Instant) -> list[fx.Effect]:
        """Also of an active group: what the configuration has no more goes, what is new comes."""
        assert self.phase in _UP
        if self._run is not None or self.addresses in ("claiming", "withdrawing"):
            return []
        wants, has = self.spec.has_addresses, self.addresses == "present"
        if has and not wants:
            return self._remove_addresses()
        if step := next_step(
            self.services,
            lambda one: Role.STOPPED if one.is_orphan else one.active_role,
            lambda one, _: now >= one.retry_at or not one.is_optional,
        ):
            return [self._act(*step)]
        later = [one.retry_at for one in self.services if one.retry_at > now]
        self._retry_at = min([self._retry_at, *later])
        self.services = [service for service in self.services if not service.is_removable]
        if wants and not has:
            self.addresses = "claiming"
            return [fx.AddAddresses(group=self.spec.name, epoch=self.epoch, probe=self._probe)]
        if self.phase is Phase.ACTIVE:
            return []
        self.phase = Phase.ACTIVE
        self._become_active(now)
        return [self._report(Code.ACTIVE(epoch=self.epoch))]

    def _become_active(self, now: Instant) -> None:
        self.active_since, self.failure_reason = now, None
        self._monitors.restart(self.services, now)

    def _advance_stop(self, now: Instant) -> list[fx.Effect]:
        assert self.phase is Phase.STOPPING
        if self.addresses in ("claiming", "present"):
            return self._remove_addresses()
        if self.addresses == "withdrawing" or self._run is not None:
            return []
        for service in reversed(self.services[self._first_to_stop() :]):
            to = service.stop_target(again=service is self.recovering)
            if not (service.is_optional and self.recovering) and (action := service.step(to)):
                return [self._act(service, action)]
        return self._finish_stop(now)

    def _first_to_stop(self) -> int:
        """Return from which service on all go down: what comes before one that failed stays."""
        return self.services.index(self.recovering) if self.recovering in self.services else 0

    def _remove_addresses(self) -> list[fx.Effect]:
        self.addresses = "withdrawing"
        return [fx.RemoveAddresses(group=self.spec.name, epoch=self.epoch)]

    def _finish_stop(self, now: Instant) -> list[fx.Effect]:
        self.stop_failure = None
        if self.recovering is not None:
            self.recovering, self.phase, self._probe = None, Phase.STARTING, "none"
            if self.failure_reason:
                self._retry_at = now + RESTART_PAUSE
                return []
            return self._advance_start(now)
        report = self._report(Code.STOPPED(epoch=self.epoch))
        self.phase, self.epoch, self._retry_at = Phase.INACTIVE, 0, NEVER
        self._monitors.restart(self.services, now)
        for service in self.services:
            service.has_worked = True  # what is not tried ages
        return [*self.disarm(), report]

    def addresses_added(self, event: AddressesAdded, now: Instant) -> list[fx.Effect]:
        """Go on after a claim, or try it again later if another machine answers."""
        if event.epoch != self.epoch or self.addresses != "claiming":
            return []
        if event.ok:
            self.addresses = "present"
            return self._advance(now)
        self.addresses, self._retry_at = "absent", now + ADDRESS_RETRY
        return [self._report(Code.START_FAILED(resource="the VIPs", detail=event.reason))]

    def addresses_removed(self, event: AddressesRemoved, now: Instant) -> list[fx.Effect]:
        """Go on after a verified withdrawal, or try it again."""
        if event.epoch != self.epoch or self.addresses != "withdrawing":
            return []
        if event.ok:
            self.addresses = "absent"
            return self._advance(now)
        self.addresses, self._retry_at = "present", now + STOP_RETRY
        return self._record_stop_failure(
            Code.VIPS_REMAIN(detail=event.reason), "the VIPs", event.reason
        )

    def service_answered(self, event: ServiceAnswered, now: Instant) -> list[fx.Effect]:
        """Go on after an action of a service."""
        if (seen := self._monitors.ended(event.run)) is not None:
            ignored = self.phase not in _STEADY or seen.is_orphan or seen.action or not seen.role
            effects = (
                [] if ignored or seen.is_known(event.ok) else self._handle_failure(seen, event, now)
            )
            self._monitors.schedule(seen, now)
            return effects
        if self._run is None or self._run[0] != event.run:
            return []
        service, action, self._run = self._run[1], self._run[1].action, None
        ok = service.end(event.ok, event.reason, event.found)
        if self.phase in _STEADY:
            self._monitors.schedule(service, now)
        if action == "probe" and self.phase is Phase.INACTIVE:
            return []  # whether it may rest here depends on what was found
        if ok or action == "probe" or (action in _UPWARD and self.phase is Phase.STOPPING):
            rests = not self.is_active and service.is_in(self._inactive_role(service))
            told = self._report(Code.SERVICE_STATE(service=service.spec.name, state=service.state))
            return [*([told] if rests else []), *self._advance(now)]
        if action not in _UPWARD:
            return self._stop_failed(service, action, event.reason, now)
        report = self._report(Code.START_FAILED(resource=service.spec.name, detail=event.reason))
        if self.phase is Phase.ACTIVE or service.is_optional:  # the rest works without it
            self._retry_at = service.retry_at = now + RESTART_PAUSE
            service.is_optional = True
            return [report, *self._advance(now)]
        return [report, *self._handle_failure(service, event, now)]

    def _stop_failed(
        self, service: LocalService, action: str, reason: str, now: Instant
    ) -> list[fx.Effect]:
        """Try it again later; what cannot be demoted may be stopped at once."""
        name = service.spec.name
        if action == "demote" and "stop" in service.spec.actions:
            return [
                self._report(Code.DEMOTE_FAILED(service=name, detail=reason)),
                *self._advance(now),
            ]
        again = self.phase is not Phase.STOPPING and service.retry_at > 0
        self._retry_at = service.retry_at = now + STOP_RETRY
        failure = Code.NO_STOP(service=name, detail=reason)
        told = [] if again else self._record_stop_failure(failure, name, reason)
        return [
            *told,
            *(self._advance_start(now) if service.is_optional and self.phase in _UP else []),
        ]

    def _record_stop_failure(self, stuck: Reason, what: str, reason: str) -> list[fx.Effect]:
        """Say it once. What the file has no more may take its time: nobody waits for that."""
        told, self.stop_failure = (
            self.stop_failure,
            stuck if self.phase is Phase.STOPPING else self.stop_failure,
        )
        code = Code.STOP_FAILED if self.phase is Phase.STOPPING else Code.STOP_RETRIED
        return [self._report(code(resource=what, detail=reason))] if stuck != told else []

    def service_changed(self, event: ServiceChanged, now: Instant) -> list[fx.Effect]:
        """Go by what a driver noticed without being asked."""
        service = next((one for one in self.services if one.spec.name == event.service), None)
        if service is None or not service.known or service.action or service.is_orphan:
            return []
        runs = event.found in (ObservedState.STARTED, ObservedState.PROMOTED)
        stays = self.services.index(service) < self._first_to_stop()
        if (
            not runs
            and service.sure
            and service.role is not Role.STOPPED
            and (self.phase is not Phase.STOPPING or stays)
        ):
            return self._handle_failure(service, event, now)
        if runs and not self.is_active and not service.inactive_role(self.hosting, self.spec.clone):
            service.assume_role(
                Role.PROMOTED if event.found is ObservedState.PROMOTED else Role.STARTED
            )
            return [
                self._report(
                    Code.UNEXPECTED_INSTANCE(service=service.spec.name, detail=event.reason)
                ),
                *self._advance_inactive(now),
            ]
        return []

    def _handle_failure(
        self, service: LocalService, event: ServiceAnswered | ServiceChanged, now: Instant
    ) -> list[fx.Effect]:
        """Mend it on the spot, up to the limit in the window; beyond it goes by its word."""
        count, spec, reason = service.record_failure(now), service.spec, event.reason
        report = self._report(
            Code.SERVICE_FAILED(
                service=spec.name, detail=reason, count=count, limit=service.restart_limit
            )
        )
        if spec.on_failure is OnFailure.IGNORE:
            service.assume_role(service.role)
            service.reason = reason
            return [report, *self._advance(now)]
        service.mark_failed(reason, event.found)
        if (
            service.is_optional and self.phase is Phase.ACTIVE
        ):  # only watched, and never seen to work
            service.start_at = now
            return [report]
        # A start that fails leaves nothing that works: the group goes elsewhere.
        if (
            service.is_over_limit
            and (self.active_since or not self.is_active)
            and (service.is_left_alone(self.is_active))
        ):
            if spec.on_failure is OnFailure.FENCE:
                self.stop_failure = Code.FAILED(service=spec.name, detail=reason)
            return [report, self._report(Code.BLOCKED(service=spec.name)), *self._advance(now)]
        if self.phase is Phase.INACTIVE:
            service.start_at = service.failures_expire_at()
            self._monitors.drop(service)
            return [report, *self._advance_inactive(now)]
        if service.is_over_limit:
            self.failure_reason = (
                Code.FAILURES(service=spec.name, count=count, detail=reason)
                if count > 1
                else Code.FAILED(service=spec.name, detail=reason)
            )
        self.phase, self.recovering = Phase.STOPPING, service
        self._monitors.forget()
        return [report, *self._advance_stop(now), *self._cancel_runs()]

    def clear(self, in_maintenance: bool, now: Instant) -> list[fx.Effect]:
        """An operator has seen to what failed: forget it, and try again what was given up."""
        blocked = [one for one in self.services if one.blocked]
        for service in self.services:
            service.clear()
        self.failure_reason = None
        if not self._stop_failure_applies():
            self.stop_failure = None
        if in_maintenance or self.held:
            for service in blocked:  # trusted, and looked at when maintenance ends
                service.assume_role(service.role)
                self._monitors.schedule(service, now)
            return []
        if not blocked or not self.is_active or self.is_ending:
            return self._advance(now)
        self.recovering = next(
            one for one in self.services if one in blocked or one is self.recovering
        )
        self.phase = Phase.STOPPING
        return self._advance_stop(now)

    def _stop_failure_applies(self) -> bool:
        """Tell whether what was said against this node still holds."""
        return self.phase is Phase.STOPPING or any(
            one.blocked and one.spec.on_failure is OnFailure.FENCE and not one.is_orphan
            for one in self.services
        )

    def hold(self, held: bool, searched: bool) -> None:
        """Touch nothing that rests here from now on, or go on: by what is found then."""
        if held and not self.held:
            self._monitors.repeat_running()
        anew = (self.held and not held) or (searched and not self.searched)
        for one in self.services if anew and not self.is_active else ():
            one.known &= not one.spec.has_status
        self.held, self.searched = held, searched

    def _inactive_role(self, service: LocalService) -> Role:
        """Of a group that runs everywhere, what has failed goes down with all after it."""
        falls = self.spec.clone and any(
            [one.needs_recovery for one in self.services[: self.services.index(service) + 1]]
        )
        return service.inactive_role(self.hosting and not falls, self.spec.clone)

    def _advance_inactive(self, now: Instant) -> list[fx.Effect]:
        """Bring what rests here to where it shall be, each service in its turn."""
        self.services = [one for one in self.services if not one.is_removable]
        free = [
            one
            for one in self.services
            if not self.held
            or (not one.known and (self.spec.clone or (self.searched and one.spec.has_status)))
        ]
        if self._run is not None or not (
            step := next_step(free, self._inactive_role, lambda one, act: one.is_due(act, now))
        ):
            return []
        self._monitors.drop(step[0])
        return [self._act(*step)]

    def tick(self, now: Instant) -> list[fx.Effect]:
        """Do what has become due: retries, monitors, and what rests."""
        effects: list[fx.Effect] = []
        if now >= self._retry_at or self.phase is Phase.INACTIVE:
            self._retry_at = NEVER
            effects += self._advance(now)
        for service in self.services if self.phase in _STEADY and not self.held else ():
            if now >= self._monitors.due(service, now) and not service.action:
                effect = self._run_effect(service, "monitor")
                self._monitors.began(effect.run, service)
                effects.append(effect)
        return effects

    def _act(self, service: LocalService, action: str) -> fx.Effect:
        assert self._run is None
        effect = self._run_effect(service, action)
        self._run = (effect.run, service)
        service.begin(action)
        return effect

    def _run_effect(self, service: LocalService, action: str) -> fx.RunService:
        cause = self.cause
        return fx.RunService(
            run=self._number(),
            group=self.spec.name,
            service=service.spec.name,
            action=action,
            epoch=self.epoch,
            timeout=service.spec.timeout(action),
            active=self.is_active or self.spec.clone,
            origin=cause.origin,
            target=cause.target,
            reason=text(cause.reason),
            planned=cause.planned,
        )

    def _report(self, reason: Reason) -> fx.Log:
        return fx.Log(reason=reason, group=self.spec.name)
