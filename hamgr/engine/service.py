"""The state of the services on this node, the order of their actions, and their monitor schedule.

A service moves between three roles, one action at a time::

    stopped --start--> started --promote--> promoted
            <--stop---         <--demote---

An action that the driver does not implement succeeds immediately. Three independent state machines
describe each service: `ServiceState` (how much of it may be running), `ProbeProgress` (whether it
has been probed and monitored) and `ServiceRequirement` (whether its group depends on it).
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto

from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.transitions import next_state
from hamgr.model.types import (
    CRASHES_MAX,
    NEVER,
    SECOND,
    Duration,
    InstanceState,
    Instant,
    ObservedState,
    OnFailure,
    Role,
    ServiceAction,
    ServiceName,
)

UP_ACTIONS = (ServiceAction.START, ServiceAction.PROMOTE)
DOWN_ACTIONS = (ServiceAction.DEMOTE, ServiceAction.STOP)
NEW_SERVICE_PERIOD: Duration = 10 * SECOND
"""An exit within this time of a new service's start counts as a failed start (rule 12.12)."""


class ServiceState(Enum):
    """The highest role that a service may have, and whether it is confirmed to work in it."""

    STOPPED = Role.STOPPED, True
    MAYBE_STARTED = Role.STARTED, False
    STARTED = Role.STARTED, True
    MAYBE_PROMOTED = Role.PROMOTED, False
    PROMOTED = Role.PROMOTED, True

    def __init__(self, role: Role, is_confirmed: bool) -> None:
        self.role = role
        self.is_confirmed = is_confirmed


class ServiceEvent(Enum):
    """An input of the `ServiceState` machine."""

    BEGIN_START = auto()
    BEGIN_PROMOTE = auto()
    BEGIN_DEMOTE = auto()
    BEGIN_STOP = auto()
    FAILED = auto()
    FAILED_AS_PRIMARY = auto()
    PROBE_FAILED = auto()
    CONFIRMED_STOPPED = auto()
    CONFIRMED_STARTED = auto()
    CONFIRMED_PROMOTED = auto()


# A service must never be considered less active than it is, or it could be started on a second
# node while it still runs here. An action can fail halfway, so the state becomes MAYBE_* as soon as
# the action begins, with the higher of the roles before and after the action. Only a successful
# action or a probe confirms a role again.
#
# No start or promotion begins in a MAYBE_* state. The service is first demoted or stopped, which
# cleans up after the failure. A stop can begin in the promoted role because it replaces a failed
# demotion.
#
# Results describe the service as it is now, so they apply in every state.
_RESULTS = {
    ServiceEvent.CONFIRMED_STOPPED: ServiceState.STOPPED,
    ServiceEvent.CONFIRMED_STARTED: ServiceState.STARTED,
    ServiceEvent.CONFIRMED_PROMOTED: ServiceState.PROMOTED,
    ServiceEvent.PROBE_FAILED: ServiceState.MAYBE_STARTED,
    ServiceEvent.FAILED_AS_PRIMARY: ServiceState.MAYBE_PROMOTED,
}
SERVICE_TRANSITIONS = {
    ServiceState.STOPPED: {
        ServiceEvent.BEGIN_START: ServiceState.MAYBE_STARTED,
        **_RESULTS,
    },
    ServiceState.MAYBE_STARTED: {
        ServiceEvent.BEGIN_STOP: ServiceState.MAYBE_STARTED,
        ServiceEvent.FAILED: ServiceState.MAYBE_STARTED,
        **_RESULTS,
    },
    ServiceState.STARTED: {
        ServiceEvent.BEGIN_PROMOTE: ServiceState.MAYBE_PROMOTED,
        ServiceEvent.BEGIN_STOP: ServiceState.MAYBE_STARTED,
        ServiceEvent.FAILED: ServiceState.MAYBE_STARTED,
        **_RESULTS,
    },
    ServiceState.MAYBE_PROMOTED: {
        ServiceEvent.BEGIN_DEMOTE: ServiceState.MAYBE_PROMOTED,
        ServiceEvent.BEGIN_STOP: ServiceState.MAYBE_PROMOTED,
        ServiceEvent.FAILED: ServiceState.MAYBE_PROMOTED,
        **_RESULTS,
    },
    ServiceState.PROMOTED: {
        ServiceEvent.BEGIN_DEMOTE: ServiceState.MAYBE_PROMOTED,
        ServiceEvent.BEGIN_STOP: ServiceState.MAYBE_PROMOTED,
        ServiceEvent.FAILED: ServiceState.MAYBE_PROMOTED,
        **_RESULTS,
    },
}


