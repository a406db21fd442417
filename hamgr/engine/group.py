"""Starts, monitors, recovers and stops the services and VIPs of one group on this node.

A group starts its services in order and then adds its VIPs. It stops in reverse order, so that
clients never reach a service that is going down. Services with `after_vips` start after the VIPs
and stop before them, unless the stop is urgent. Only one action runs at a time.

Replicas of promotable services and all services of a clone are non-exclusive. They run while the
group is inactive on this node, and need no grant, lease or deadman.

This module does not decide whether a group may run; see `hamgr.engine.controller`.
"""

from collections.abc import Callable
from enum import Enum, StrEnum, auto

from msgspec.structs import replace

from hamgr.engine.service import (
    UP_ACTIONS,
    LocalService,
    MonitorSchedule,
    RequirementEvent,
    advance_services,
    merge_services,
)
from hamgr.model import effects as fx
from hamgr.model.events import (
    AddressesAdded,
    AddressesRemoved,
    ServiceAnswered,
    ServiceChanged,
    ServiceScored,
)
from hamgr.model.reasons import Code, Reason, text
from hamgr.model.spec import GroupSpec
from hamgr.model.transitions import next_state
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
    ProbeMode,
    Role,
    ServiceAction,
    Stray,
)


class Lifecycle(Enum):
    """The state of a group on this node, and the `Phase` under which that state is reported."""

    INACTIVE = "inactive", Phase.INACTIVE
    STARTING = "starting", Phase.STARTING
    ACTIVE = "active", Phase.ACTIVE
    RECOVERING = "recovering", Phase.STOPPING
    """A failed service and all services after it are being stopped, to be started again."""
    STOPPING = "stopping", Phase.STOPPING

    def __init__(self, _label: str, phase: Phase) -> None:
        self.phase = phase


class LifecycleEvent(Enum):
    """An input of the `Lifecycle` machine."""

    START = auto()
    ADOPT = auto()
    """A new agent takes over a group that maintenance has left running."""
    ALL_UP = auto()
    RECOVER = auto()
    STOP = auto()
    ALL_DOWN = auto()


# For the protocol, a group is active in every state but INACTIVE, and its grant is released only in
# INACTIVE (rule 11.2). The only way to INACTIVE is therefore ALL_DOWN, which means that every stop
# has been verified. A failed stop is not an event: the group stays in its state and retries.
#
# STOP is accepted during a start or a recovery, because the lease can expire at any time. STOPPING
# accepts no RECOVER, so a group that has lost its grant never starts again by itself. RECOVER is
# repeated if an earlier service also fails during a recovery.
LIFECYCLE_TRANSITIONS = {
    Lifecycle.INACTIVE: {
        LifecycleEvent.START: Lifecycle.STARTING,
        LifecycleEvent.ADOPT: Lifecycle.ACTIVE,
    },
    Lifecycle.STARTING: {
        LifecycleEvent.ALL_UP: Lifecycle.ACTIVE,
        LifecycleEvent.RECOVER: Lifecycle.RECOVERING,
        LifecycleEvent.STOP: Lifecycle.STOPPING,
    },
    Lifecycle.ACTIVE: {
        LifecycleEvent.RECOVER: Lifecycle.RECOVERING,
        LifecycleEvent.STOP: Lifecycle.STOPPING,
    },
    Lifecycle.RECOVERING: {
        LifecycleEvent.RECOVER: Lifecycle.RECOVERING,
        LifecycleEvent.STOP: Lifecycle.STOPPING,
        LifecycleEvent.ALL_DOWN: Lifecycle.STARTING,
    },
    Lifecycle.STOPPING: {
        LifecycleEvent.ALL_DOWN: Lifecycle.INACTIVE,
    },
}


class AddressState(StrEnum):
    """The state of a group's VIPs, which are always added and removed together."""

    ABSENT = auto()
    ADDING = auto()
    PRESENT = auto()
    REMOVING = auto()


class AddressEvent(Enum):
    """An input of the `AddressState` machine."""

    ADD = auto()
    REMOVE = auto()
    ADOPT = auto()
    SUCCEEDED = auto()
    FAILED = auto()


# A removal does not wait for an addition in progress, whose conflict probe can take a long time.
# The result of that addition is then ignored. A failed operation returns to the previous state and
# is retried.
ADDRESS_TRANSITIONS = {
    AddressState.ABSENT: {
        AddressEvent.ADD: AddressState.ADDING,
        AddressEvent.ADOPT: AddressState.PRESENT,
    },
    AddressState.ADDING: {
        AddressEvent.SUCCEEDED: AddressState.PRESENT,
        AddressEvent.FAILED: AddressState.ABSENT,
        AddressEvent.REMOVE: AddressState.REMOVING,
    },
    AddressState.PRESENT: {
        AddressEvent.REMOVE: AddressState.REMOVING,
    },
    AddressState.REMOVING: {
        AddressEvent.SUCCEEDED: AddressState.ABSENT,
        AddressEvent.FAILED: AddressState.PRESENT,
    },
}


