"""Decides which nodes must be fenced, and when a start must wait for a stop (rules 13 and 14).

A node needs fencing if its grant ended without a confirmed stop and the group requires fencing, if
it reports that a stop has failed, or if an operator requests it. The functions here add entries to
the `FenceIntents` that `hamgr.engine.fencing` then executes.
"""

from hamgr.engine.fencing import FenceIntent, FenceIntents, Fencing
from hamgr.engine.view import (
    ClusterView,
    is_stop_confirmed,
    is_stop_failed,
    unplanned_stop_failures,
)
from hamgr.model.effects import Effect, Log
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, Grant, GroupPlan
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    MILLISECOND,
    NEVER,
    STOP_RETRY,
    Duration,
    Epoch,
    GroupName,
    Instant,
    Maintenance,
    NodeName,
    RequestKind,
    RequestState,
    Stray,
)


class UncleanGrants:
    """Delays a group's start until it is certainly stopped on nodes that never confirmed a stop."""

    def __init__(self) -> None:
        self._since: dict[Epoch, Instant] = {}
        """For each unclean epoch, the time from which `stop_within` is counted."""
        self.wake: Instant = NEVER
        """When the next `stop_within` wait ends."""

    def resolve(
        self,
        spec: GroupSpec,
        unclean: tuple[Grant, ...],
        view: ClusterView,
        intents: FenceIntents,
        now: Instant,
    ) -> tuple[list[Effect], Reason | None]:
        """Decide whether a group's start must wait for former nodes that have not confirmed a stop.

        For each such node in `unclean`, request fencing or wait for the group's `stop_within` time.
        Returns the messages to log and the reason to keep waiting, which is None once the group may
        start.
        """
        self.wake = NEVER
        effects: list[Effect] = []
        wait: Reason | None = None
        for grant in unclean:
            is_confirmed = is_stop_confirmed(grant, spec.name, view)
            if is_confirmed and not view.may_survive_reboot(grant, spec.name):
                continue
            is_new = grant.epoch not in self._since
            since = self._since.setdefault(grant.epoch, _wait_start(grant, view, now))
            stop_failed = is_stop_failed(grant, spec.name, view)
            needs_fencing = not is_confirmed and (spec.fencing_required or stop_failed)
            message = None
            if (
                needs_fencing
                and not stop_failed
                and _is_still_stopping(grant, spec.name, view, now)
            ):
                wait = wait or Code.STILL_STOPPING(node=grant.node)
            elif needs_fencing:
                # A holder that has stalled, or failed to stop, may still run its services although
                # its lease has expired. Only fencing keeps them from running on two nodes
                # (rule 13.1).
                reason = Code.MAY_STILL_RUN(group=spec.name)
                if grant.node != view.node:  # The voters fence this node's earlier boot (26.5).
                    _add_intent(intents, grant, reason, view.timing.interval, view, now)
                message = Code.WAITING_FOR_FENCING(peer=grant.node)
                wait = Code.UNFENCED(node=grant.node)
            elif now < since + spec.stop_within:
                # An expired lease removes only the VIPs at once. The services of a stalled holder
                # run until its deadman kills them, and would overlap with this start (rule 14.5).
                self.wake = min(self.wake, since + spec.stop_within)
                wait_ms = spec.stop_within // MILLISECOND
                message = Code.WAITING_FOR_STOP(peer=grant.node, wait_ms=wait_ms)
                wait = wait or Code.STOP_UNCONFIRMED(node=grant.node)
            if is_new and message is not None:
                effects.append(Log(reason=message, group=spec.name, node=view.node))
        return effects, wait


def _wait_start(grant: Grant, view: ClusterView, now: Instant) -> Instant:
    """Return the time from which to wait for a group to stop on the node that ran it.

    This is when that node was first seen to be declared dead, or else `now` (protocol rule 14.5).
    """
    death = view.deaths.get(grant.node)
    return death[1] if death is not None and death[0] >= grant.lease_id else now


def _is_still_stopping(grant: Grant, group: GroupName, view: ClusterView, now: Instant) -> bool:
    """Return whether the node that ran a group is reachable and has not finished stopping it.

    Such a node will report either a completed or a failed stop, so it is not fenced yet (protocol
    rule 13.2).
    """
    report = view.report(grant, group)
    return (
        view.detector.is_reachable(grant.node, now)
        and report is not None
        and report.epoch == grant.epoch
        and not view.is_replaced(grant)
    )