class ProbeProgress(Enum):
    """Whether a service has been probed, and whether it has been monitored since it started."""

    UNPROBED = auto()
    """The service may have been started or stopped outside of this agent and must be probed."""
    UNMONITORED = auto()
    """No monitor has returned since the last start or demotion."""
    MONITORED = auto()


class ObservationEvent(Enum):
    """An input of the `ProbeProgress` machine."""

    INVALIDATED = auto()
    """Maintenance is ending, and an operator may have changed the service."""
    ROLE_FOUND = auto()
    """A probe succeeded, or the role was adopted without a probe."""
    PROBE_FAILED = auto()
    BECOMING_REPLICA = auto()
    """A start or demotion began."""
    MONITOR_RETURNED = auto()


# A replica reports its promotion score when it is probed or monitored. A replica that has just been
# started or demoted has no current score, so its node is not eligible until MONITORED is reached.
# A monitor does not report the role and therefore cannot replace a probe.
_PROBE_EVENTS = {
    ObservationEvent.INVALIDATED: ProbeProgress.UNPROBED,
    ObservationEvent.ROLE_FOUND: ProbeProgress.MONITORED,
    ObservationEvent.PROBE_FAILED: ProbeProgress.UNMONITORED,
}
OBSERVATION_TRANSITIONS = {
    ProbeProgress.UNPROBED: {
        ObservationEvent.MONITOR_RETURNED: ProbeProgress.UNPROBED,
        **_PROBE_EVENTS,
    },
    ProbeProgress.UNMONITORED: {
        ObservationEvent.BECOMING_REPLICA: ProbeProgress.UNMONITORED,
        ObservationEvent.MONITOR_RETURNED: ProbeProgress.MONITORED,
        **_PROBE_EVENTS,
    },
    ProbeProgress.MONITORED: {
        ObservationEvent.BECOMING_REPLICA: ProbeProgress.UNMONITORED,
        ObservationEvent.MONITOR_RETURNED: ProbeProgress.MONITORED,
        **_PROBE_EVENTS,
    },
}


class ServiceRequirement(Enum):
    """Whether a group depends on a service."""

    REQUIRED = auto()
    OPTIONAL = auto()
    """The service was added to a running group and has not worked yet."""
    ORPHAN = auto()
    """The service was removed from the configuration and has yet to be stopped."""


class RequirementEvent(Enum):
    """An input of the `ServiceRequirement` machine."""

    ADDED = auto()
    ADDED_TO_RUNNING_GROUP = auto()
    REMOVED = auto()
    WORKED = auto()
    GROUP_STARTED = auto()
    FAILED_IN_RUNNING_GROUP = auto()
    """A new service failed to start or to keep running while the rest of the group was working."""


# A configuration change must not take down a working group. A new service is therefore optional
# until it has worked once or the whole group is started again (rules 10.7 and 12.12). An orphan
# remains an orphan, whatever its actions return, until it is configured again (rule 11.4).
REQUIREMENT_TRANSITIONS = {
    ServiceRequirement.REQUIRED: {
        RequirementEvent.ADDED: ServiceRequirement.REQUIRED,
        RequirementEvent.ADDED_TO_RUNNING_GROUP: ServiceRequirement.OPTIONAL,
        RequirementEvent.REMOVED: ServiceRequirement.ORPHAN,
        RequirementEvent.WORKED: ServiceRequirement.REQUIRED,
        RequirementEvent.GROUP_STARTED: ServiceRequirement.REQUIRED,
        RequirementEvent.FAILED_IN_RUNNING_GROUP: ServiceRequirement.OPTIONAL,
    },
    ServiceRequirement.OPTIONAL: {
        RequirementEvent.REMOVED: ServiceRequirement.ORPHAN,
        RequirementEvent.WORKED: ServiceRequirement.REQUIRED,
        RequirementEvent.GROUP_STARTED: ServiceRequirement.REQUIRED,
        RequirementEvent.FAILED_IN_RUNNING_GROUP: ServiceRequirement.OPTIONAL,
    },
    ServiceRequirement.ORPHAN: {
        RequirementEvent.ADDED: ServiceRequirement.REQUIRED,
        RequirementEvent.ADDED_TO_RUNNING_GROUP: ServiceRequirement.OPTIONAL,
        RequirementEvent.REMOVED: ServiceRequirement.ORPHAN,
        RequirementEvent.WORKED: ServiceRequirement.ORPHAN,
        RequirementEvent.GROUP_STARTED: ServiceRequirement.ORPHAN,
        RequirementEvent.FAILED_IN_RUNNING_GROUP: ServiceRequirement.ORPHAN,
    },
}

