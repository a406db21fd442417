"""Describes the local groups for heartbeats and status output. Nothing here changes state."""

from hamgr.engine.dependencies import would_wait
from hamgr.engine.grants import own_grants
from hamgr.engine.group import AddressState, LocalGroup
from hamgr.engine.managed_group import Groups, ManagedGroup
from hamgr.engine.service import LocalService
from hamgr.engine.unexpected_instances import relayed_stray
from hamgr.engine.view import ClusterView
from hamgr.model.heartbeat import REASON_MAX, GroupReport
from hamgr.model.reasons import Code, Reason, truncate
from hamgr.model.records import UNPLANNED
from hamgr.model.spec import MANDATORY
from hamgr.model.types import SECOND, Instant, Maintenance, OnFailure, Phase, Role

DISK_PENALTY = 1
"""Ranks a node whose state disk has failed below otherwise equal nodes (rule 18.14). It is small so
that it never outweighs a promotion score: the node can still take over."""
REHEARSAL_PENALTY = 100 * MANDATORY
"""Outweighs all preferences and promotion scores, but leaves the node eligible (rule 36.7)."""
SLOW_SECONDS = (1, 10, 60, 600, 3600)
"""Durations at which a slow step is reported. They are coarse so that heartbeats rarely change."""


def build_report(
    group: ManagedGroup, groups: Groups, view: ClusterView, now: Instant
) -> GroupReport | None:
    """Return the heartbeat entry for a group, or None if there is nothing to report.

    Peers read a missing entry as: this node could run the group, but does not, has no grant, and
    has no scores for it.
    """
    local = group.local
    eligibility = group.eligibility
    plan = view.planned.get(group.name, UNPLANNED)
    ineligibility = eligibility.ineligibility(now)
    score = eligibility.promotion_score
    health = eligibility.dampener.score - (DISK_PENALTY if view.disk_failed else 0)
    # Otherwise a working group would fail back to a node that has yet to find the same fault.
    if group.name in view.failed_rehearsals and not local.is_active:
        health -= REHEARSAL_PENALTY
    unexpected = unexpected_instance(local) or relayed_stray(group.name, view)
    probe_pending = plan.maintenance is Maintenance.ON and _is_probe_pending(local)
    stray = local.stray_state()
    draining = _draining(local) if view.is_standby() else None
    if not (
        local.is_active
        or local.spec.clone
        or group.grants.released
        or ineligibility
        or score
        or health
        or group.follower.primary_term
        or unexpected
        or probe_pending
        or stray
        or draining
        or own_grants(view, plan)
    ):
        return None
    is_successor = plan.successor is not None and plan.successor.node == view.node
    waiting = group.wait_reason is not None or (
        is_successor and not local.is_active and would_wait(local.spec, groups, view.spec)
    )
    # An entry has room for one reason. A failed or unconfirmed stop keeps the group down in the
    # whole cluster, so it takes precedence over this node's ineligibility.
    if unexpected:
        reason: Reason | None = unexpected
    elif draining and not group.stop_wait:
        reason = draining
    elif ineligibility and not (local.stop_failure or group.stop_wait):
        reason = ineligibility
    else:
        reason = group_problem(group, now)
    return GroupReport(
        group=group.name,
        epoch=local.epoch,
        released=group.grants.released,
        eligible=ineligibility is None,
        armed=group.maintenance.reports_armed(plan),
        up=local.is_up(),
        failed=eligibility.is_last_resort_only(now),
        score=score,
        health=health,
        reason=truncate(reason, REASON_MAX) if reason else None,
        waiting=waiting,
        probe_pending=probe_pending,
        stop_failed=local.stop_failure is not None,
        replica_starting=eligibility.is_replica_starting(),
        unsettled=local.spec.clone and ineligibility is None and eligibility.dampener.is_unsettled,
        primary_term=group.follower.primary_term,
        switching_over=group.follower.is_switching_over,
        stray=stray,
        resumable=any(service.is_resumable for service in local.services),
        prepared=group.preparation.order.revision if group.preparation.order else 0,
        readiness=group.preparation.readiness,
    )


def _draining(local: LocalGroup) -> Reason | None:
    """Return a reason while a clone or replica that must stop may still be running (rule 11.8)."""
    if local.is_active or local.hosting or local.mode.is_frozen:
        return None
    running = [service for service in local.services if service.may_be_running]
    for service in running:
        if service.retry_at and service.reason:
            return Code.NO_STOP(service=service.spec.name, detail=service.reason)
    return Code.DRAINING() if any(service.action for service in running) else None


def has_orphans(groups: Groups) -> bool:
    """Return whether a removed group or service still has to be probed or stopped on this node."""
    return any(_has_orphans(group.local) for group in groups.values())