class HostingMode(Enum):
    """Whether hamgr may start, stop or probe the services of a group that is not active here."""

    MANAGED = False, False
    FROZEN = True, False
    """The group is in maintenance, or no plan has been read. No service is started or stopped."""
    VERIFYING = True, True
    """Like FROZEN, but services are probed because maintenance is about to end (rule 22.7)."""
    END_REQUESTED = False, True
    """Maintenance is about to end, and the group is active here, so no probes are needed."""

    def __init__(self, is_frozen: bool, is_end_requested: bool) -> None:
        self.is_frozen = is_frozen
        self.is_end_requested = is_end_requested


_STEADY = (Lifecycle.INACTIVE, Lifecycle.ACTIVE)
_UPWARD = (Lifecycle.STARTING, Lifecycle.ACTIVE)
_DOWNWARD = (Lifecycle.RECOVERING, Lifecycle.STOPPING)


class LocalGroup:
    """Starts, monitors and stops the services and VIPs of one group on this node.

    Methods return the actions for the agent to perform, in order.
    """

    def __init__(self, spec: GroupSpec, next_id: Callable[[], int]) -> None:
        """Create an inactive group. `next_id` returns a unique ID for each service action."""
        self.spec = spec
        self.services = merge_services(spec)
        self.state = Lifecycle.INACTIVE
        self.addresses = AddressState.ABSENT
        self.mode = HostingMode.MANAGED
        self.hosting = False
        """Whether non-exclusive services should run on this node."""
        self.armed = False
        """Whether the deadman guards the group."""
        self.epoch: Epoch = 0
        """The epoch of the grant in use; 0 while inactive."""
        self.cause = Cause(None)
        """The cause of the last start or stop."""
        self.active_since: Instant = 0
        """When the group last became fully active; 0 if it has not since it was started."""
        self.recovering: LocalService | None = None
        """In state RECOVERING, the first service to be restarted."""
        self._restarted: LocalService | None = None
        """`recovering` if it has failed. A member that is no longer elected is only demoted."""
        self.awaits_election = False
        """The next step is the promotion of the self-electing service (rule 30.3)."""
        self._is_switchover = False
        """The last promotion of that service asked the database to switch over."""
        self.failure_reason: Reason | None = None
        """Set if a service exceeded its restart limit, so the group should move (rule 12.4)."""
        self.stop_failure: Reason | None = None
        """Set if a stop failed or `on_failure = "fence"` applies, to request fencing (13.4)."""
        self.step_since: Instant = 0
        """When the current step of a start or stop began; see `track_progress`."""
        self.restarted_by = ""
        """The ID of the last `restart` request for which all services have been stopped."""
        self._restart_request = ""
        """The ID of the `restart` request for which the services are being stopped."""
        self._step: tuple[object, ...] = ()
        self._next_id = next_id
        self._run: tuple[int, LocalService] | None = None
        """The run ID and the service of the action in progress."""
        self._early_change: tuple[int, ServiceChanged] | None = None
        """A state change that was reported while a start or promotion was running, with that
        action's run ID. The change is applied if the action succeeds (rule 12.20)."""
        self._monitors = MonitorSchedule()
        self._retry_at: Instant = NEVER
        self._probe = ProbeMode.BEFORE
        self._is_stop_urgent = False
        """Whether the VIPs must be removed without waiting for any service (rule 11.5)."""

    # Queries

    @property
    def phase(self) -> Phase:
        """The state as reported to operators."""
        return self.state.phase

    @property
    def is_active(self) -> bool:
        """Whether the group is starting, running or stopping here, until its stop is verified."""
        return self.state is not Lifecycle.INACTIVE

    @property
    def is_steady(self) -> bool:
        """Whether no start, stop or recovery of the group is in progress."""
        return self.state in _STEADY

    @property
    def is_unconfigured(self) -> bool:
        """Whether this node's configuration does not list the node for the group."""
        return not self.spec.nodes

    @property
    def has_running_services(self) -> bool:
        """Whether any service may be running or has an action in progress."""
        return any(service.may_be_running for service in self.services)

    @property
    def self_electing_service(self) -> LocalService | None:
        """The configured service that elects its primary itself. A group has at most one."""
        for service in self.services:
            if service.spec.self_electing and not service.is_orphan:
                return service
        return None

    def is_up(self) -> bool:
        """Return whether the group is fully started here. Blocked services of a clone count."""
        if not self.spec.clone:
            return self.state is Lifecycle.ACTIVE
        if any(service.spec.self_electing and service.score < 0 for service in self.services):
            return False  # The member runs, but is not online in its database (rule 30.9).
        required = [service for service in self.services if not service.is_optional]
        return all(
            service.blocked or service.is_in(service.active_role)
            for service in required or self.services
        )

    def stray_services(self) -> list[LocalService]:
        """Return the services that may run without a grant and need a confirmed stop (31.5)."""
        return [
            service
            for service in (() if self.is_active else self.services)
            if service.role > service.passive_role
            and not service.is_orphan
            and self.spec.needs_confirmed_stop(service.spec)
        ]

    def stray_state(self) -> Stray:
        """Return the most severe state of the `stray_services`."""
        services = self.stray_services()
        if not services:
            return Stray.NONE
        if any(each.retry_at and each.found_role > each.passive_role for each in services):
            return Stray.RUNNING
        has_failed = any(each.retry_at or each.blocked for each in services)
        return Stray.UNKNOWN if has_failed else Stray.STOPPING

    def failures_expire_at(self) -> Instant:
        """Return when all failures beyond a restart limit will have expired; 0 if none exist."""
        return max((service.failures_expire_at() for service in self.services), default=0)

    def is_verified_by_stop(self, service: LocalService) -> bool:
        """Return whether only a stop can confirm a service's state after maintenance (31.3)."""
        # An operator may have started such a service during maintenance, and no probe would find
        # it. Unless it is stopped, it runs beside the holder's instance (rule 31.3).
        return not service.spec.has_status and self.spec.needs_confirmed_stop(service.spec)

    def is_routine(self, event: ServiceAnswered) -> bool:
        """Return whether a result changes nothing but the time of the service's next monitor."""
        service = self._monitors.service(event.run)
        return event.ok and service is not None and service.is_proven

    def next_monitor(self) -> Instant:
        """Return when the next monitor is due, or NEVER."""
        return self._monitors.wake() if self.is_steady else NEVER

    def wake(self) -> Instant:
        """Return when `tick` next has other work than a monitor, or NEVER."""
        wake = self._retry_at
        if not self.is_active:
            for service in self.services:
                wake = min(wake, service.next_retry())
        return wake

    # Commands from the controller

    def start(self, epoch: Epoch, cause: Cause, probe: ProbeMode, now: Instant) -> list[fx.Effect]:
        """Begin to start a stopped group, under `epoch`.

        First arms the deadman, the process that kills the group if this node's lease expires.
        """
        assert epoch > 0
        self._change_state(LifecycleEvent.START)
        self.epoch = epoch
        self.cause = cause
        self.active_since = 0
        self.failure_reason = self.stop_failure = None
        self._probe = probe
        self._is_stop_urgent = False
        self._monitors.clear()
        for service in self.services:
            service.on_group_start()
        return [
            *self.arm(),
            *self._advance_start(now),
            self._log(Code.STARTING(epoch=epoch, cause=cause.reason)),
        ]

    def adopt(self, epoch: Epoch, now: Instant) -> None:
        """Mark a group that the previous agent left running in maintenance as active.

        No service action is run (protocol rule 22.6).
        """
        self._change_state(LifecycleEvent.ADOPT)
        self.epoch = epoch
        if self.spec.has_addresses:
            self._change_addresses(AddressEvent.ADOPT)
        for service in self.services:
            service.assume_role(service.active_role)
        self._on_active(now)

    def stop(self, cause: Cause, now: Instant, *, is_urgent: bool = True) -> list[fx.Effect]:
        """Begin to stop an active group, interrupting a start or recovery. May be repeated.

        An urgent stop removes the VIPs at once, even if an orderly stop is already in progress.
        """
        was_waiting = self._vips_await_services()
        self._is_stop_urgent |= is_urgent
        if self.state is Lifecycle.STOPPING:
            must_withdraw = was_waiting and is_urgent and self.addresses is AddressState.PRESENT
            return self._remove_addresses() if must_withdraw else []
        self._change_state(LifecycleEvent.STOP)
        self.cause = cause
        self.recovering = self._restarted = None
        log = self._log(Code.STOPPING(epoch=self.epoch, cause=cause.reason))
        steps = [*self._advance_stop(now), *self._cancel_runs()]
        # Actions go first so that logging does not delay them. If the stop is already complete,
        # `steps` logs that, and must come after this message.
        return [*steps, log] if self.is_active else [log, *steps]

    def promote_elected(self, service: LocalService, *, switchover: bool) -> list[fx.Effect]:
        """Issue the promotion that `awaits_election` holds back.

        With `switchover`, the driver must first make the local member the primary.
        """
        assert self.awaits_election
        self._is_switchover = switchover
        return [replace(self._begin_action(service, ServiceAction.PROMOTE), switchover=switchover)]

    def withdraw(self, service: LocalService, now: Instant) -> list[fx.Effect]:
        """Take the group out of use, because its database has stopped being the primary here.

        `service` is a database that elects its own primary. The VIPs are removed, the services that
        start after it are stopped, and it is demoted. This node keeps its grant, and waits for the
        database's next election (protocol rule 30.4).
        """
        if self.state in _DOWNWARD and service in self._services_to_stop():
            return []
        self._change_state(LifecycleEvent.RECOVER)
        self.recovering = service
        self._restarted = None
        self._monitors.clear()
        log = self._log(Code.NO_LONGER_PRIMARY(service=service.spec.name))
        return [*self._advance_stop(now), *self._cancel_runs(), log]

    def configure(self, spec: GroupSpec, now: Instant) -> None:
        """Apply a new configuration. The next `tick` stops removed services and starts new ones."""
        self.spec = spec
        self.services = merge_services(spec, self.services, self.state is Lifecycle.ACTIVE)
        self.awaits_election = False
        if self.is_active:
            self._retry_at = now
        self._drop_obsolete_stop_failure()
        for service in self.services:
            if not self._monitors.is_running(service):
                self._monitors.schedule(service, now)

    def set_mode(self, mode: HostingMode, hosting: bool) -> None:
        """Set how services are managed while the group is not active on this node.

        `hosting` says whether the group's replicas or clone instance should run here.
        """
        previous, self.mode = self.mode, mode
        self.hosting = hosting
        if mode is previous:
            return
        if mode.is_frozen and not previous.is_frozen:
            self._discard_observations()
        # An operator may have started or stopped services during maintenance.
        resumes = previous.is_frozen and not mode.is_frozen
        verifies = mode.is_end_requested and not previous.is_end_requested
        if (resumes or verifies) and not self.is_active:
            for service in self.services:
                service.require_probe()
                if verifies and self.is_verified_by_stop(service):
                    service.require_stop()

    def arm(self) -> list[fx.Effect]:
        """Have the deadman process kill this group if the node's lease expires.

        This is done before a start and at the end of maintenance (protocol rules 14.2 and 22.8).
        All services are then monitored once, because failures during maintenance were ignored.
        """
        self.armed = True
        for service in self.services:
            self._monitors.schedule_now(service)
        return [fx.ArmDeadman(group=self.spec.name)]

    def disarm(self) -> list[fx.Effect]:
        """Stop the deadman process from killing this group when the node's lease expires.

        This is done after a stop and for maintenance. Results of running monitors are discarded.
        """
        self.armed = False
        self._discard_observations()
        return [fx.DisarmDeadman(group=self.spec.name)]

    def _discard_observations(self) -> None:
        """Drop pending monitor results and exit reports, which maintenance ignores (rule 22.5)."""
        self._monitors.repeat_running()
        self._early_change = None

    def clear(self, in_maintenance: bool, now: Instant) -> list[fx.Effect]:
        """Forget all failures (`hamgr clear`), and restart the services that were blocked.

        During maintenance, blocked services are assumed to work until maintenance ends.
        """
        blocked = [service for service in self.services if service.blocked]
        for service in self.services:
            service.clear(now)
        self.failure_reason = None
        self._drop_obsolete_stop_failure()
        if in_maintenance or self.mode.is_frozen:
            for service in blocked:
                service.assume_role(service.role)
                self._monitors.schedule(service, now)
            return []
        if not blocked or self.state in (Lifecycle.INACTIVE, Lifecycle.STOPPING):
            return self._advance(now)
        self._change_state(LifecycleEvent.RECOVER)
        self.recovering = self._restarted = next(
            service for service in self.services if service in blocked or service is self.recovering
        )
        return self._advance_stop(now)

    def restart(self, request: str, now: Instant) -> list[fx.Effect]:
        """Stop all services of a clone, and start them again. This counts as no failure."""
        if self.mode.is_frozen or not self.spec.clone:
            return []
        self._restart_request = request
        return [self._log(Code.RESTARTING()), *self._advance_inactive(now)]

    def forget_failure_reason(self) -> None:
        """Stop asking for the group to be moved, because the failed service has been removed."""
        self.failure_reason = None

    def allow_starts(self, now: Instant) -> None:
        """Let failed services whose restart was postponed start now (protocol rule 12.11)."""
        for service in self.services:
            service.allow_start(now)

    def tick(self, now: Instant) -> list[fx.Effect]:
        """Issue the retries and monitors that are due, and start or stop replicas and clones."""
        effects: list[fx.Effect] = []
        if now >= self._retry_at or not self.is_active:
            self._retry_at = NEVER
            effects += self._advance(now)
        return effects + self.begin_monitors(now)

    def begin_monitors(self, now: Instant) -> list[fx.Effect]:
        """Issue the monitors that are due."""
        effects: list[fx.Effect] = []
        if self.is_steady and not self.mode.is_frozen:
            for service in self.services:
                self._monitors.schedule_if_missing(service, now)
                if self._monitors.is_due(service, now) and not service.action:
                    effect = self._run_effect(service, ServiceAction.MONITOR)
                    self._monitors.begin(effect.run, service, now)
                    effects.append(effect)
        return effects

    def track_progress(self, now: Instant) -> None:
        """Record the time in `step_since` whenever a group's start or stop reaches a new action."""
        step: tuple[object, ...] = ()
        if not self.is_steady:
            step = (self.phase, self.addresses, *(service.action for service in self.services))
        if step != self._step:
            self._step = step
            self.step_since = now

    # Events from the adapters and drivers

    def addresses_added(self, event: AddressesAdded, now: Instant) -> list[fx.Effect]:
        """Continue after the VIPs were added, or schedule a retry if that failed."""
        if event.epoch != self.epoch or self.addresses is not AddressState.ADDING:
            return []
        if event.ok:
            self._change_addresses(AddressEvent.SUCCEEDED)
            return self._advance(now)
        self._change_addresses(AddressEvent.FAILED)
        self._retry_at = now + ADDRESS_RETRY
        return [self._log(Code.START_FAILED(resource="the VIPs", detail=event.reason))]

    def addresses_removed(self, event: AddressesRemoved, now: Instant) -> list[fx.Effect]:
        """Continue after the VIPs were removed, or schedule a retry if that failed."""
        if event.epoch != self.epoch or self.addresses is not AddressState.REMOVING:
            return []
        if event.ok:
            self._change_addresses(AddressEvent.SUCCEEDED)
            return self._advance(now)
        self._change_addresses(AddressEvent.FAILED)
        self._retry_at = now + STOP_RETRY
        failure = Code.VIPS_REMAIN(detail=event.reason)
        return self._record_stop_failure(failure, "the VIPs", event.reason)

    def service_answered(self, event: ServiceAnswered, now: Instant) -> list[fx.Effect]:
        """Handle the result of a service action. Results that are no longer awaited are ignored."""
        monitored = self._monitors.end(event.run)
        if monitored is not None:
            effects = self._monitor_returned(monitored, event, now)
            self._monitors.schedule(monitored, now)
            return effects
        if self._run is None or self._run[0] != event.run:
            return []
        service = self._run[1]
        self._run = None
        early, self._early_change = self._early_change, None
        effects = self._action_returned(service, event, now)
        if event.ok and early is not None and early[0] == event.run:
            return [*effects, *self.service_changed(early[1], now)]
        return effects

    def service_changed(self, event: ServiceChanged, now: Instant) -> list[fx.Effect]:
        """Handle a driver's notification that a service stopped or started by itself."""
        service = next((each for each in self.services if each.spec.name == event.service), None)
        if service is None or not service.is_probed or service.is_orphan:
            return []
        if event.needs_restart:
            return self._restart_service(service, event.reason, now)
        if service.action:
            # Without a monitor, nothing else would reveal an exit right after the start.
            if self._run and service.action in UP_ACTIONS and not service.spec.monitor_interval:
                self._early_change = (self._run[0], event)
            return []
        if event.found not in (ObservedState.STARTED, ObservedState.PROMOTED):
            was_running = service.is_confirmed and service.role is not Role.STOPPED
            is_going_down = self.state in _DOWNWARD and service in self._services_to_stop()
            if was_running and not is_going_down:
                return self._handle_failure(service, event, now)
            return []
        expected = service.inactive_role(self.hosting, self.spec.clone)
        if self.is_active or expected is not Role.STOPPED:
            return []
        promoted = event.found is ObservedState.PROMOTED
        service.assume_role(Role.PROMOTED if promoted else Role.STARTED)
        log = self._log(Code.UNEXPECTED_INSTANCE(service=service.spec.name, detail=event.reason))
        return [log, *self._advance_inactive(now)]

    def _restart_service(self, service: LocalService, cause: str, now: Instant) -> list[fx.Effect]:
        """Restart a working service and those after it. This counts as no failure (rule 12.22)."""
        if self.state is not Lifecycle.ACTIVE or not service.is_in(Role.STARTED):
            return []
        if service.is_optional:  # A recovery would not stop it.
            return []
        self._change_state(LifecycleEvent.RECOVER)
        self.recovering = self._restarted = service
        self._monitors.clear()
        log = self._log(Code.SERVICE_RESTARTING(service=service.spec.name, detail=cause))
        return [log, *self._advance_stop(now), *self._cancel_runs()]

    def service_scored(self, event: ServiceScored) -> None:
        """Store the promotion score that a service reported."""
        for service in self.services:
            if service.spec.name == event.service:
                service.record_score(event.score, event.reason, event.primary_term)
                service.is_resumable = event.resumable

    # Steps

    def _advance(self, now: Instant) -> list[fx.Effect]:
        """Issue the next service or VIP action that the group needs in its current state."""
        if self.state is Lifecycle.INACTIVE:
            return self._advance_inactive(now)
        return self._advance_stop(now) if self.state in _DOWNWARD else self._advance_start(now)

    def _advance_start(self, now: Instant) -> list[fx.Effect]:
        """Issue the next action that starts the group: the services in order, and the VIPs.

        If the group is already running, this applies configuration changes instead.
        """
        assert self.state in _UPWARD
        self.awaits_election = False
        if self._run is not None or self.addresses in (AddressState.ADDING, AddressState.REMOVING):
            return []
        if self.addresses is AddressState.PRESENT and not (
            self.spec.has_addresses or self._vips_await_services()
        ):
            return self._remove_addresses()
        lacks_vips = self.addresses is AddressState.ABSENT and self.spec.has_addresses
        step = advance_services(
            [
                service
                for service in self.services
                if service.is_orphan or not (lacks_vips and service.spec.after_vips)
            ],
            lambda service: Role.STOPPED if service.is_orphan else service.active_role,
            lambda service, _: now >= service.retry_at or not service.is_optional,
        )
        if step is not None:
            service, action = step
            self.awaits_election = action is ServiceAction.PROMOTE and service.spec.self_electing
            return [] if self.awaits_election else [self._begin_action(service, action)]
        for service in self.services:
            if service.retry_at > now:
                self._retry_at = min(self._retry_at, service.retry_at)
        self._drop_stopped_orphans()
        if self.addresses is AddressState.ABSENT and self.spec.has_addresses:
            self._change_addresses(AddressEvent.ADD)
            return [fx.AddAddresses(group=self.spec.name, epoch=self.epoch, probe=self._probe)]
        if self.state is Lifecycle.ACTIVE:
            return []
        self._change_state(LifecycleEvent.ALL_UP)
        self._on_active(now)
        return [self._log(Code.ACTIVE(epoch=self.epoch))]

    def _on_active(self, now: Instant) -> None:
        self.active_since = now
        self.failure_reason = None
        self._monitors.restart(self.services, now)

    def _advance_stop(self, now: Instant) -> list[fx.Effect]:
        """Issue the next action that stops the group: VIPs first, then services in reverse order.

        Services with `after_vips` precede the VIPs. To recover a failed service, only that service
        and what follows it are stopped.
        """
        assert self.state in _DOWNWARD
        keeps_vips = self.recovering is not None and self.recovering.spec.after_vips
        waits = self._vips_await_services()
        if self.addresses in (AddressState.ADDING, AddressState.PRESENT) and not (
            keeps_vips or waits
        ):
            return self._remove_addresses()
        if self.addresses is AddressState.REMOVING or self._run is not None:
            return []
        for service in reversed(self._services_to_stop()):
            if self._is_exempt_from_stop(service) or (waits and not service.spec.after_vips):
                continue
            target = service.stop_target(restart=service is self._restarted)
            service.skip_missing_actions(target)
            if action := service.next_action(target):
                return [self._begin_action(service, action)]
        # The remaining services with `after_vips` may have had no action to run.
        return self._advance_stop(now) if waits else self._finish_stop(now)

    def _is_exempt_from_stop(self, service: LocalService) -> bool:
        """A recovery must not wait for a new service or an orphan."""
        return service.is_optional and self.state is Lifecycle.RECOVERING

    def _vips_await_services(self) -> bool:
        """Return whether a service must be stopped or demoted before the VIPs are removed."""
        if self._is_stop_urgent or self.addresses is not AddressState.PRESENT:
            return False
        return any(
            service.spec.after_vips
            and not self._is_exempt_from_stop(service)
            and (
                service.action
                or service.next_action(service.stop_target(service is self._restarted))
            )
            for service in self._services_to_stop()
        )

    def _services_to_stop(self) -> list[LocalService]:
        """Return all services, or in a recovery the failed service and those after it."""
        if self.recovering is not None and self.recovering in self.services:
            return self.services[self.services.index(self.recovering) :]
        return self.services

    def _finish_stop(self, now: Instant) -> list[fx.Effect]:
        """Mark the group as stopped, or start it again if it was stopped to recover a service."""
        self._change_state(LifecycleEvent.ALL_DOWN)
        self.stop_failure = None
        if self.state is Lifecycle.STARTING:
            self.recovering = self._restarted = None
            self._probe = ProbeMode.NONE
            if self.failure_reason:  # The group should move but cannot, so restart it slowly.
                self._retry_at = now + RESTART_PAUSE
                return []
            return self._advance_start(now)
        log = self._log(Code.STOPPED(epoch=self.epoch))
        self.epoch = 0
        self._retry_at = NEVER
        self._monitors.restart(self.services, now)
        for service in self.services:
            service.on_group_stopped()
        return [*self.disarm(), log]

    def _advance_inactive(self, now: Instant) -> list[fx.Effect]:
        """Issue the next service action for a group that is not active on this node.

        Replicas and clone instances are started or stopped as needed. All other services are
        stopped.
        """
        self._drop_stopped_orphans()
        if self._run is not None:
            return []
        services = self.services
        if self.mode.is_frozen:
            services = [service for service in services if self._is_probed_while_frozen(service)]
            if self.mode is HostingMode.VERIFYING and not services:
                # If a probe has found an instance, the operator decides what to stop.
                strays = self.stray_services()
                services = strays if all(map(self.is_verified_by_stop, strays)) else []
        step = advance_services(
            services, self._inactive_role, lambda service, action: service.is_due(action, now)
        )
        if step is None and self._restart_request and not self.has_running_services:
            self.restarted_by, self._restart_request = self._restart_request, ""
            return self._advance_inactive(now)
        if step is None:
            return []
        service, action = step
        self._monitors.drop(service)
        return [self._begin_action(service, action)]

    def _is_probed_while_frozen(self, service: LocalService) -> bool:
        """Return whether a service must be probed even though hamgr is not managing its group now.

        A group is unmanaged in maintenance, and until the leader's assignments have been read.
        """
        return not service.is_probed and (
            self.spec.clone or (self.mode is HostingMode.VERIFYING and service.spec.has_status)
        )

    def _inactive_role(self, service: LocalService) -> Role:
        """Return the role that a service should have while its group is not active on this node.

        In a clone, a failed service and all services after it should be stopped.
        """
        hosting = self.hosting and not self._restart_request
        if hosting and self.spec.clone:
            up_to_service = self.services[: self.services.index(service) + 1]
            hosting = not any(earlier.needs_recovery for earlier in up_to_service)
        return service.inactive_role(hosting, self.spec.clone)

    def _drop_stopped_orphans(self) -> None:
        self.services = [service for service in self.services if not service.is_removable]

    # Results and failures

    def _monitor_returned(
        self, service: LocalService, event: ServiceAnswered, now: Instant
    ) -> list[fx.Effect]:
        if not self.is_steady or service.is_orphan or service.action:
            return []
        if service.role is Role.STOPPED:
            return []
        if not event.ok and service.is_confirmed:
            service.record_error(event.reason, now)
            if service.tolerate_failed_monitor(self._monitors.has_timed_out(service, now)):
                name = service.spec.name
                count = service.failed_monitors
                return [
                    self._log(
                        Code.MONITOR_TOLERATED(service=name, count=count, detail=event.reason)
                    )
                ]
        service.record_monitor(event.ok)
        if event.ok or service.is_suspended:
            return []
        return self._handle_failure(service, event, now)

    def _action_returned(
        self, service: LocalService, event: ServiceAnswered, now: Instant
    ) -> list[fx.Effect]:
        action = service.action
        if service.is_optional and action in UP_ACTIONS and self.state in _UPWARD:
            service.begin_new_period(now)
        # A failed stop or demotion leaves the service's state unknown. If it counted as a stop, the
        # grant would be released while the service still runs (rules 11.2, 31.1).
        ok = service.end(event.ok, event.reason, event.found)
        if not ok and not (action in UP_ACTIONS and self.state in _DOWNWARD):
            service.record_error(event.reason, now)
        if self.is_steady:
            self._monitors.schedule(service, now)
        if action is ServiceAction.PROBE:
            # For an inactive group, the controller first recomputes `hosting` from the result.
            return self._advance(now) if self.is_active else []
        if ok:
            effects: list[fx.Effect] = []
            if not self.is_active and service.is_in(self._inactive_role(service)):
                reason = Code.SERVICE_STATE(service=service.spec.name, state=service.status.value)
                effects.append(self._log(reason))
            return [*effects, *self._advance(now)]
        if action in UP_ACTIONS:
            return self._start_failed(service, event, now)
        if action is ServiceAction.DEMOTE and ServiceAction.STOP in service.spec.actions:
            log = self._log(Code.DEMOTE_FAILED(service=service.spec.name, detail=event.reason))
            return [log, *self._advance(now)]
        return self._stop_failed(service, event.reason, now)

    def _start_failed(
        self, service: LocalService, event: ServiceAnswered, now: Instant
    ) -> list[fx.Effect]:
        """Handle a failed start or promotion."""
        if self.state in _DOWNWARD:  # The action was cancelled, or its result no longer matters.
            return self._advance(now)
        is_unelected = self._is_switchover or not service.primary_term
        if service.spec.self_electing and is_unelected and event.action == ServiceAction.PROMOTE:
            # The member is a working replica, so it is not restarted (rule 30.7).
            reason = Code.DATABASE_SWITCHOVER_FAILED(service=service.spec.name, detail=event.reason)
            return [self._log(reason), *self._advance(now)]
        log = self._log(Code.START_FAILED(resource=service.spec.name, detail=event.reason))
        if self.state is Lifecycle.ACTIVE or service.is_optional:
            return [log, *self._retry_later(service, now)]
        return [log, *self._handle_failure(service, event, now)]

    def _retry_later(self, service: LocalService, now: Instant) -> list[fx.Effect]:
        """Restart a failed service after a pause, and leave the rest of the group running."""
        self._retry_at = now + RESTART_PAUSE
        service.delay_retry(self._retry_at)
        service.update_requirement(RequirementEvent.FAILED_IN_RUNNING_GROUP)
        return self._advance(now)

    def _stop_failed(self, service: LocalService, detail: str, now: Instant) -> list[fx.Effect]:
        """Schedule a retry of a failed stop, or a failed demotion if no stop action exists."""
        effects: list[fx.Effect] = []
        if self.state in _DOWNWARD or not service.retry_at:
            failure = Code.NO_STOP(service=service.spec.name, detail=detail)
            effects += self._record_stop_failure(failure, service.spec.name, detail)
        self._retry_at = now + STOP_RETRY
        service.delay_retry(self._retry_at)
        if service.is_optional and self.state in _UPWARD:
            effects += self._advance_start(now)
        return effects

    def _record_stop_failure(self, failure: Reason, resource: str, detail: str) -> list[fx.Effect]:
        """Log a new stop failure. It leads to fencing only if the group must stop (rule 13.7)."""
        if failure == self.stop_failure:
            return []
        if self.state not in _DOWNWARD:
            return [self._log(Code.STOP_RETRIED(resource=resource, detail=detail))]
        self.stop_failure = failure
        return [self._log(Code.STOP_FAILED(resource=resource, detail=detail))]

    def _drop_obsolete_stop_failure(self) -> None:
        """Withdraw this node's request to be fenced if its cause is gone.

        The request remains while the group is stopping, or a service with `on_failure = "fence"` is
        still failed.
        """
        requires_fencing = any(
            service.blocked and service.spec.on_failure is OnFailure.FENCE and not service.is_orphan
            for service in self.services
        )
        if self.state not in _DOWNWARD and not requires_fencing:
            self.stop_failure = None

    def _handle_failure(
        self, service: LocalService, event: ServiceAnswered | ServiceChanged, now: Instant
    ) -> list[fx.Effect]:
        """Record a service failure and restart the service locally.

        After more than `max_restarts` failures in `restart_window`, apply `on_failure`. With
        `ignore`, never restart.
        """
        name = service.spec.name
        detail = event.reason
        is_primary = service.spec.promotable and self.is_active and service.is_in(Role.PROMOTED)
        count = service.record_failure(now, is_primary=is_primary)
        service.record_error(detail, now)
        limit = service.restart_limit
        log = self._log(Code.SERVICE_FAILED(service=name, detail=detail, count=count, limit=limit))
        if service.spec.on_failure is OnFailure.IGNORE:
            service.ignore_failure(detail)
            return [log, *self._advance(now)]
        service.mark_failed(detail, event.found)
        if service.is_new(now) and self.state in _UPWARD:
            service.suspend(now)  # A configuration change must not take down a working group.
            self._monitors.drop(service)
            return [log, *self._retry_later(service, now)]
        # Blocking preserves a working group. If the group never came up, it moves instead.
        if service.is_over_limit and (self.active_since or not self.is_active):
            service.apply_failure_policy(self.is_active)
            if service.blocked:
                if service.spec.on_failure is OnFailure.FENCE:
                    self.stop_failure = Code.FAILED(service=name, detail=detail)
                return [log, self._log(Code.BLOCKED(service=name)), *self._advance(now)]
        if not self.is_active:
            service.suspend(service.failures_expire_at())
            self._monitors.drop(service)
            return [log, *self._advance_inactive(now)]
        if service.is_over_limit and count > 1:
            self.failure_reason = Code.FAILURES(service=name, count=count, detail=detail)
        elif service.is_over_limit:
            self.failure_reason = Code.FAILED(service=name, detail=detail)
        self._change_state(LifecycleEvent.RECOVER)
        # A restart would make a working replica repeat its recovery.
        is_replica = (
            isinstance(event, ServiceAnswered)
            and event.action == ServiceAction.PROMOTE
            and event.found is ObservedState.STARTED
            and not service.spec.self_electing
        )
        self.recovering = service
        self._restarted = None if is_replica else service
        self._monitors.clear()
        return [log, *self._advance_stop(now), *self._cancel_runs()]

    # Effects and transitions

    def _remove_addresses(self) -> list[fx.Effect]:
        self._change_addresses(AddressEvent.REMOVE)
        keep = any(map(self._may_suspend, self.services))
        return [fx.RemoveAddresses(group=self.spec.name, epoch=self.epoch, keep_connections=keep)]

    def _may_suspend(self, service: LocalService) -> bool:
        """Return whether the stop in progress may leave a primary suspended (rule 32.1)."""
        reason = self.cause.reason
        return (
            self.state is Lifecycle.STOPPING
            and reason is not None
            and reason.code is Code.LEASE_LOST
            and self.spec.may_suspend(service.spec)
        )

    def _cancel_runs(self) -> list[fx.Effect]:
        """Cancel the running monitors and a start or promotion. Stops are never cancelled."""
        runs = self._monitors.runs
        if self._run is not None and self._run[1].action in UP_ACTIONS:
            runs.append(self._run[0])
        return [fx.CancelService(run=run) for run in runs]

    def _begin_action(self, service: LocalService, action: ServiceAction) -> fx.RunService:
        assert self._run is None
        self.awaits_election = False
        effect = self._run_effect(service, action)
        self._run = (effect.run, service)
        service.begin(action)
        return effect

    def _run_effect(self, service: LocalService, action: ServiceAction) -> fx.RunService:
        return fx.RunService(
            run=self._next_id(),
            group=self.spec.name,
            service=service.spec.name,
            action=action,
            epoch=self.epoch,
            timeout=service.spec.timeout(action),
            active=self.is_active or self.spec.clone,
            origin=self.cause.origin,
            target=self.cause.target,
            reason=text(self.cause.reason),
            planned=self.cause.planned,
            suspend=action is ServiceAction.DEMOTE and self._may_suspend(service),
        )

    def _log(self, reason: Reason) -> fx.Log:
        return fx.Log(reason=reason, group=self.spec.name)

    def _change_state(self, event: LifecycleEvent) -> None:
        self.state = next_state(LIFECYCLE_TRANSITIONS, self.state, event)
        self.awaits_election = False

    def _change_addresses(self, event: AddressEvent) -> None:
        self.addresses = next_state(ADDRESS_TRANSITIONS, self.addresses, event)
