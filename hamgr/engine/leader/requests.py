"""Process operator requests, including entering and leaving maintenance (rules 12, 13, 22 to 24).

A request stays open in ZooKeeper until it is done or refused. Its handler runs in every planning
step and derives the progress from the plan, so a new leader can continue the request.
"""

from collections.abc import Callable, Iterator

from msgspec import Struct, field
from msgspec.structs import replace

from hamgr.engine.fence_intents import first_fencing_voter
from hamgr.engine.following import elected_node
from hamgr.engine.leader import operations, stop_orders
from hamgr.engine.leader.draft import LIVE_STATES, Draft, standby_after_fencing
from hamgr.engine.leader.election import is_majority_reachable, unreachable_and_confirmed_down
from hamgr.engine.leader.inputs import nodes_being_fenced
from hamgr.engine.leader.planner import (
    best_successor,
    draft_ineligibility,
    is_reported_active,
    unfenced_grantee_reason,
)
from hamgr.engine.leader.preparation import preparation_refusal
from hamgr.engine.leader.reconfigure import (
    cancel_voter_change,
    change_timing,
    change_voters,
)
from hamgr.engine.view import is_confirmed_down
from hamgr.model.reasons import Code, Reason, join
from hamgr.model.records import BEGIN_WITHIN_S, REQUESTS, UNPLANNED, Grant, GroupPlan, Request
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    SECOND,
    Duration,
    GroupName,
    Instant,
    LeaseId,
    Maintenance,
    NodeName,
    RequestKind,
    RequestState,
)
from hamgr.placement.constraints import may_be_moved
from hamgr.placement.explain import headline, why_not
from hamgr.placement.model import Immovable


class RequestedChanges(Struct):
    """The group moves and other changes that operator requests and standby nodes now call for."""

    since: dict[str, Instant] = field(default_factory=dict)
    """When this leader first saw each request."""
    moves: dict[GroupName, NodeName] = field(default_factory=dict)
    """The target node of each group that has to move."""
    switching_over: set[GroupName] = field(default_factory=set)
    """The groups whose new holder has yet to ask its database for a switchover (rule 30.6)."""
    waits: dict[str, Reason] = field(default_factory=dict)
    """The condition that each open request waits for, by request id."""
    maintenance: set[GroupName] = field(default_factory=set)
    """The groups for which maintenance is requested."""
    refused_maintenance: set[GroupName] = field(default_factory=set)
    """The groups whose maintenance request was refused in this step."""
    voters: bool = False
    """A change of the voter set is in progress."""
    settling: bool = False
    """A `clear` request is recent. Rebalancing waits until the nodes report their eligibility."""
    frozen: bool = False
    """No group may have a successor, because the voter set is about to change."""


def requested_groups(draft: Draft, request: Request) -> list[GroupName]:
    """Return the group named in the request, or all groups if it names none.

    If the group is not configured, refuse the request and return an empty list.
    """
    names = [group.name for group in draft.view.spec.groups]
    if request.group and request.group not in names:
        draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_GROUP(group=request.group))
        return []
    return [request.group] if request.group else names


def wait_or_answer(
    draft: Draft, request: Request, changes: RequestedChanges, waits: list[Reason], done: Reason
) -> None:
    """Keep an operator's request open if `waits` lists any obstacle, or else answer it as done.

    The first obstacle is recorded. A request that already has an answer keeps it.
    """
    if waits:
        changes.waits[request.id] = waits[0]
    elif request.id not in draft.requests:
        draft.answer(request, RequestState.DONE, done)


def voters_not_suspecting(draft: Draft, node: NodeName) -> list[NodeName]:
    """Return the reachable voters that have not declared the node failed and may still reach it."""
    view = draft.view
    member = view.members.get(node)
    if member is None or member.record.state not in LIVE_STATES:
        return []
    suspecters = view.detector.suspecters(node, member.record.lease_id, draft.now)
    return [
        voter
        for voter in view.voters.voting
        if voter not in (node, *suspecters) and draft.heartbeat_of(voter) is not None
    ]


def confirmation(request: Request, node: NodeName) -> Reason:
    """Describe the operator's confirmation, made in `request`, that a node is down."""
    if request.by:
        return Code.CONFIRMED_BY(operator=request.by, node=node)
    return Code.CONFIRMED_BY_OPERATOR(node=node)


def _requester(request: Request) -> Reason | None:
    return Code.REQUESTED_BY(operator=request.by) if request.by else None


PROBE_WAIT_MAX: Duration = 20 * SECOND
"""How long `maintenance off` waits for the probes of services that need no confirmed stop.

It must be less than REQUEST_TIMEOUT.
"""