_BEGIN_EVENT = {
    ServiceAction.START: ServiceEvent.BEGIN_START,
    ServiceAction.PROMOTE: ServiceEvent.BEGIN_PROMOTE,
    ServiceAction.DEMOTE: ServiceEvent.BEGIN_DEMOTE,
    ServiceAction.STOP: ServiceEvent.BEGIN_STOP,
}
_CONFIRM_EVENT = {
    Role.STOPPED: ServiceEvent.CONFIRMED_STOPPED,
    Role.STARTED: ServiceEvent.CONFIRMED_STARTED,
    Role.PROMOTED: ServiceEvent.CONFIRMED_PROMOTED,
}
_ROLE_AFTER = {
    ServiceAction.START: Role.STARTED,
    ServiceAction.PROMOTE: Role.PROMOTED,
    ServiceAction.DEMOTE: Role.STARTED,
    ServiceAction.STOP: Role.STOPPED,
}
_STATUS_DURING = {
    ServiceAction.START: InstanceState.STARTING,
    ServiceAction.PROMOTE: InstanceState.PROMOTING,
    ServiceAction.DEMOTE: InstanceState.DEMOTING,
    ServiceAction.STOP: InstanceState.STOPPING,
    ServiceAction.PROBE: InstanceState.PROBING,
}
_PROBED_ROLE = {
    ObservedState.STOPPED: Role.STOPPED,
    ObservedState.STARTED: Role.STARTED,
    ObservedState.PROMOTED: Role.PROMOTED,
}


