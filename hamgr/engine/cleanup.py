"""Decisions about the cleanup before each incarnation (rules 21 and 22).

A new incarnation holds no grant, so everything that needs a grant must be removed first. Groups
in maintenance are exempt. The agent, the simulator and the scenario tests share these functions.
"""

from hamgr.engine.deadlines import GRACE
from hamgr.model.spec import ClusterSpec, GroupSpec, ServiceSpec
from hamgr.model.types import (
    Duration,
    ObservedState,
    Role,
    ServiceAction,
)

_CLEANUP_ACTIONS = (ServiceAction.PROBE, ServiceAction.DEMOTE, ServiceAction.STOP)

ANSWER_GRACE: Duration = GRACE
"""How long after its timeout a cleanup waits for an action, as the engine does (rule 27)."""


def target_role(group: GroupSpec, service: ServiceSpec, *, is_orphan: bool = False) -> Role | None:
    """Return the highest role that a service may keep during the agent's startup cleanup.

    None means that the service is left alone, as in a clone. Replicas keep running too, because
    they need no grant. A service that was removed from the configuration (`is_orphan`) is always
    stopped.
    """
    if is_orphan:
        return Role.STOPPED
    if group.clone:
        return None
    return Role.STARTED if service.promotable else Role.STOPPED


def is_clean(state: ObservedState | None, target: Role) -> bool:
    """Return whether a service that a probe found in `state` needs no action to reach `target`."""
    return state is ObservedState.STOPPED or (
        state is ObservedState.STARTED and target is Role.STARTED
    )


def cleanup_actions(service: ServiceSpec, target: Role) -> tuple[ServiceAction, ...]:
    """Return the actions, in order, that bring a service from any role down to `target`."""
    wanted = (
        (ServiceAction.DEMOTE,)
        if target is Role.STARTED
        else (ServiceAction.DEMOTE, ServiceAction.STOP)
    )
    return tuple(action for action in wanted if action in service.actions)


def may_be_in_place(group: GroupSpec | None, *, has_address: bool, rebooted: bool) -> bool:
    """Return whether a group that was in maintenance here may still be running (rule 22).

    Services keep running even if an operator has removed the VIPs, so only a reboot proves that
    they are gone. `group` is None if the configuration no longer contains the group.
    """
    if has_address:
        return True
    if group is None or rebooted:
        return False
    return bool(group.services) or not group.has_addresses


def kill_delay(stop_within: Duration) -> Duration:
    """Return how long a group's services may take to stop before they are killed (rule 14).

    The last tenth of `stop_within` is left for the kernel to end the processes.
    """
    return stop_within * 9 // 10


def max_service_time(spec: ClusterSpec) -> Duration:
    """Return the longest time that cleaning up one group, or any single action, may take.

    The result follows from the configured timeouts. It is 0 if there are no services.
    """
    group_times = (
        sum(
            service.timeout(action)
            for service in group.services
            for action in (
                *service.actions,
                *((ServiceAction.PROBE,) if service.has_status else ()),
            )
            if action in _CLEANUP_ACTIONS
        )
        for group in spec.groups
    )
    action_times = (
        service.timeout(action)
        for group in spec.groups
        for service in group.services
        for action in (*service.actions, ServiceAction.MONITOR)
    )
    return max((*group_times, *action_times), default=0)