def maintenance_on(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Advance an operator's request to put groups into maintenance (protocol rule 22.1).

    Each group's successor is revoked first. Maintenance is recorded once the holder has read that
    change. That node then disarms its deadman, the process that kills the group on lease expiry. A
    group in state `ending` returns to `on` directly, because it may still be running on an
    unreachable node.
    """
    names = requested_groups(draft, request)
    waits = []
    for name in names:
        changes.maintenance.add(name)
        group = draft.plan.groups.get(name, UNPLANNED)
        if _is_stepping_down(draft, group, name):
            waits.append(Code.AWAIT_HANDOVER(group=name))
            continue
        if group.maintenance is Maintenance.OFF:
            changed = replace(group, maintenance=Maintenance.ENTERING)
            group = draft.set_group(
                name, changed, Code.ENTERING_MAINTENANCE(cause=_requester(request))
            )
        holder_has_read = group.holder is None or draft.has_read(group.holder.node)
        holder_only = group.successor is None and not group.revoked and not group.handover
        if group.maintenance is Maintenance.ENDING or (
            group.maintenance is Maintenance.ENTERING and holder_only and holder_has_read
        ):
            changed = replace(group, maintenance=Maintenance.ON)
            group = draft.set_group(name, changed, Code.IN_MAINTENANCE())
        if group.maintenance is Maintenance.ENTERING:
            code = Code.AWAIT_HOLDER_READ if holder_only else Code.AWAIT_NO_SUCCESSOR
            waits.append(code(group=name))
        elif group.holder is not None and not (
            _holder_knows_state(draft, group, name) and _armed(draft, group, name) is False
        ):
            waits.append(Code.AWAIT_DISARM(group=name))
    inactive = [name for name in names if _is_inactive(draft, name)]
    done = Code.GROUPS_IN_MAINTENANCE(groups=", ".join(names))
    if inactive:
        done = join([done, Code.GROUPS_INACTIVE(groups=", ".join(inactive))])
    wait_or_answer(draft, request, changes, waits, done)


def _is_stepping_down(draft: Draft, group: GroupPlan, name: GroupName) -> bool:
    """Return whether the holder is stopping the group so that the successor can take over.

    Revoking the successor now would leave the group stopped for the whole maintenance.
    """
    heartbeat = draft.heartbeat_of(group.holder.node) if group.holder is not None else None
    report = heartbeat.report(name) if heartbeat is not None else None
    return (
        group.maintenance is Maintenance.OFF
        and group.successor is not None
        and report is not None
        and heartbeat is not None
        and not report.up
        and not report.stop_failed
        and (heartbeat.shutting_down or not report.eligible)
    )


def _is_inactive(draft: Draft, name: GroupName) -> bool:
    """Return whether a non-clone group is not active on any node. Maintenance will not start it."""
    spec = draft.view.spec.group(name)
    holder = draft.plan.groups.get(name, UNPLANNED).holder
    return (
        spec is not None
        and not spec.clone
        and not (holder is not None and is_reported_active(draft, holder, name))
    )


def _holder_knows_state(draft: Draft, group: GroupPlan, name: GroupName) -> bool:
    """Return whether the holder has read the group's maintenance state, which may be unwritten."""
    is_written = draft.view.planned.get(name, UNPLANNED).maintenance is group.maintenance
    return is_written and group.holder is not None and draft.has_read(group.holder.node)


def _armed(draft: Draft, group: GroupPlan, name: GroupName) -> bool | None:
    """Return whether the holder is set to kill the group on lease expiry; None if unknown."""
    heartbeat = draft.heartbeat_of(group.holder.node) if group.holder is not None else None
    report = heartbeat.report(name) if heartbeat is not None else None
    return report.armed if report is not None else None


def disarmed(draft: Draft) -> list[GroupName]:
    """Return the groups in maintenance whose nodes confirm that lease expiry will not kill them."""
    return [
        name
        for name, group in draft.plan.groups.items()
        if group.maintenance is Maintenance.ON and _armed(draft, group, name) is False
    ]


def cancel_incomplete_maintenance(draft: Draft, changes: RequestedChanges) -> None:
    """Roll back an unfinished entry into maintenance that is no longer requested (rule 22.3)."""
    for name, group in draft.plan.groups.items():
        if name in changes.maintenance:
            continue
        if group.maintenance is Maintenance.ENTERING:
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.OFF),
                Code.MAINTENANCE_CANCELLED(),
            )
        elif (
            name in changes.refused_maintenance
            and group.maintenance is Maintenance.ON
            and (_armed(draft, group, name) is not False)
        ):
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.ENDING),
                Code.MAINTENANCE_REVERTED(),
            )