class LocalService:
    """One service on this node. Its `LocalGroup` calls the methods that change it."""

    def __init__(self, spec: ServiceSpec, needs_probe: bool) -> None:
        """Create a service that is assumed to be stopped, unless `needs_probe` is set."""
        self.spec = spec
        self.state = ServiceState.STOPPED
        self.observation = ProbeProgress.UNPROBED if needs_probe else ProbeProgress.UNMONITORED
        self.requirement = ServiceRequirement.REQUIRED
        self.action: ServiceAction | None = None
        """The action in progress. Monitors are tracked separately."""
        self.reason = ""
        """The driver's description of the last failure."""
        self.last_error = ""
        """Like `reason`, but kept after the service has recovered, until `hamgr clear`."""
        self.last_error_at: Instant = 0
        self.failed_monitors = 0
        """The consecutive failed monitors that have been tolerated so far (rule 12.13)."""
        self.score = 0
        """The promotion score that the service last reported for this node."""
        self.score_reason = ""
        self.primary_term = 0
        """The term in which a self-electing service has its primary on this node, or 0."""
        self.is_resumable = False
        """The driver reports a suspended primary (rule 32)."""
        self.blocked = False
        """The service exceeded its restart limit and is left as it is until `hamgr clear`."""
        self._was_primary = False
        """The last failure was that of a working primary."""
        self.crash_times: list[Instant] = []
        """When the service last failed after it had worked. This is only displayed."""
        self.cleared_at: Instant = 0
        """The time of the last `hamgr clear`. This is only displayed."""
        self.failure_times: list[Instant] = []
        """The failures that count toward the restart limit, oldest first."""
        self.has_worked = False
        """The service has worked since its last failure. If it has a monitor, one has succeeded."""
        self.retry_at: Instant = 0
        """When to retry a failed stop, or a failed start of an optional service; 0 if none."""
        self.start_at: Instant = 0
        """When a service that is no longer restarted immediately may start again; otherwise 0."""
        self.found_role = Role.STOPPED
        """The role in which the service was last known to be, whatever has failed since."""
        self._new_until: Instant = 0
        self._demote_failed = False
        self._is_stop_precautionary = False
        self._not_installed_for: ServiceAction | None = None
        """The start or promote action that reported that the service is not installed."""

    # Queries

    @property
    def role(self) -> Role:
        """The highest role that the service may currently have."""
        return self.state.role

    @property
    def is_confirmed(self) -> bool:
        """Whether the service is known to work in `role`."""
        return self.state.is_confirmed

    @property
    def is_probed(self) -> bool:
        """Whether the state can be trusted without another probe."""
        return self.observation is not ProbeProgress.UNPROBED

    @property
    def is_orphan(self) -> bool:
        """Whether the service has been removed from the configuration."""
        return self.requirement is ServiceRequirement.ORPHAN

    @property
    def is_optional(self) -> bool:
        """Whether the group can run without this service: it is new or no longer configured."""
        return self.requirement is not ServiceRequirement.REQUIRED

    def is_new(self, now: Instant) -> bool:
        """Return whether a failure of this service must leave the rest of the group running."""
        return self.is_optional or now < self._new_until

    @property
    def may_be_running(self) -> bool:
        """Whether the service is not stopped or has an action in progress."""
        return bool(self.action) or self.state is not ServiceState.STOPPED

    @property
    def passive_role(self) -> Role:
        """The highest role that the service may have without a grant, unless it is in a clone."""
        return self.inactive_role(hosting=True, clone=False)

    @property
    def active_role(self) -> Role:
        """The role of the service on the node where its group is active."""
        return Role.PROMOTED if ServiceAction.PROMOTE in self.spec.actions else Role.STARTED

    @property
    def _start_action(self) -> ServiceAction | None:
        """The first action that brings the service up; None if hamgr only monitors it."""
        return next((action for action in UP_ACTIONS if action in self.spec.actions), None)

    @property
    def status(self) -> InstanceState:
        """The state as shown to operators, such as "promoting", "blocked" or "started"."""
        if self.action:
            return _STATUS_DURING[self.action]
        if not self.is_probed:
            return InstanceState.UNKNOWN
        if self.blocked:
            return InstanceState.BLOCKED
        if not self.is_confirmed:
            return InstanceState.FAILED
        if self.role is Role.STARTED and self._start_action is ServiceAction.PROMOTE:
            return InstanceState.STOPPED  # Nothing runs before the promotion.
        return InstanceState[self.role.name]

    def is_in(self, role: Role) -> bool:
        """Return whether the service is confirmed to be in `role`, with no action in progress."""
        state = self.state
        return state.role is role and state.is_confirmed and not self.action and self.is_probed

    @property
    def is_ready(self) -> bool:
        """Whether the service is a started replica that could report its promotion score."""
        return self.is_in(Role.STARTED) and (
            self.observation is ProbeProgress.MONITORED or not self.spec.monitor_interval
        )

    @property
    def is_proven(self) -> bool:
        """Whether the service works, so that a further successful monitor changes nothing."""
        return (
            self.has_worked
            and self.is_confirmed
            and self.observation is ProbeProgress.MONITORED
            and not (self.failed_monitors or self.is_optional or self.is_suspended or self.action)
        )

    @property
    def is_removable(self) -> bool:
        """Whether the service was removed from the configuration and is verified to be stopped."""
        return self.is_orphan and self.is_in(Role.STOPPED)

    def failures(self, now: Instant) -> int:
        """Return the number of failures within the last `restart_window`."""
        return sum(now - at < self.spec.restart_window for at in self.failure_times)

    @property
    def restart_limit(self) -> int:
        """The number of local restarts: `max_restarts`, or 0 if a restart is useless or unsafe.

        A restarted primary may have lost data, and its replicas would copy the loss (rule 12.18).
        """
        spec = self.spec
        prefers_replica = (
            spec.promotable and spec.on_failure is OnFailure.MOVE and not spec.restart_primary
        )
        if self._not_installed_for or (self._was_primary and prefers_replica):
            return 0
        return spec.max_restarts

    @property
    def is_over_limit(self) -> bool:
        """Whether the service has failed more often than `restart_limit` allows."""
        return len(self.failure_times) > self.restart_limit

    def failures_expire_at(self) -> Instant:
        """Return when the last failure leaves `restart_window`; 0 if within the restart limit."""
        return self.failure_times[-1] + self.spec.restart_window if self.is_over_limit else 0

    @property
    def is_stop_failing(self) -> bool:
        """Whether the service is required and a failed stop is waiting to be retried."""
        return self.retry_at > 0 and not self.is_optional

    @property
    def has_failed(self) -> bool:
        """Whether the service fails to stop, or is down after exceeding its restart limit."""
        return self.is_stop_failing or (
            self.is_probed
            and self.is_over_limit
            and self.spec.on_failure is not OnFailure.IGNORE
            and not self.blocked
            and not self.is_in(self.active_role)
        )

    @property
    def awaits_cleanup(self) -> bool:
        """Whether a failure left the service's state uncertain, and no cleanup has begun."""
        return self.is_probed and not (self.is_confirmed or self.action or self.blocked)

    @property
    def needs_recovery(self) -> bool:
        """Whether a required service is not known to work, and hamgr is able to restart it.

        In a clone, the services after it must then be stopped.
        """
        return (
            self.is_probed
            and not (self.is_confirmed or self.is_optional or self.blocked)
            and bool(self._start_action)
        )

    @property
    def is_suspended(self) -> bool:
        """Whether the service has failed and its restart has been postponed."""
        return self.start_at > 0

    @property
    def _awaits_external_start(self) -> bool:
        """Whether the service has failed and hamgr, which only monitors it, cannot start it."""
        return self.is_suspended and not self._start_action

    def is_unmanaged(self, target: Role) -> bool:
        """Return whether the service must be left as it is instead of being brought to role
        `target`.

        This applies to failed services that are blocked until `hamgr clear`, or that hamgr only
        monitors. Both are still stopped when required.
        """
        return (self.blocked or self._awaits_external_start) and target is not Role.STOPPED

    def inactive_role(self, hosting: bool, clone: bool) -> Role:
        """Return the role that the service should have while its group is not active here."""
        if not hosting or self.is_orphan:
            return Role.STOPPED
        if clone:
            return self.active_role
        return Role.STARTED if self.spec.promotable else Role.STOPPED

    def stop_target(self, restart: bool) -> Role:
        """Return the role in which the service ends when its group stops.

        A promotable service remains a replica, unless it is the one to `restart`. The result never
        exceeds the current role, so a service that was stopped after a failed demotion stays down.
        """
        stays_replica = self.spec.promotable and not self.is_orphan and not restart
        # A replica that was stopped because its demotion failed would otherwise be started again
        # before the group is down.
        return min(Role.STARTED if stays_replica else Role.STOPPED, self.role)

    def next_action(self, target: Role) -> ServiceAction | None:
        """Return the next action toward `target`, or None if the service is there.

        Call `skip_missing_actions` first, or the driver may not implement the returned action.
        """
        if not self.is_probed:
            return ServiceAction.PROBE
        if self.is_confirmed and self.role is target:
            return None
        if self.is_confirmed and self.role < target:
            return ServiceAction.START if self.role is Role.STOPPED else ServiceAction.PROMOTE
        if self.role is Role.STARTED or (
            self._demote_failed and ServiceAction.STOP in self.spec.actions
        ):
            return ServiceAction.STOP
        return ServiceAction.DEMOTE

    def is_due(self, action: ServiceAction, now: Instant) -> bool:
        """Return whether the delay before `action`, if any, has passed."""
        return now >= (self.start_at if action in UP_ACTIONS else self.retry_at)

    def next_retry(self) -> Instant:
        """Return when a delayed action becomes due, or NEVER if no action is delayed."""
        return self.retry_at or (self.start_at if self._start_action else 0) or NEVER

    # Commands

    def skip_missing_actions(self, target: Role) -> None:
        """Move the service toward role `target` past any actions that its driver does not
        implement.

        Such actions count as having succeeded.
        """
        while self.is_probed:
            action = self.next_action(target)
            if not action or action in self.spec.actions:
                return
            self._confirm(_ROLE_AFTER[action])
            if action in UP_ACTIONS and self.role is self.active_role:
                self.reason = ""  # No action result will arrive to clear it.

    def begin(self, action: ServiceAction) -> None:
        """Record that an action other than a monitor has been issued."""
        self.action = action
        self.failed_monitors = 0
        self._is_stop_precautionary &= action not in UP_ACTIONS
        if action is not ServiceAction.PROBE:
            self._change_state(_BEGIN_EVENT[action])
        if action in (ServiceAction.START, ServiceAction.DEMOTE):
            self._observe(ObservationEvent.BECOMING_REPLICA)

    def end(self, ok: bool, reason: str, found: ObservedState) -> bool:
        """Record the result of the action in progress, and return whether it counts as a success.

        A failed stop or demotion counts as a success if the service is not installed and so was
        never started (rule 12.12).
        """
        action, self.action = self.action, None
        assert action is not None
        if found is ObservedState.ABSENT and action in DOWN_ACTIONS:
            ok = ok or self._is_stop_precautionary or self._not_installed_for == self._start_action
        if action is ServiceAction.PROBE:
            if found is ObservedState.UNKNOWN and not self.spec.has_status:
                # Such a driver must tolerate the start of a service that is already running.
                found = ObservedState.STOPPED
            self._end_probe(_PROBED_ROLE.get(found) if ok else None)
        elif ok:
            self._confirm(_ROLE_AFTER[action], works=action in UP_ACTIONS)
        elif action is ServiceAction.DEMOTE:
            self._demote_failed = True
        if not ok or (action is ServiceAction.PROBE and not self.is_confirmed):
            self.reason = reason
        elif action in UP_ACTIONS:
            self.reason = ""
        if found is ObservedState.ABSENT and action in UP_ACTIONS:
            self._not_installed_for = action
        return ok

    def _end_probe(self, role: Role | None) -> None:
        """Apply the role that a probe found. If it found none, assume the highest possible role."""
        # A failed probe confirms no stop. An instance that was started by hand may be running, and
        # the group would start beside it on another node (rule 31.1).
        if role is None:
            self._observe(ObservationEvent.PROBE_FAILED)
            self._change_state(ServiceEvent.PROBE_FAILED)
            if self.active_role is Role.PROMOTED:
                self._change_state(ServiceEvent.FAILED_AS_PRIMARY)
        else:
            self._observe(ObservationEvent.ROLE_FOUND)
            self._change_state(_CONFIRM_EVENT[role])
            self.retry_at = 0
            self.found_role = role
        if self.role is not Role.STOPPED:
            self._not_installed_for = None

    def _confirm(self, role: Role, works: bool = False) -> None:
        """Record that the service is verified to be in `role`.

        `works` means that it got there by coming up, as opposed to being demoted or stopped.
        """
        self._change_state(_CONFIRM_EVENT[role])
        # A demotion also succeeds if nothing was running.
        self.found_role = role if works else min(role, self.found_role)
        self._demote_failed = False
        self.retry_at = 0
        if works:
            self._not_installed_for = None
            if not self.spec.monitor_interval:
                self.has_worked = True
            if role is self.active_role or self.spec.promotable:
                self.update_requirement(RequirementEvent.WORKED)
        # A suspended service gets a fresh restart limit once it is up again. If hamgr only monitors
        # the service, no action will bring it up, so reaching the stopped role is enough.
        if self.is_suspended and (works or (role is Role.STOPPED and not self._start_action)):
            self.failure_times = []
            self.start_at = 0

    def assume_role(self, role: Role) -> None:
        """Accept without a probe that the service is in `role`."""
        self._observe(ObservationEvent.ROLE_FOUND)
        self._confirm(role, works=role is not Role.STOPPED)

    def require_probe(self) -> None:
        """Have the service probed before its next action, if the driver can report its state."""
        if self.spec.has_status:
            self._observe(ObservationEvent.INVALIDATED)

    def require_stop(self) -> None:
        """Treat a service that cannot be probed as possibly running until it is stopped (31.3)."""
        if not self.action:
            self._end_probe(None)
            self._is_stop_precautionary = True
            self.retry_at = 0

    def record_monitor(self, ok: bool) -> None:
        """Record a monitor result. The caller handles a failure separately."""
        self._observe(ObservationEvent.MONITOR_RETURNED)
        self.failed_monitors = 0
        if ok:
            self.has_worked = True
            self.update_requirement(RequirementEvent.WORKED)
            if self._awaits_external_start:
                self.assume_role(self.role)

    def record_error(self, error: str, now: Instant) -> None:
        """Keep the description of a failure for display."""
        self.last_error = error
        self.last_error_at = now

    def tolerate_failed_monitor(self, timed_out: bool) -> bool:
        """Count a failed monitor, and return whether too few have failed in a row to act."""
        spec = self.spec
        limit = max(spec.monitor_fall, spec.monitor_fall_on_timeout if timed_out else 0)
        if not spec.monitor_interval or self.failed_monitors + 1 >= limit:
            return False
        self.failed_monitors += 1
        return True

    def record_score(self, score: int, reason: str, primary_term: int) -> None:
        """Store the promotion score that the service reported, its explanation, and its term."""
        self.primary_term = primary_term
        self.score = score
        self.score_reason = reason

    def record_failure(self, now: Instant, *, is_primary: bool) -> int:
        """Count a failure, and return the number of failures that count toward the limit.

        Earlier failures do not expire unless the service has worked since. Otherwise a service
        whose actions take longer than `restart_window` to time out would be restarted forever.
        """
        earlier = self.failure_times if self.has_worked else [now] * len(self.failure_times)
        earlier = [at for at in earlier if now - at < self.spec.restart_window]
        self.failure_times = [*earlier, now]
        if self.has_worked:
            self.crash_times = [*self.crash_times[-CRASHES_MAX:], now]
        self.has_worked = False
        self._was_primary = is_primary
        return len(self.failure_times)

    def mark_failed(self, reason: str, found: ObservedState) -> None:
        """Record that the service no longer works, although parts of it may still be running."""
        as_primary = found is ObservedState.PROMOTED
        if as_primary:
            self.found_role = Role.PROMOTED
        self._change_state(ServiceEvent.FAILED_AS_PRIMARY if as_primary else ServiceEvent.FAILED)
        self.reason = reason

    def ignore_failure(self, reason: str) -> None:
        """Apply `on_failure = "ignore"`: keep the reason for display, and assume that all works."""
        self.assume_role(self.role)
        self.reason = reason

    def apply_failure_policy(self, group_is_active: bool) -> None:
        """Set `blocked` according to `on_failure`, after the restart limit has been exceeded."""
        policy = self.spec.on_failure
        self.blocked = policy is OnFailure.BLOCK or (group_is_active and policy is OnFailure.FENCE)

    def delay_retry(self, until: Instant) -> None:
        """Retry the action that just failed at `until`."""
        self.retry_at = until

    def suspend(self, until: Instant) -> None:
        """Do not start the service before `until`; 0 allows an immediate restart."""
        self.start_at = until

    def allow_start(self, now: Instant) -> None:
        """Let a service whose restart was postponed after failures start now."""
        self.start_at = min(self.start_at, now)

    def begin_new_period(self, now: Instant) -> None:
        """Make `is_new` true for NEW_SERVICE_PERIOD plus the monitor's detection time.

        A promotable service is exempt, because a failed primary must not be restarted (rule 12.18).
        """
        spec = self.spec
        if not spec.promotable:
            self._new_until = now + NEW_SERVICE_PERIOD + spec.monitor_fall * spec.monitor_interval

    def on_group_start(self) -> None:
        """Include the service in a start of its group, even if it was blocked (rule 10.7)."""
        self.blocked = False
        self.start_at = self._new_until = 0
        self.update_requirement(RequirementEvent.GROUP_STARTED)

    def on_group_stopped(self) -> None:
        """Let the recorded failures expire, since the service is no longer being restarted."""
        self.has_worked = True
        self.start_at = 0

    def clear(self, now: Instant) -> None:
        """Forget all failures and delays, and unblock the service (`hamgr clear`)."""
        self.failure_times = []
        self.crash_times = []
        self.cleared_at = now
        self.blocked = False
        self.reason = self.last_error = ""
        self.retry_at = self.start_at = 0

    def update_requirement(self, event: RequirementEvent) -> None:
        """Update whether the service is required, optional or removed after `event`."""
        self.requirement = next_state(REQUIREMENT_TRANSITIONS, self.requirement, event)

    def _change_state(self, event: ServiceEvent) -> None:
        self.state = next_state(SERVICE_TRANSITIONS, self.state, event)

    def _observe(self, event: ObservationEvent) -> None:
        self.observation = next_state(OBSERVATION_TRANSITIONS, self.observation, event)