def request_for_stop_failures(
    intents: FenceIntents,
    group: GroupName,
    plan: GroupPlan,
    fencing: Fencing,
    view: ClusterView,
    now: Instant,
    *,
    own_stop_failed: bool,
) -> None:
    """Request fencing of the nodes that failed to stop a group that this node is to run (13.5).

    `own_stop_failed` means that a stop has also failed on this node, so it may be fenced itself.
    """
    for grant in (plan.holder, *plan.revoked, *plan.unclean):
        if grant is None:
            continue
        report = view.report(grant, group)
        if report is None or not report.stop_failed or report.epoch != grant.epoch:
            continue
        is_report_current = view.detector.is_reachable(grant.node, now) or (
            _may_be_losing_power(grant, fencing, view, now)
        )
        if (
            is_report_current
            and plan.maintenance is Maintenance.OFF
            and fencing.devices(grant.node)
            and _next_holder(group, plan, grant.node, view) == view.node
        ):
            reason = Code.STOP_FAILED_THERE(group=group, cause=report.reason)
            delay = _stop_failure_delay(grant.node, view, now, own_stop_failed)
            _add_intent(intents, grant, reason, delay, view, now)


def request_for_strays(
    intents: FenceIntents, group: GroupName, plan: GroupPlan, view: ClusterView, now: Instant
) -> None:
    """As the holder, request fencing of the nodes that cannot stop a stray instance (31.7)."""
    if plan.holder is None or plan.holder.node != view.node:
        return
    for node in plan.strays if plan.maintenance is Maintenance.OFF else ():
        heartbeat = view.detector.last_heartbeat(node, now)
        report = heartbeat.report(group) if heartbeat is not None else None
        if heartbeat is not None and report is not None and report.stray is Stray.RUNNING:
            reason = Code.STOP_FAILED_THERE(group=group, cause=report.reason)
            # The target may have the same reason to fence this node for another group (13.14).
            delay = STOP_RETRY + _stop_failure_delay(node, view, now, own_stop_failed=True)
            intents.setdefault(
                node, FenceIntent(heartbeat.lease_id, is_first=True, reason=reason, delay=delay)
            )


def _stop_failure_delay(
    target: NodeName, view: ClusterView, now: Instant, own_stop_failed: bool
) -> Duration:
    """Return how long to wait before fencing a node whose stop has failed (rules 13.10, 13.14).

    Several such nodes are fenced one at a time in order of name, because each fence may cost the
    majority. If two nodes must fence each other, the second by name lets the first one begin.
    """
    timeout = view.timing.failure_timeout
    earlier_targets = sum(
        heartbeat.sender < target and any(report.stop_failed for report in heartbeat.groups)
        for heartbeat in view.detector.reachable_heartbeats(now)
    )
    delay = (1 + earlier_targets) * timeout
    if own_stop_failed and target < view.node:
        delay += 3 * timeout // 2
    return delay


def _may_be_losing_power(grant: Grant, fencing: Fencing, view: ClusterView, now: Instant) -> bool:
    """Return whether a peer may have become unreachable because this node is powering it off.

    The fencing must continue in that case. The voters must agree that the peer has failed, or it
    must have been unreachable too briefly for them to notice.
    """
    if grant.node not in fencing.jobs:
        return False
    peer = view.detector.peers.get(grant.node)
    is_recent = peer is not None and now < peer.suspect_at + view.timing.failure_timeout
    return is_recent or bool(view.evicted_by(grant.node, grant.lease_id, now))


def request_as_voter(
    intents: FenceIntents,
    view: ClusterView,
    fencing: Fencing,
    now: Instant,
    *,
    own_stop_failed: bool,
) -> None:
    """If this node is a voter, add to `intents` the nodes that any voter may fence.

    These are the nodes that an operator wants fenced, and those that a peer needs fenced to take
    over a group. The latter are left out if a stop has failed on this node.
    """
    if view.node in view.voters.names:
        _request_for_operator(intents, view, now)
        if not own_stop_failed:
            _request_as_fallback(intents, view, fencing, now)


def _request_for_operator(intents: FenceIntents, view: ClusterView, now: Instant) -> None:
    """Request the fences that operators have asked for (rule 13.24).

    A node without ZooKeeper takes no part, because it would not see a request being refused.
    """
    if view.zk_problem():
        return
    targets = [
        request.node
        for request, _ in view.requests.values()
        if request.kind == RequestKind.FENCE
        and request.state == RequestState.OPEN
        and request.generation
        and request.node in view.members
        and view.members[request.node].record.incarnation <= request.incarnation
    ]
    for node in targets:
        if node == view.node:
            continue
        # If two nodes must fence each other, the second by name waits (rule 13.14). Even the first
        # waits briefly, because a simultaneous request for this node may not have been read yet.
        must_yield = view.node in targets and node < view.node
        delay = 3 * view.timing.failure_timeout if must_yield else view.timing.interval
        is_first = first_fencing_voter(node, view, now) == view.node
        intent = FenceIntent(
            view.members[node].record.lease_id, is_first, Code.OPERATOR_REQUEST(), delay
        )
        intents.setdefault(node, intent).is_manual = True