def maintenance_off(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Advance an operator's request to leave maintenance (protocol rules 22.7, 22.9).

    The request sets the state `ending`, and `end_maintenance` normally completes the exit. With
    `--holder-is-down`, the request itself takes the group away from its unreachable node.
    """
    names = requested_groups(draft, request)
    if unknown := [node for node in request.stopped_on if draft.view.spec.node(node) is None]:
        draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=unknown[0]))
        return
    if not _no_unexpected_instances(draft, request, changes, names):
        return
    waits = []
    for name in names:
        group = draft.plan.groups.get(name, UNPLANNED)
        if group.maintenance is Maintenance.ON:
            group = draft.set_group(
                name,
                replace(group, maintenance=Maintenance.ENDING),
                Code.LEAVING_MAINTENANCE(cause=_requester(request)),
            )
            waits.append(_maintenance_exit_wait(draft, name, group))
        elif group.maintenance is Maintenance.ENDING:
            down = _holder_confirmed_down(draft, name, group, request)
            if down:
                draft.set_group(
                    name,
                    replace(group, maintenance=Maintenance.OFF, holder=None),
                    Code.LEFT_MAINTENANCE(cause=confirmation(request, down)),
                )
            else:
                waits.append(_maintenance_exit_wait(draft, name, group))
    wait_or_answer(
        draft, request, changes, waits, Code.GROUPS_OUT_OF_MAINTENANCE(groups=", ".join(names))
    )


def _no_unexpected_instances(
    draft: Draft, request: Request, changes: RequestedChanges, names: list[GroupName]
) -> bool:
    """Return whether maintenance may end because no service was found started outside of hamgr.

    Return False while the nodes are still probing. If a probe finds such a service, refuse the
    request. hamgr would start a second instance, and only the operator knows which instance has
    the current data.
    """
    in_maintenance = {
        name
        for name in names
        if draft.plan.groups.get(name, UNPLANNED).maintenance is Maintenance.ON
    }
    waiting = [
        (heartbeat.sender, report)
        for heartbeat in (draft.own, *draft.view.detector.reachable_heartbeats(draft.now))
        for report in heartbeat.groups
        if heartbeat.zk_usable and report.probe_pending and report.group in in_maintenance
    ]
    for node, report in waiting:
        if report.reason is not None and report.reason.code in (Code.STRAY, Code.STRAY_NO_STOP):
            draft.answer(
                request,
                RequestState.REFUSED,
                Code.STRAY_IN_MAINTENANCE(group=report.group, node=node, cause=report.reason),
            )
            return False
    for name in sorted(in_maintenance):
        for node, problem in _unverified_nodes(draft, request, name):
            reason = Code.NOT_VERIFIED(node=node, group=name, problem=problem)
            if problem.code is Code.STATE_UNKNOWN:
                draft.answer(request, RequestState.REFUSED, reason)
                return False
            changes.waits.setdefault(request.id, reason)
    if request.id in changes.waits:
        return False
    waiting = [
        (node, report)
        for node, report in waiting
        if report.reason is None or report.reason.code is not Code.STATE_UNKNOWN
    ]
    return not waiting or draft.now >= changes.since.get(request.id, draft.now) + PROBE_WAIT_MAX


def _unverified_nodes(
    draft: Draft, request: Request, name: GroupName
) -> Iterator[tuple[NodeName, Reason]]:
    """Yield each node on which the state of a group in maintenance is unknown, and why (31.4)."""
    view = draft.view
    holder = draft.plan.groups[name].holder
    spec = view.spec.group(name)
    if spec is None or not any(spec.needs_confirmed_stop(each) for each in spec.services):
        return
    for node in spec.nodes:
        if node in request.stopped_on:
            continue
        heartbeat = draft.heartbeat_of(node)
        member = view.members.get(node)
        report = heartbeat.report(name) if heartbeat is not None else None
        # An operator may have started the service on an unreachable node during maintenance. It
        # would run beside the holder's instance (rule 31.4).
        if heartbeat is None:
            is_off = member is not None and (
                view.is_fenced(node, member.record.lease_id)
                or is_confirmed_down(node, member.record.lease_id, view, done=True)
            )
            if not is_off and (holder is None or holder.node != node):
                yield node, Code.PROBES_UNREACHABLE()
        elif report is not None and report.epoch:
            continue
        elif not heartbeat.zk_usable:
            yield node, Code.PROBES_UNREAD()
        elif report is not None and report.reason and report.reason.code is Code.STATE_UNKNOWN:
            yield node, report.reason
        elif not draft.has_read(node) or (report is not None and report.probe_pending):
            yield node, Code.PROBES_PENDING()


def _maintenance_exit_wait(draft: Draft, name: GroupName, group: GroupPlan) -> Reason:
    """Return what a group that is leaving maintenance waits for."""
    if group.holder is None:
        return Code.AWAIT_CLUSTER()
    node = group.holder.node
    if _is_holder_replaced(draft, name, group):
        return Code.AWAIT_EARLIER_BOOT(node=node, group=name)
    code = (
        Code.AWAIT_REARM if draft.heartbeat_of(node) is not None else Code.AWAIT_REARM_UNREACHABLE
    )
    return code(node=node, group=name)


def _is_holder_replaced(draft: Draft, name: GroupName, group: GroupPlan) -> bool:
    """Return whether the holder's node now runs in another boot, without the group (rule 26.5)."""
    holder = group.holder
    if holder is None or not draft.view.is_replaced(holder):
        return False
    heartbeat = draft.heartbeat_of(holder.node)
    report = heartbeat.report(name) if heartbeat is not None else None
    return heartbeat is not None and (report is None or not report.epoch)


def _holder_confirmed_down(
    draft: Draft, name: GroupName, group: GroupPlan, request: Request
) -> NodeName:
    """Return the holder if the operator's request declares it down, or else "".

    Also return "" if the leader or another voter may still be receiving its heartbeats.
    """
    node = group.holder.node if group.holder is not None and request.confirmed else ""
    if _is_holder_replaced(draft, name, group):
        return node
    return (
        "" if draft.heartbeat_of(node) is not None or voters_not_suspecting(draft, node) else node
    )


def end_maintenance(draft: Draft) -> None:
    """Complete the exit from maintenance for groups in state `ending` (protocol rules 22.8, 22.9).

    The exit is complete when the holder is again set to kill the group on lease expiry, has
    released its grant, has been fenced, or is confirmed to be down.
    """
    for name, group in draft.plan.groups.items():
        if group.maintenance is not Maintenance.ENDING:
            continue
        holder = group.holder
        if holder is None or draft.is_ended(holder, name, group.maintenance):
            spec = draft.view.spec.group(name)
            cause = None if spec is not None and spec.clone else Code.NOT_RUNNING()
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.OFF, holder=None),
                Code.LEFT_MAINTENANCE(cause=cause),
            )
            continue
        if holder.node in draft.confirmed_down:
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.OFF, holder=None),
                Code.LEFT_MAINTENANCE(cause=draft.confirmed_down[holder.node]),
            )
            continue
        heartbeat = draft.heartbeat_of(holder.node)
        member = draft.view.members.get(holder.node)
        if (
            heartbeat is None
            and member is not None
            and draft.view.is_fenced(holder.node, max(holder.lease_id, member.record.lease_id))
        ):
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.OFF, holder=None),
                Code.LEFT_MAINTENANCE(cause=Code.NODE_FENCED(node=holder.node)),
            )
            continue
        report = heartbeat.report(name) if heartbeat is not None else None
        if heartbeat is None or report is None or member is None or heartbeat.expired:
            continue
        # A holder that has not read `ending` could still disarm in reaction to the earlier `on`.
        if not _holder_knows_state(draft, group, name):
            continue
        if (
            report.armed
            and report.epoch == holder.epoch
            and member.record.lease_id == heartbeat.lease_id
        ):
            draft.check_member(holder.node)
            renewed = replace(
                holder, incarnation=heartbeat.incarnation, generation=heartbeat.generation
            )
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.OFF, holder=renewed),
                Code.LEFT_MAINTENANCE(cause=Code.STILL_HOLDER(node=holder.node)),
            )


REQUEST_TIMEOUT: Duration = 30 * SECOND
"""A request that takes longer is refused, unless it can no longer be cancelled."""
READ_DELAY_MAX: Duration = 5 * SECOND
"""How long a leader may take to read the stored requests after an election or a reconnection."""
ZOOKEEPER_WAIT_MAX: Duration = 10 * SECOND
"""How long a switchover waits for the holder to reconnect to ZooKeeper."""