def advance_services(
    services: list[LocalService],
    target_of: Callable[[LocalService], Role],
    is_due: Callable[[LocalService, ServiceAction], bool],
) -> tuple[LocalService, ServiceAction] | None:
    """Return the next (service, action) that brings a group's services to their desired roles.

    Services that must stop come first, in reverse order. The others follow in configuration order.
    Actions that a driver does not implement count as done. Returns None if no action is due.

    A required service whose action is not due delays all services after it. An optional service
    delays only other optional ones. A new service thus waits until the services removed from the
    configuration have stopped, which matters if it is one of them under a new name.
    """
    stopping = [service for service in reversed(services) if target_of(service) is Role.STOPPED]
    optional_must_wait = False
    for queue in (stopping, services):
        for service in queue:
            target = target_of(service)
            if target is Role.STOPPED and queue is not stopping:
                continue
            if service.is_unmanaged(target) or (optional_must_wait and service.is_optional):
                continue
            service.skip_missing_actions(target)
            action = service.next_action(target)
            if not action:
                continue
            if is_due(service, action):
                return service, action
            if not service.is_optional:
                break
            optional_must_wait = True
    return None


def merge_services(
    spec: GroupSpec, current: Iterable[LocalService] = (), group_is_up: bool = False
) -> list[LocalService]:
    """Apply a group's configuration to its `current` services, and return the new list.

    The configured services come first, in order, and keep their state. Services that are no longer
    configured follow as orphans.
    """
    previous = {service.spec.name: service for service in current}
    is_running = group_is_up or any(service.may_be_running for service in previous.values())
    configured = []
    for service_spec in spec.services:
        service = previous.pop(service_spec.name, None)
        is_added = service is None or service.is_orphan
        if service is None:
            service = LocalService(service_spec, service_spec.promotable or spec.clone)
        if is_added and is_running and not service.is_in(service.active_role):
            service.update_requirement(RequirementEvent.ADDED_TO_RUNNING_GROUP)
        elif is_added:
            service.update_requirement(RequirementEvent.ADDED)
        service.spec = service_spec
        configured.append(service)
    for orphan in previous.values():
        orphan.update_requirement(RequirementEvent.REMOVED)
    # Orphans stay in the list, because nothing else would ever stop them (rule 11.4).
    return [*configured, *previous.values()]