def _has_orphans(local: LocalGroup) -> bool:
    if local.is_unconfigured and (
        local.is_active or not all(service.is_in(Role.STOPPED) for service in local.services)
    ):
        return True
    return any(service.is_orphan for service in local.services)


def unexpected_instance(local: LocalGroup) -> Reason | None:
    """Return a reason if a service is running or promoted here although its group is not active.

    Either the end of maintenance has not ruled the service out (rules 22.7, 31.4), or its stop is
    failing. Replicas and clones are expected to run, and yield None.
    """
    if local.is_active or local.spec.clone:
        return None
    for service in local.services:
        if not service.is_probed or service.is_orphan:
            continue
        if service.role <= service.passive_role:
            continue
        if local.mode.is_end_requested and service.is_confirmed and service.spec.has_status:
            return Code.STRAY(service=service.spec.name, state=service.status.value)
        if service.retry_at and not local.mode.is_frozen:
            return Code.STRAY_NO_STOP(service=service.spec.name, detail=service.reason)
    for service in local.stray_services() if local.mode.is_end_requested else ():
        if service.is_probed and (service.spec.has_status or service.retry_at):
            return Code.STATE_UNKNOWN(service=service.spec.name, detail=service.reason)
    return None


def _is_probe_pending(local: LocalGroup) -> bool:
    """Return whether this node has yet to verify that no service was started here by hand.

    This check precedes the end of a group's maintenance (rules 22.7, 31.3).
    """
    if not local.mode.is_frozen or local.spec.clone:
        return False
    return bool(unexpected_instance(local) or local.stray_services()) or any(
        (service.spec.has_status or local.is_verified_by_stop(service))
        and not (local.mode.is_end_requested and service.is_probed)
        for service in local.services
    )


def group_problem(group: ManagedGroup, now: Instant) -> Reason | None:
    """Return why a group is waiting, failing or slow on this node, or None."""
    if wait := group.wait_reason or group.stop_wait:
        return Code.WAITS(cause=wait)
    local = group.local
    if not local.is_active:
        return None
    if local.awaits_election and (awaited := local.self_electing_service) is not None:
        return Code.AWAITS_ELECTION(service=awaited.spec.name)
    failure = None
    for service in local.services:
        if service.blocked and not local.stop_failure:
            return Code.IS_BLOCKED(service=service.spec.name, detail=service.reason)
        if service.blocked and service.spec.on_failure is OnFailure.FENCE:
            return Code.WANTS_FENCING(service=service.spec.name, detail=service.reason)
        if failure is None and service.reason and not service.is_confirmed:
            failure = _service_problem(service, local)
    if local.is_steady:
        failure = failure or group.preparation.refusal
        dampener = group.eligibility.dampener
        is_dampened = dampener.exclusion is not None and dampener.failure is None
        return failure or (Code.DAMPENED(cause=dampener.exclusion) if is_dampened else None)
    if local.stop_failure:
        return local.stop_failure
    failure = local.failure_reason or failure
    slow_step = _slow_step(local, now)
    if failure and slow_step:
        return Code.BOTH(first=failure, second=slow_step)
    return failure or slow_step


def _service_problem(service: LocalService, local: LocalGroup) -> Reason:
    name = service.spec.name
    detail = service.reason
    if not service.is_orphan:
        return Code.FAILED(service=name, detail=detail)
    new = [other.spec.name for other in local.services if other.is_optional and not other.is_orphan]
    if new:
        return Code.ORPHAN_BLOCKS(waiting=", ".join(new), service=name, detail=detail)
    return Code.ORPHAN(service=name, detail=detail)


def _slow_step(local: LocalGroup, now: Instant) -> Reason | None:
    """Return a message if one action of a group's start or stop has run for a second or more."""
    elapsed = now - local.step_since
    seconds = max((limit for limit in SLOW_SECONDS if elapsed >= limit * SECOND), default=0)
    if not seconds:
        return None
    for service in local.services:
        if service.action:
            return Code.SLOW(service=service.spec.name, state=service.status.value, seconds=seconds)
    if local.phase is Phase.STARTING:
        # If a service is down, the group is only pausing before its next attempt.
        services_are_up = local.addresses is not AddressState.PRESENT and all(
            service.is_in(service.active_role) or service.spec.after_vips
            for service in local.services
        )
        if local.spec.has_addresses and services_are_up:
            return Code.SLOW_VIPS(action="adding", seconds=seconds)
    elif local.addresses is not AddressState.ABSENT:
        return Code.SLOW_VIPS(action="removing", seconds=seconds)
    return None