def process_requests(
    draft: Draft, since: dict[str, Instant], resumed_at: Instant
) -> RequestedChanges:
    """Advance all open requests in the order of arrival, and return the changes that they need.

    `since` gives the time at which this leader first saw each request, from which its timeout
    counts. `resumed_at` is when it was elected or last regained ZooKeeper.
    """
    changes = RequestedChanges(since)
    open_requests = sorted(
        (since.get(name, draft.now), name, request)
        for name, (request, _) in draft.view.requests.items()
        if request.state == RequestState.OPEN
    )
    for index, (first_seen, _, request) in enumerate(open_requests):
        handler = _HANDLERS.get(request.kind)
        if operations.has_ended(draft, request.parent) and not _is_under_way(draft, request):
            _refuse(draft, request, changes, Code.OPERATION_ENDED(operation=request.parent))
        elif _is_outdated(draft, request, first_seen, resumed_at):
            draft.answer(request, RequestState.REFUSED, Code.REQUEST_EXPIRED())
        elif request.kind in _ORDERS:
            _ORDERS[request.kind](draft, request)
        elif any(_supersedes(later, request) for _, _, later in open_requests[index + 1 :]):
            _refuse(draft, request, changes, Code.SUPERSEDED())
        elif handler is None:
            _refuse(draft, request, changes, Code.UNSUPPORTED_REQUEST(kind=request.kind))
        else:
            handler(draft, request, changes)
            is_recent = draft.now < first_seen + draft.view.timing.failure_timeout
            changes.settling |= request.kind == RequestKind.CLEAR and is_recent
            _enforce_timeout(draft, request, changes, first_seen + _timeout(draft, request))
    if not changes.voters:
        cancel_voter_change(draft)
    cancel_incomplete_maintenance(draft, changes)
    stop_orders.end_temporary_stops(draft)
    stop_orders.detach_from_removed_groups(draft)
    for name, (_, target) in _groups_to_drain(draft).items():
        if target:
            changes.moves.setdefault(name, target)
    for spec in draft.view.spec.self_electing_groups:
        is_moving = spec.name in changes.moves or spec.name in changes.switching_over
        if not is_moving and (target := _primary_to_follow(draft, spec)):
            changes.moves[spec.name] = target
    return changes


def _is_outdated(draft: Draft, request: Request, first_seen: Instant, resumed_at: Instant) -> bool:
    """Return whether a request was too old to begin when the leader resumed work (rule 35.8).

    A request that arrives later is never outdated, however wrong a wall clock is.
    """
    submitted_at = draft.view.records.submitted_at.get(f"{REQUESTS}/{request.id}")
    return (
        submitted_at is not None
        and not request.parent
        and first_seen <= resumed_at + READ_DELAY_MAX
        and submitted_at + BEGIN_WITHIN_S * SECOND < resumed_at
        and _awaits_first_step(draft, request)
    )


def _awaits_first_step(draft: Draft, request: Request) -> bool:
    """Return whether a request is of a kind that expires, and the plan does not show it yet."""
    plan = draft.plan
    kind = request.kind
    if kind in (RequestKind.STANDBY, RequestKind.RESUME):
        return (request.node in plan.standby) == (kind == RequestKind.RESUME)
    if kind in (RequestKind.MAINTENANCE_ON, RequestKind.MAINTENANCE_OFF):
        before = Maintenance.OFF if kind == RequestKind.MAINTENANCE_ON else Maintenance.ON
        names = [spec.name for spec in draft.view.spec.groups if request.group in ("", spec.name)]
        return any([plan.groups.get(name, UNPLANNED).maintenance is before for name in names])
    group = plan.groups.get(request.group, UNPLANNED)
    has_moved = group.holder is not None and group.holder.node == request.node
    return kind == RequestKind.SWITCHOVER and not (group.handover or has_moved)


def _primary_to_follow(draft: Draft, spec: GroupSpec) -> NodeName:
    """Return the node of the elected primary if the group must move there, or "" (rule 30.6)."""
    group = draft.plan.groups.get(spec.name, UNPLANNED)
    holder = group.holder.node if group.holder is not None else ""
    reports = {
        node: report
        for node in sorted(spec.nodes, key=lambda node: node != holder)
        if (heartbeat := draft.heartbeat_of(node)) is not None
        and (report := heartbeat.report(spec.name)) is not None
    }
    target = elected_node((node, report.primary_term) for node, report in reports.items())
    if target in ("", holder) or group.stop or group.maintenance is not Maintenance.OFF:
        return ""
    if group.holder is None:
        return "" if _target_refusal(draft, spec, target) else target
    if (
        not is_reported_active(draft, group.holder, spec.name)
        or holder not in reports
        or reports[holder].switching_over
        or unfenced_grantee_reason(draft, spec.name)
        or _move_refusal(draft, spec, group.holder, target)
    ):
        return ""
    return target


def _database_refusal(
    draft: Draft, spec: GroupSpec, holder: NodeName, request: Request, changes: RequestedChanges
) -> Reason | None:
    """Return a reason if a self-electing database has not followed a switchover (rule 30.6)."""
    is_self_electing = spec in draft.view.spec.self_electing_groups
    if not is_self_electing or not (primary := _primary_to_follow(draft, spec)):
        return None
    # The former holder's release can reach the new one before the request does.
    read_by = changes.since.get(request.id, draft.now) + draft.view.timing.failure_timeout
    if draft.now < read_by:
        draft.wake_at(read_by)
    elif draft.has_read(holder):
        return Code.PRIMARY_STAYS(node=primary, target=holder)
    changes.switching_over.add(spec.name)
    return None


def _timeout(draft: Draft, request: Request) -> Duration:
    is_switchover = request.kind == RequestKind.SWITCHOVER
    return REQUEST_TIMEOUT + (draft.view.spec.prepare_timeout if is_switchover else 0)