class MonitorSchedule:
    """The due times and running monitors of a group's services, at most one run per service."""

    def __init__(self) -> None:
        self._due: dict[ServiceName, Instant] = {}
        """When each service is monitored next; NEVER while its monitor is running."""
        self._running: dict[int, LocalService] = {}
        self._began: dict[ServiceName, Instant] = {}

    @property
    def runs(self) -> list[int]:
        """The run IDs of the monitors in progress."""
        return list(self._running)

    def service(self, run: int) -> LocalService | None:
        """Return the service of a monitor in progress, or None if the run is not a current one."""
        return self._running.get(run)

    def is_running(self, service: LocalService) -> bool:
        """Return whether a monitor of the service is in progress."""
        return self._due.get(service.spec.name) == NEVER

    def is_due(self, service: LocalService, now: Instant) -> bool:
        """Return whether a monitor of the service should begin now."""
        return now >= self._due.get(service.spec.name, NEVER)

    def wake(self) -> Instant:
        """Return when the next monitor is due, or NEVER."""
        return min(self._due.values(), default=NEVER)

    def schedule(self, service: LocalService, now: Instant) -> None:
        """Schedule the next monitor, or unschedule a service that is not to be monitored.

        A new replica is monitored immediately, because its node cannot become the successor before
        the replica has reported a score.
        """
        interval = service.spec.monitor_interval
        is_running = service.role is not Role.STOPPED and (
            service.is_confirmed or service.is_unmanaged(service.role)
        )
        if not interval or not is_running or service.is_orphan or service.blocked:
            self._due.pop(service.spec.name, None)
        elif service.spec.promotable and service.is_in(Role.STARTED) and not service.is_ready:
            self._due[service.spec.name] = now
        else:
            self._due[service.spec.name] = now + interval

    def schedule_if_missing(self, service: LocalService, now: Instant) -> None:
        """Schedule a service's next monitor unless one is already scheduled or running."""
        if service.spec.name not in self._due:
            self.schedule(service, now)

    def schedule_now(self, service: LocalService) -> None:
        """Make a monitor due now if the driver can report the state, even without an interval."""
        if service.spec.has_status and service.is_confirmed and not self.is_running(service):
            self._due[service.spec.name] = 0

    def restart(self, services: Iterable[LocalService], now: Instant) -> None:
        """Discard all scheduled and running monitors, and schedule new ones for `services`."""
        self.clear()
        for service in services:
            self.schedule(service, now)

    def has_timed_out(self, service: LocalService, now: Instant) -> bool:
        """Return whether the latest monitor used up its time. Drivers may give up early."""
        return now - self._began[service.spec.name] >= service.spec.monitor_timeout * 9 // 10

    def begin(self, run: int, service: LocalService, now: Instant) -> None:
        """Record that a monitor has been issued."""
        self._began[service.spec.name] = now
        self._due[service.spec.name] = NEVER
        self._running[run] = service

    def end(self, run: int) -> LocalService | None:
        """Finish a monitor run and return its service, or None if the run is not a current one."""
        return self._running.pop(run, None)

    def drop(self, service: LocalService) -> None:
        """Unschedule a service, and discard the result of its running monitor."""
        self._due.pop(service.spec.name, None)
        self._running = {run: other for run, other in self._running.items() if other is not service}

    def clear(self) -> None:
        """Unschedule all services, and discard the results of the running monitors."""
        self._due.clear()
        self._running.clear()

    def repeat_running(self) -> None:
        """Discard the results of the running monitors, and make those monitors due again."""
        self._due |= {service.spec.name: 0 for service in self._running.values()}
        self._running.clear()