def _request_as_fallback(
    intents: FenceIntents, view: ClusterView, fencing: Fencing, now: Instant
) -> None:
    """Add to `intents` the nodes that must be fenced before a peer can take over a group.

    That peer normally does the fencing, but it may be unable to reach the fence devices. The voters
    then try in turn (protocol rule 13.13).
    """
    if view.plan is None:
        return
    fenceable = {node for device in view.spec.devices for node in device.nodes}
    fenceable -= {view.node, *intents}
    for spec in view.spec.groups:
        plan = view.planned.get(spec.name, UNPLANNED)
        if plan.maintenance is not Maintenance.OFF:
            continue
        unplanned = unplanned_stop_failures(spec.name, view, now)
        for grant in (plan.holder, *plan.revoked, *plan.unclean, *unplanned):
            if (
                grant is not None
                and grant.node in fenceable
                and _keeps_group_down(grant, spec, plan, view, fencing, now)
            ):
                is_first = view.spec.is_sparse and is_first_fencer(grant.node, view, now)
                reason = Code.MAY_STILL_RUN(group=spec.name)
                intents[grant.node] = FenceIntent(
                    grant.lease_id, is_first, reason, view.timing.failure_timeout
                )


def _keeps_group_down(
    grant: Grant,
    spec: GroupSpec,
    plan: GroupPlan,
    view: ClusterView,
    fencing: Fencing,
    now: Instant,
) -> bool:
    """Return whether the group cannot run elsewhere until `grant.node` has been fenced."""
    if is_stop_confirmed(grant, spec.name, view):
        return False
    if not view.detector.is_reachable(grant.node, now) or view.is_replaced(grant):
        has_ended = grant in plan.unclean or _may_be_losing_power(grant, fencing, view, now)
        return has_ended and (spec.fencing_required or is_stop_failed(grant, spec.name, view))
    report = view.report(grant, spec.name)
    if report is None or not report.stop_failed or report.epoch != grant.epoch:
        return False
    heartbeat = view.detector.last_heartbeat(grant.node, now)
    if heartbeat is not None and any(fence.in_progress for fence in heartbeat.fences):
        return False  # Let the node finish fencing its own target and powering it on.
    # A node without a lease serves no clients, and a reboot makes it a candidate again. It is
    # therefore fenced even if no other node is waiting for the group (rule 13.5).
    return (
        grant not in (*plan.grants, *plan.unclean)
        or (heartbeat is not None and heartbeat.expired)
        or plan.handover
        or bool(_next_holder(spec.name, plan, grant.node, view))
    )


def _add_intent(
    intents: FenceIntents,
    grant: Grant,
    reason: Reason,
    delay: Duration,
    view: ClusterView,
    now: Instant,
) -> None:
    """Record in `intents` that `grant.node` must be fenced, merging with an existing entry."""
    is_first = is_first_fencer(grant.node, view, now)
    intent = intents.setdefault(grant.node, FenceIntent(grant.lease_id, is_first, reason, delay))
    intent.lease_id = max(intent.lease_id, grant.lease_id)
    intent.delay = min(intent.delay, delay)
    intent.is_first |= is_first


def is_first_fencer(target: NodeName, view: ClusterView, now: Instant) -> bool:
    """Return whether this node is the first in line to fence `target` (protocol rule 13.12).

    The nodes that take over groups from `target` line up in the order of those groups. In a large
    cluster they may not exchange heartbeats, so the first reachable voter is chosen instead.
    """
    # If every waiting node began the fence, several would operate the same device at once.
    if view.spec.is_sparse:
        return first_fencing_voter(target, view, now) == view.node
    for group, plan in view.planned.items():
        next_holder = _next_holder(group, plan, target, view)
        if next_holder == view.node:
            return True
        heartbeat = view.detector.last_heartbeat(next_holder, now)
        if next_holder and heartbeat is not None and not heartbeat.expired:
            return False
    return True


def first_fencing_voter(target: NodeName, view: ClusterView, now: Instant) -> NodeName:
    """Return the first reachable voter other than `target`, or an empty string if there is none."""
    for voter in view.voters.names:
        if voter != target and (voter == view.node or view.detector.is_reachable(voter, now)):
            return voter
    return ""


def _next_holder(
    group: GroupName, plan: GroupPlan, target: NodeName, view: ClusterView
) -> NodeName:
    """Return the node that needs `target` fenced to run the group, or an empty string."""
    spec = view.spec.group(group)
    holder = plan.holder
    grants = [
        grant
        for grant in (holder, *plan.revoked, *plan.unclean)
        if grant is not None and grant.node == target
    ]
    if spec is None or not grants:
        return ""
    if not spec.fencing_required and not any(is_stop_failed(each, group, view) for each in grants):
        return ""
    waiting = plan.successor if holder is not None and holder.node == target else holder
    return waiting.node if waiting is not None and waiting.node != target else ""