def _enforce_timeout(
    draft: Draft, request: Request, changes: RequestedChanges, deadline: Instant
) -> None:
    """Refuse the request at its deadline, unless it can no longer be cancelled.

    A standby request is completed instead, and its answer lists the groups that could not move.
    """
    if draft.requests.get(request.id, request).state != RequestState.OPEN or _is_under_way(
        draft, request
    ):
        return
    if draft.now < deadline:
        draft.wake_at(deadline)
        return
    if request.kind == RequestKind.STANDBY:
        obstacle = _drain_obstacle(draft, request.node)
        names = [
            name
            for name, group in draft.plan.groups.items()
            if group.holder is not None and group.holder.node == request.node
        ]
        _complete_standby(draft, request, dict.fromkeys(names, obstacle))
    else:
        wait_reason = changes.waits.get(request.id, Code.AWAIT_CLUSTER())
        _refuse(
            draft,
            request,
            changes,
            Code.TIMED_OUT(seconds=_timeout(draft, request) // SECOND, cause=wait_reason),
        )


def _drain_obstacle(draft: Draft, node: NodeName) -> Reason | None:
    """Return the condition that prevents the node from handing over its groups, or None."""
    if not is_majority_reachable(draft.view, draft.now):
        return Code.AWAIT_MAJORITY()
    heartbeat = draft.heartbeat_of(node)
    if heartbeat is None or not heartbeat.zk_usable:
        return (
            Code.AWAIT_ZOOKEEPER(node=node)
            if heartbeat is not None
            else Code.AWAIT_REACHABLE(node=node, leader=draft.own.sender)
        )
    stop_failures = [
        name
        for name, group in draft.plan.groups.items()
        if group.holder is not None
        and group.holder.node == node
        and group.holder.epoch in group.stop_failed
    ]
    if stop_failures:
        return Code.AWAIT_STOP(node=node, groups=", ".join(stop_failures))
    unconfirmed = {
        grant.node: True
        for group in draft.plan.groups.values()
        if group.holder is not None and group.holder.node == node
        for grant in group.unclean
    }
    return Code.AWAIT_STOP_CONFIRMED(nodes=", ".join(unconfirmed)) if unconfirmed else None


def _is_under_way(draft: Draft, request: Request) -> bool:
    """Return whether the request can no longer be cancelled and is exempt from the timeout."""
    if request.kind == RequestKind.VOTERS:
        return bool(draft.plan.voters.outgoing)
    if request.kind == RequestKind.STANDBY:
        return not _drain_obstacle(draft, request.node)
    if request.kind == RequestKind.FENCE:
        return _is_being_fenced(draft, request.node)
    group = draft.plan.groups.get(request.group, UNPLANNED)
    return (
        request.kind == RequestKind.SWITCHOVER
        and group.holder is not None
        and (group.holder.epoch not in group.stop_failed)
        and (
            group.handover
            or (
                group.holder.node == request.node
                and not group.unclean
                and not draft.placer.assignment(request.group).wait_reason
            )
        )
        and (not is_reported_active(draft, group.holder, request.group, up=True))
    )


def _is_being_fenced(draft: Draft, node: NodeName) -> bool:
    """Return whether heartbeats show that the node is being fenced or failed to stop a group."""
    return node in nodes_being_fenced(
        (draft.own, *draft.view.detector.reachable_heartbeats(draft.now))
    )


def _refuse(draft: Draft, request: Request, changes: RequestedChanges, reason: Reason) -> None:
    """Refuse an operator's request and cancel its pending changes (protocol rule 12)."""
    if request.kind == RequestKind.MAINTENANCE_ON and (entered := disarmed(draft)):
        reason = join([reason, Code.GROUPS_IN_MAINTENANCE(groups=", ".join(entered))])
    draft.answer(request, RequestState.REFUSED, reason)
    if request.kind == RequestKind.VOTERS:
        changes.voters = changes.frozen = False
    elif request.kind == RequestKind.SWITCHOVER:
        changes.moves.pop(request.group, None)
    elif request.kind == RequestKind.MAINTENANCE_ON:
        names = {request.group} if request.group else set(draft.plan.groups)
        changes.maintenance -= names
        changes.refused_maintenance |= names


def _supersedes(later: Request, earlier: Request) -> bool:
    """Return whether the later request concerns the same subject and replaces the earlier one."""
    if _SUBJECT.get(later.kind, later.kind) != _SUBJECT.get(earlier.kind, earlier.kind):
        return False
    if earlier.kind == RequestKind.SWITCHOVER:
        return later.group == earlier.group
    if later.kind in (
        RequestKind.STANDBY,
        RequestKind.RESUME,
        RequestKind.FENCE,
        RequestKind.CONFIRM_DOWN,
    ):
        return later.node == earlier.node
    contradicts = later.kind != earlier.kind and not earlier.group
    return later.group in ("", earlier.group) or contradicts


def _switchover(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Advance a switchover request, and answer it once the group has started on the new node.

    If the request names no node, the group moves to the successor.
    """
    spec = draft.view.spec.group(request.group)
    if spec is None:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_GROUP(group=request.group))
    group = draft.plan.groups.get(spec.name, UNPLANNED)
    if spec.clone or group.stop:
        refusal = (
            Code.GROUP_IS_STOPPED(group=spec.name, command=group.stop.start_command)
            if group.stop
            else Code.GROUP_IS_CLONE(group=spec.name)
        )
        return draft.answer(request, RequestState.REFUSED, refusal)
    if group.holder is None:
        reason = _target_refusal(draft, spec, request.node) if request.node else None
        return draft.answer(
            request, RequestState.REFUSED, reason or Code.GROUP_INACTIVE(group=spec.name)
        )
    target = request.node or (
        group.successor.node
        if group.successor is not None
        else best_successor(draft, spec, group.holder.node, "")
    )
    if not target:
        in_maintenance = group.maintenance is not Maintenance.OFF
        return draft.answer(
            request,
            RequestState.REFUSED,
            Code.GROUP_IN_MAINTENANCE(group=spec.name) if in_maintenance else Code.NO_OTHER_NODE(),
        )
    if group.holder.node == target:
        if is_reported_active(draft, group.holder, spec.name, up=True):
            draft.answer(
                request,
                RequestState.DONE,
                join(
                    (
                        Code.SWITCHED_OVER(group=spec.name, node=target, epoch=group.holder.epoch),
                        *_stopped_dependents(draft, spec),
                    )
                ),
            )
        elif cause := _database_refusal(draft, spec, target, request, changes):
            return draft.answer(request, RequestState.REFUSED, cause)
        waits = draft.placer.assignment(spec.name).wait_reason
        changes.waits[request.id] = (
            _handover_wait(draft, spec.name, target, target)
            if group.unclean
            else Code.AWAIT_ACTIVE(node=target, detail=waits)
        )
        return None
    if group.maintenance is not Maintenance.OFF and not group.handover:
        return draft.answer(
            request, RequestState.REFUSED, Code.GROUP_IN_MAINTENANCE(group=spec.name)
        )
    reason = (
        None
        if group.handover
        else preparation_refusal(draft, spec.name, request)
        or unfenced_grantee_reason(draft, spec.name)
        or _move_refusal(draft, spec, group.holder, target)
        or _zookeeper_refusal(draft, group.holder.node, changes.since.get(request.id, draft.now))
    )
    if reason:
        if not is_reported_active(draft, group.holder, spec.name, up=True):
            reason = join([reason, Code.NOT_UP_YET(group=spec.name, node=group.holder.node)])
        return draft.answer(request, RequestState.REFUSED, reason)
    if not request.node:
        draft.write_request(replace(request, node=target))
    changes.moves[spec.name] = target
    changes.waits[request.id] = _handover_wait(draft, spec.name, group.holder.node, target)
    return None


def _lacks_zookeeper(draft: Draft, node: NodeName) -> bool:
    """Return whether a node is reachable but cannot read the leader's orders (rule 12.2)."""
    heartbeat = draft.heartbeat_of(node)
    return heartbeat is not None and not heartbeat.zk_usable


def _zookeeper_refusal(draft: Draft, holder: NodeName, since: Instant) -> Reason | None:
    """Return advice for a switchover that has waited too long for its holder to reconnect."""
    if not _lacks_zookeeper(draft, holder):
        return None
    if draft.now < since + ZOOKEEPER_WAIT_MAX:
        draft.wake_at(since + ZOOKEEPER_WAIT_MAX)
        return None
    return Code.AWAIT_ZOOKEEPER(node=holder)


def _stopped_dependents(draft: Draft, spec: GroupSpec) -> Iterator[str]:
    """Yield a message for each group that must be colocated with this group but can run nowhere."""
    for other in draft.view.spec.groups:
        is_dependent = spec in draft.view.spec.colocation_targets(other)
        decision = draft.placer.decision(other.name) if is_dependent else None
        if decision is not None and not decision.assignment.nodes:
            yield headline(decision)


def _handover_wait(draft: Draft, name: GroupName, holder: NodeName, target: NodeName) -> Reason:
    """Return the condition that delays the move of a group from node `holder` to node `target`."""
    group = draft.plan.groups[name]
    if _lacks_zookeeper(draft, holder):
        return Code.AWAIT_ZOOKEEPER(node=holder)
    if not draft.has_read(holder):
        return Code.AWAIT_PLAN_READ(node=holder)
    if group.holder is not None and group.holder.epoch in group.stop_failed:
        return Code.AWAIT_STOP(node=holder, groups=name)
    if group.unclean:
        return Code.AWAIT_STOP_CONFIRMED(nodes=", ".join(grant.node for grant in group.unclean))
    return Code.AWAIT_TAKEOVER(node=target)


def _move_refusal(draft: Draft, spec: GroupSpec, holder: Grant, target: NodeName) -> Reason | None:
    """Return why the group cannot be moved to the target, or None if it can."""
    if reason := _target_refusal(draft, spec, target):
        return reason
    if not (may_be_moved(draft.view.spec, spec) or spec.start_after):
        return None
    decision = draft.placer.decision_if_moved(spec.name, target)
    if decision is None or decision.assignment.node != target:
        return Code.TEXT(detail=why_not(decision, target)) if decision is not None else None
    waits = (
        decision.assignment.wait_reason
        if is_reported_active(draft, holder, spec.name, up=True)
        else ""
    )
    return Code.TARGET_WOULD_WAIT(node=target, detail=waits) if waits else None


def _target_refusal(draft: Draft, spec: GroupSpec, target: NodeName) -> Reason | None:
    reason = draft_ineligibility(draft, spec, target) or (
        Code.NODE_BEING_FENCED() if _is_being_fenced(draft, target) else None
    )
    return Code.TARGET_INELIGIBLE(node=target, cause=reason) if reason else None


def _standby(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Put the node in standby, and complete once every group that can leave it has moved."""
    if draft.view.spec.node(request.node) is None:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=request.node))
    if request.node not in draft.plan.standby:
        if lost := [node for node in request.relies_on if node in draft.plan.standby]:
            refusal = Code.CONCURRENT_STANDBY(node=lost[0])
            return draft.answer(request, RequestState.REFUSED, refusal)
        draft.set_standby(request.node, standby=True)
        draft.note(Code.STANDBY_SET(node=request.node, cause=_requester(request)))
        changes.waits[request.id] = Code.AWAIT_DRAIN(node=request.node)
        return None
    staying = {
        name: _reason_to_stay(draft, name, request.node)
        or preparation_refusal(draft, name, request)
        for name, group in draft.plan.groups.items()
        if group.holder is not None and group.holder.node == request.node
    }
    if all(staying.values()):
        staying = _nonexclusive_instances(draft, request.node) | staying
    if not all(staying.values()):
        moving = [name for name in staying if not staying[name]]
        changes.waits[request.id] = Code.AWAIT_MOVE(groups=moving[0])
        return None
    return _complete_standby(draft, request, staying)


def _nonexclusive_instances(draft: Draft, node: NodeName) -> dict[GroupName, Reason | None]:
    """Return why each clone or replica stays on a standby node, or None if it will stop (11.8)."""
    heartbeat = draft.heartbeat_of(node)
    found: dict[GroupName, Reason | None] = {}
    if heartbeat is None:
        return found
    for spec in draft.view.spec.groups:
        if node not in spec.nodes or not (spec.clone or any(s.promotable for s in spec.services)):
            continue
        report = heartbeat.report(spec.name)
        reason = report.reason if report is not None else None
        if not heartbeat.zk_usable:
            found[spec.name] = Code.AWAIT_ZOOKEEPER(node=node)
        elif not draft.has_read(node) or reason == Code.DRAINING():
            found[spec.name] = None
        elif reason is not None and reason.code is Code.NO_STOP:
            found[spec.name] = reason
        elif spec.clone and report is not None and report.up:
            is_managed = draft.plan.groups.get(spec.name, UNPLANNED).maintenance is Maintenance.OFF
            found[spec.name] = Code.STILL_NEEDED() if is_managed else Code.IN_MAINTENANCE()
    return found


def _complete_standby(
    draft: Draft, request: Request, staying: dict[GroupName, Reason | None]
) -> None:
    """Complete a standby request. The answer lists the groups that stay or are not running."""
    messages: list[Reason | str] = [Code.NODE_IN_STANDBY(node=request.node)]
    messages += [Code.GROUP_STAYS(group=name, cause=cause) for name, cause in staying.items()]
    messages += [
        Code.NOT_UP_YET(group=name, node=group.holder.node)
        for name, group in draft.plan.groups.items()
        if group.holder is not None
        and group.maintenance is Maintenance.OFF
        and not is_reported_active(draft, group.holder, name, up=True)
    ]
    messages += [
        headline(decision)
        for spec in draft.view.spec.groups
        if request.node in spec.nodes
        and draft.plan.groups.get(spec.name, UNPLANNED).holder is None
        and not spec.clone
        and (decision := draft.placer.decision(spec.name)) is not None
    ]
    return draft.answer(
        replace(request, remaining_groups=tuple(staying)), RequestState.DONE, join(messages)
    )


def _reason_to_stay(draft: Draft, name: GroupName, node: NodeName) -> Reason | None:
    """Return why the group cannot leave the standby node, or None if it can."""
    if draft.plan.groups[name].handover:
        return None
    if draft.plan.groups[name].maintenance is not Maintenance.OFF:
        return Code.IN_MAINTENANCE()
    if unfenced := unfenced_grantee_reason(draft, name):
        return unfenced
    spec = draft.view.spec.group(name)
    bans: dict[NodeName, Reason | str | None] = (
        {other: draft_ineligibility(draft, spec, other) for other in spec.nodes}
        if spec is not None
        else {}
    )
    if None in bans.values():
        decision = draft.placer.decision(name)
        if (
            decision is None
            or node not in decision.assignment.nodes
            or decision.immovable is Immovable.HOLDER_UNREACHABLE
        ):
            return None
        bans = {
            candidate.node: candidate.ban.reason
            if candidate.ban is not None
            else candidate.rejection
            for candidate in decision.candidates
        }
    details = ", ".join(f"{other} ({ban})" for other, ban in bans.items() if other != node)
    return Code.NO_OTHER_NODE(detail=details)


def _resume(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    if draft.view.spec.node(request.node) is None:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=request.node))
    moves = []
    if request.node in draft.plan.standby:
        draft.set_standby(request.node, standby=False)
        draft.note(Code.STANDBY_ENDED(node=request.node, cause=_requester(request)))
        moves = [
            Code.MOVES_FROM_STANDBY(group=name, node=target, holder=holder)
            for name, (holder, target) in _groups_to_drain(draft).items()
            if target == request.node and draft.plan.groups[name].maintenance is Maintenance.OFF
        ]
    return draft.answer(request, RequestState.DONE, join([Code.RESUMED(node=request.node), *moves]))


def _fence(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Validate an operator's request to fence a node, and answer it once the node is fenced.

    The request is bound to the node's current lease, so that it does not apply after a rejoin. The
    leader does not start the operation. The responsible voter reads the request itself; see
    `hamgr.engine.fencing`.
    """
    view = draft.view
    node = request.node
    if view.spec.node(node) is None:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=node))
    if not any(node in device.nodes for device in view.spec.devices):
        return draft.answer(request, RequestState.REFUSED, Code.TARGET_NO_DEVICE(node=node))
    member = view.members.get(node)
    if member is None:
        return draft.answer(request, RequestState.REFUSED, Code.TARGET_NEVER_JOINED(node=node))
    lease_id = member.record.lease_id
    if request.generation and view.is_fenced(
        node, LeaseId(request.incarnation, request.generation)
    ):
        return draft.answer(request, RequestState.DONE, Code.NODE_FENCED(node=node))
    if lease_id.incarnation > request.incarnation and not _is_being_fenced(draft, node):
        return draft.answer(request, RequestState.REFUSED, _incarnation_mismatch(request))
    if not request.generation:
        if view.is_fenced(node, lease_id):
            return draft.answer(
                request,
                RequestState.REFUSED,
                Code.ALREADY_FENCED(node=node),
            )
        draft.write_request(replace(request, generation=lease_id.generation))
    fencer = first_fencing_voter(node, view, draft.now)
    changes.waits[request.id] = (
        Code.AWAIT_FENCING(node=node, fencer=fencer) if fencer else Code.AWAIT_FENCER(node=node)
    )
    return None


def _incarnation_mismatch(request: Request) -> Reason:
    if not request.incarnation:
        return Code.REQUEST_UNBOUND(node=request.node)
    return Code.REQUEST_OUTDATED(node=request.node)


def _down(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Apply an operator's confirmation that a node is down (protocol rule 13).

    The request is refused if the leader still receives the node's heartbeats, and it waits while
    another voter may receive them.
    """
    node = request.node
    member = draft.view.members.get(request.node)
    groups = [
        group
        for group in draft.plan.groups.values()
        if group.maintenance in (Maintenance.OFF, Maintenance.ENDING)
    ]
    grants = [grant for group in groups for grant in group.grants if grant.node == node]
    has_unclean = any(grant.node == node for group in groups for grant in group.unclean)
    if draft.view.spec.node(node) is None and not grants and not has_unclean:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=node))
    if draft.heartbeat_of(node) is not None:
        if _confirm_earlier_boots(draft, request):
            return None
        if node == draft.own.sender:
            return draft.answer(request, RequestState.REFUSED, Code.NOT_DOWN_LEADER(node=node))
        return draft.answer(
            request, RequestState.REFUSED, Code.NOT_DOWN(node=node, observer=draft.own.sender)
        )
    if member is not None and member.record.incarnation > request.incarnation:
        return draft.answer(request, RequestState.REFUSED, _incarnation_mismatch(request))
    if receivers := voters_not_suspecting(draft, node):
        changes.waits[request.id] = Code.AWAIT_SUSPICION(voters=", ".join(receivers), node=node)
        return None
    draft.mark_confirmed_down(node, confirmation(request, node))
    if missing := _confirm_down_without_quorum(draft, request):
        changes.waits[request.id] = missing
        return None
    if grants:
        changes.waits[request.id] = Code.AWAIT_GRANTS_ENDED(node=node)
        return None
    request = replace(request, generation=member.record.generation if member is not None else 0)
    return draft.answer(
        request,
        RequestState.DONE,
        standby_after_fencing(draft, node, confirmation(request, node)),
    )


def _confirm_earlier_boots(draft: Draft, request: Request) -> bool:
    """Apply a confirmation to the unclean grants of a running node's earlier boots (rule 26.5).

    Return False, and leave the request unanswered, if there are none.
    """
    confirmed: list[LeaseId] = []
    reason = Code.EARLIER_BOOT_CONFIRMED(node=request.node, cause=request.by)
    for name, group in tuple(draft.plan.groups.items()):
        grants = [
            grant
            for grant in group.unclean
            if grant.node == request.node
            and grant.incarnation <= request.incarnation
            and (draft.view.is_replaced(grant) or draft.view.may_survive_reboot(grant, name))
        ]
        if grants:
            confirmed += [grant.lease_id for grant in grants]
            remaining = tuple(grant for grant in group.unclean if grant not in grants)
            draft.set_group(name, replace(group, unclean=remaining), reason)
    if confirmed:
        incarnation, generation = max(confirmed)
        narrowed = replace(request, incarnation=incarnation, generation=generation)
        draft.answer(narrowed, RequestState.DONE, reason)
    return bool(confirmed)


def _confirm_down_without_quorum(draft: Draft, request: Request) -> Reason | None:
    """Declare a node dead on an operator's confirmation when no majority of voters is reachable.

    The operator must have confirmed all unreachable voters as down (protocol rule 13). Return a
    reason to wait if confirmations are missing, and otherwise None.
    """
    view = draft.view
    if is_majority_reachable(view, draft.now):
        return None
    unreachable, confirmed = unreachable_and_confirmed_down(view, draft.now)
    if unreachable <= confirmed:
        draft.write_dead(request.node, confirmation(request, request.node))
        return None
    others = " and ".join(sorted(unreachable - confirmed))
    return Code.AWAIT_CONFIRMATIONS(nodes=others)


def _groups_to_drain(draft: Draft) -> dict[GroupName, tuple[NodeName, NodeName]]:
    """Return (holder, target node) for each group that must leave a standby node.

    The target is "" if no other node can take the group.
    """
    drains = {}
    for name, group in draft.plan.groups.items():
        spec = draft.view.spec.group(name)
        holder = group.holder
        if (
            spec is not None
            and holder is not None
            and holder.node in draft.plan.standby
            and (group.handover or holder.node not in draft.placer.assignment(name).nodes)
        ):
            successor = group.successor.node if group.successor is not None else ""
            if draft.view.spec.has_mandatory_constraint(name) and not group.handover:
                successor = draft.placer.assignment(name).node or successor
            drains[name] = holder.node, successor or best_successor(draft, spec, holder.node, "")
    return drains


def _clear(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Answer a `hamgr clear` request once the nodes no longer report failures of its groups.

    Each node clears its own failures when it reads the request.
    """
    if request.node and draft.view.spec.node(request.node) is None:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=request.node))
    names = requested_groups(draft, request)
    waits = []
    for node in draft.view.spec.nodes:
        heartbeat = draft.heartbeat_of(node.name) if request.node in ("", node.name) else None
        reports = [heartbeat.report(name) for name in names] if heartbeat is not None else []
        if any(report is not None and report.failed for report in reports):
            waits.append(Code.AWAIT_CLEAR(node=node.name))
    return wait_or_answer(draft, request, changes, waits, Code.CLEARED(groups=", ".join(names)))


def _restart(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Permit the restart of a clone's instance. Its node acts on the answer (rule 11.7)."""
    spec = draft.view.spec.group(request.group)
    node = request.node
    heartbeat = draft.heartbeat_of(node)
    report = heartbeat.report(request.group) if heartbeat is not None else None
    dependents = [
        name
        for name in draft.view.spec.dependents.get(request.group, ())
        if (holder := draft.plan.groups.get(name, UNPLANNED).holder) and holder.node == node
    ]
    if spec is None:
        refusal = Code.NO_SUCH_GROUP(group=request.group)
    elif not spec.clone:
        refusal = Code.GROUP_IS_NOT_CLONE(group=spec.name)
    elif draft.plan.groups.get(spec.name, UNPLANNED).maintenance is not Maintenance.OFF:
        refusal = Code.GROUP_IN_MAINTENANCE(group=spec.name)
    elif heartbeat is None or report is None or not report.up:
        refusal = Code.NOT_ACTIVE_ON(group=spec.name, node=node)
    elif dependents:
        refusal = Code.CLONE_IS_NEEDED(dependent=dependents[0], group=spec.name, node=node)
    elif not heartbeat.zk_usable:
        refusal = Code.AWAIT_ZOOKEEPER(node=node)
    else:
        bound = replace(request, incarnation=heartbeat.incarnation)
        done = Code.RESTART_ORDERED(node=node, group=spec.name)
        return draft.answer(bound, RequestState.DONE, done)
    return draft.answer(request, RequestState.REFUSED, refusal)


def _change(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Advance a request to change the voter set or the timing."""
    change = change_voters if request.kind == RequestKind.VOTERS else change_timing
    state, reason, frozen = change(draft, request)
    if state != RequestState.OPEN:
        return draft.answer(request, state, reason)
    if request.kind == RequestKind.VOTERS:
        changes.voters = True
        changes.frozen = frozen
    changes.waits[request.id] = reason
    return None


_HANDLERS: dict[str, Callable[[Draft, Request, RequestedChanges], None]] = {
    RequestKind.SWITCHOVER: _switchover,
    RequestKind.STANDBY: _standby,
    RequestKind.RESUME: _resume,
    RequestKind.MAINTENANCE_ON: maintenance_on,
    RequestKind.MAINTENANCE_OFF: maintenance_off,
    RequestKind.CLEAR: _clear,
    RequestKind.RESTART: _restart,
    RequestKind.VOTERS: _change,
    RequestKind.TIMING: _change,
    RequestKind.FENCE: _fence,
    RequestKind.CONFIRM_DOWN: _down,
}
_ORDERS: dict[str, Callable[[Draft, Request], None]] = {
    RequestKind.STOP: stop_orders.order_stop,
    RequestKind.START: stop_orders.order_start,
    RequestKind.OPERATION: operations.admit,
    RequestKind.CANCEL: operations.cancel,
}
"""The handlers that wait for nothing, so that their requests neither time out nor conflict."""
_SUBJECT: dict[str, str] = {
    RequestKind.STANDBY: "drain",
    RequestKind.RESUME: "drain",
    RequestKind.FENCE: "power",
    RequestKind.CONFIRM_DOWN: "power",
    RequestKind.MAINTENANCE_ON: "maintenance",
    RequestKind.MAINTENANCE_OFF: "maintenance",
}
