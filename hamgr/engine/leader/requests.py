"""What operators ask of the plan as a whole, and how their requests are answered.

Maintenance of groups, by the plan: entry, and the two ways out (rule 22).

What operators asked for, turned into wishes that the planner can follow (rules 12, 22, 23, 24).

A request stays open in ZooKeeper until it is done or refused, so a new leader goes on with it.
"""

from collections.abc import Callable, Iterator

from msgspec import Struct, field
from msgspec.structs import replace

from hamgr.engine.fencing import first_fencing_voter
from hamgr.engine.leader.draft import LIVE_STATES, Draft, standby_after_fencing
from hamgr.engine.leader.election import is_majority_reachable, unreachable_and_confirmed_down
from hamgr.engine.leader.inputs import nodes_being_fenced
from hamgr.engine.leader.planner import (
    best_successor,
    draft_ineligibility,
    is_reported_active,
    unfenced_grantee_reason,
)
from hamgr.engine.leader.reconfigure import (
    cancel_voter_change,
    change_timing,
    change_voters,
)
from hamgr.model.reasons import Code, Reason, join
from hamgr.model.records import UNPLANNED, Grant, GroupPlan, Request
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
    """What the open requests and standby nodes ask of each group."""

    since: dict[str, Instant] = field(default_factory=dict)
    """When this leader first saw each request."""
    moves: dict[GroupName, NodeName] = field(default_factory=dict)
    """Where a group shall go."""
    waits: dict[str, Reason] = field(default_factory=dict)
    """For each open request, what it waits for."""
    maintenance: set[GroupName] = field(default_factory=set)
    """Groups that shall be in maintenance."""
    abandoned: set[GroupName] = field(default_factory=set)
    """Groups of a request for that which was refused just now."""
    voters: bool = False
    """The voters shall change."""
    settling: bool = False
    """Failures are being forgotten: who had them has yet to say that it is fit."""
    frozen: bool = False
    """No heir may stand in any group: voters change."""


def requested_groups(draft: Draft, request: Request) -> list[GroupName]:
    """Return the groups that a request is about; one that is not there is refused."""
    names = [group.name for group in draft.view.spec.groups]
    if request.group and request.group not in names:
        draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_GROUP(group=request.group))
        return []
    return [request.group] if request.group else names


def wait_or_answer(
    draft: Draft, request: Request, changes: RequestedChanges, waits: list[Reason], done: Reason
) -> None:
    """Answer that it is done when it waits for nothing more, unless it was answered already."""
    if waits:
        changes.waits[request.id] = waits[0]
    elif request.id not in draft.requests:
        draft.answer(request, RequestState.DONE, done)


def voters_not_suspecting(draft: Draft, node: NodeName) -> list[NodeName]:
    """Return the voters that have not accused a node which we do not hear: it may be well."""
    view = draft.view
    seat = view.members.get(node)
    if seat is None or seat.record.state not in LIVE_STATES:
        return []
    accusers = view.detector.suspecters(node, seat.record.lease_id, draft.now)
    return [
        voter
        for voter in view.voters.voting
        if voter not in (node, *accusers) and draft.says(voter) is not None
    ]


def confirmation(request: Request, node: NodeName) -> Reason:
    """Describe the operator's confirmation, made in `request`, that a node is down."""
    if request.by:
        return Code.CONFIRMED_BY(operator=request.by, node=node)
    return Code.CONFIRMED_BY_OPERATOR(node=node)


PROBE_WAIT_MAX: Duration = 20 * SECOND
"""Probes that hang keep nobody in maintenance for longer: well within the patience for requests."""


def maintenance_on(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Rule 22, entry: first nobody may inherit, then the record, then the holder disarms.

    The record is written only for a holder that is heard to read plans. From `ending` there is no
    way but back: what is in place at a silent owner may still run.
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
            group = draft.set_group(name, changed, Code.ENTERING_MAINTENANCE())
        reads = group.holder is None or draft.has_read(group.holder.node)
        bare = group.successor is None and not group.revoked and not group.handover
        if group.maintenance is Maintenance.ENDING or (
            group.maintenance is Maintenance.ENTERING and bare and reads
        ):
            changed = replace(group, maintenance=Maintenance.ON)
            group = draft.set_group(name, changed, Code.IN_MAINTENANCE())
        if group.maintenance is Maintenance.ENTERING:
            code = Code.AWAIT_HOLDER_READ if bare else Code.AWAIT_NO_SUCCESSOR
            waits.append(code(group=name))
        elif group.holder is not None and _armed(draft, group, name) is not False:
            waits.append(Code.AWAIT_DISARM(group=name))
    down = [name for name in names if _is_inactive(draft, name)]
    done = Code.GROUPS_IN_MAINTENANCE(groups=", ".join(names))
    if down:
        done = join([done, Code.GROUPS_INACTIVE(groups=", ".join(down))])
    wait_or_answer(draft, request, changes, waits, done)


def _is_stepping_down(draft: Draft, group: GroupPlan, name: GroupName) -> bool:
    """Tell whether a holder stops of its own accord, for an heir: withdrawing that one would leave
    the group down for as long as maintenance lasts."""
    heartbeat = draft.says(group.holder.node) if group.holder is not None else None
    word = heartbeat.report(name) if heartbeat is not None else None
    return (
        group.maintenance is Maintenance.OFF
        and group.successor is not None
        and word is not None
        and heartbeat is not None
        and not word.up
        and not word.stop_failed
        and (heartbeat.shutting_down or not word.eligible)
    )


def _is_inactive(draft: Draft, name: GroupName) -> bool:
    """Tell whether nothing of a group on one node is active, which maintenance leaves as it is."""
    spec, holder = draft.view.spec.group(name), draft.plan.groups.get(name, UNPLANNED).holder
    return (
        spec is not None
        and not spec.clone
        and not (holder is not None and is_reported_active(draft, holder, name))
    )


def _armed(draft: Draft, group: GroupPlan, name: GroupName) -> bool | None:
    """Return whether a group's holder says that its switch guards it; None if it is silent."""
    heartbeat = draft.says(group.holder.node) if group.holder is not None else None
    word = heartbeat.report(name) if heartbeat is not None else None
    return word.armed if word is not None else None


def disarmed(draft: Draft) -> list[GroupName]:
    """Return the groups that are in maintenance, by their owners' words too."""
    return [
        name
        for name, group in draft.plan.groups.items()
        if group.maintenance is Maintenance.ON and _armed(draft, group, name) is False
    ]


def cancel_incomplete_maintenance(draft: Draft, changes: RequestedChanges) -> None:
    """Rule 22: what nobody asks for any more and has not entered maintenance does not enter."""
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
            name in changes.abandoned
            and group.maintenance is Maintenance.ON
            and (_armed(draft, group, name) is not False)
        ):
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.ENDING),
                Code.MAINTENANCE_REVERTED(),
            )


def maintenance_off(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Rule 22, exit: the owner guards it again, or is certainly down."""
    names = requested_groups(draft, request)
    if not _no_unexpected_instances(draft, request, changes, names):
        return
    waits = []
    for name in names:
        group = draft.plan.groups.get(name, UNPLANNED)
        if group.maintenance is Maintenance.ON:
            group = draft.set_group(
                name, replace(group, maintenance=Maintenance.ENDING), Code.LEAVING_MAINTENANCE()
            )
            waits.append(_maintenance_exit_wait(draft, name, group))
        elif group.maintenance is Maintenance.ENDING:
            down = _holder_confirmed_down(draft, group, request)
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
    """Tell whether all who can read the request have found that nothing was started there by hand.
    Refuse it if one has: the owner would start a second copy, and nobody knows which has the data.
    """
    kept = {
        name
        for name in names
        if draft.plan.groups.get(name, UNPLANNED).maintenance is Maintenance.ON
    }
    late = [
        (said.sender, word)
        for said in (draft.own, *draft.view.detector.reachable_heartbeats(draft.now))
        for word in said.groups
        if said.zk_usable and word.probe_pending and word.group in kept
    ]
    for node, word in late:
        if word.reason is not None and word.reason.code in (Code.STRAY, Code.STRAY_NO_STOP):
            draft.answer(
                request,
                RequestState.REFUSED,
                Code.STRAY_IN_MAINTENANCE(group=word.group, node=node, cause=word.reason),
            )
            return False
    return not late or draft.now >= changes.since.get(request.id, draft.now) + PROBE_WAIT_MAX


def _maintenance_exit_wait(draft: Draft, name: GroupName, group: GroupPlan) -> Reason:
    """Return what a group that is leaving maintenance waits for."""
    if group.holder is None:
        return Code.AWAIT_CLUSTER()
    node = group.holder.node
    code = Code.AWAIT_REARM if draft.says(node) is not None else Code.AWAIT_REARM_UNREACHABLE
    return code(node=node, group=name)


def _holder_confirmed_down(draft: Draft, group: GroupPlan, request: Request) -> NodeName:
    """Return the owner of a group that leaves maintenance if an operator says that it is down."""
    node = group.holder.node if group.holder is not None and request.confirmed else ""
    return "" if draft.says(node) is not None or voters_not_suspecting(draft, node) else node


def end_maintenance(draft: Draft) -> None:
    """Rule 22, exit: the owner guards it again and says so, or says that nothing was there, or was
    fenced."""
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
        heartbeat, seen = draft.says(holder.node), draft.view.members.get(holder.node)
        if (
            heartbeat is None
            and seen is not None
            and draft.view.is_fenced(holder.node, max(holder.lease_id, seen.record.lease_id))
        ):
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.OFF, holder=None),
                Code.LEFT_MAINTENANCE(cause=Code.NODE_FENCED(node=holder.node)),
            )
            continue
        word = heartbeat.report(name) if heartbeat is not None else None
        if heartbeat is None or word is None or seen is None or heartbeat.expired:
            continue
        # One that has not read `ending` may yet disarm for the `on` before it.
        if not draft.has_read(holder.node):
            continue
        if word.armed and word.epoch == holder.epoch and seen.record.lease_id == heartbeat.lease_id:
            draft.check_member(holder.node)
            same = replace(
                holder, incarnation=heartbeat.incarnation, generation=heartbeat.generation
            )
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.OFF, holder=same),
                Code.LEFT_MAINTENANCE(cause=Code.STILL_HOLDER(node=holder.node)),
            )


REQUEST_TIMEOUT: Duration = 30 * SECOND
"""A request that is not done by then is refused, with what it waited for."""


def process_requests(draft: Draft, since: dict[str, Instant]) -> RequestedChanges:
    """Answer what can be answered and return the wishes of the rest.

    `since`: when this leader first saw each request, for its patience.
    """
    changes, settles = RequestedChanges(since), draft.view.timing.failure_timeout
    opened = sorted(
        (since.get(name, draft.now), name, request)
        for name, (request, _) in draft.view.requests.items()
        if request.state == RequestState.OPEN
    )
    for at, (seen, _, request) in enumerate(opened, 1):
        handler = _HANDLERS.get(request.kind)
        if any(_supersedes(other, request) for _, _, other in opened[at:]):
            _refuse(draft, request, changes, Code.SUPERSEDED())
        elif handler is None:
            _refuse(draft, request, changes, Code.UNSUPPORTED_REQUEST(kind=request.kind))
        else:
            handler(draft, request, changes)
            changes.settling |= request.kind == RequestKind.CLEAR and draft.now < seen + settles
            _enforce_timeout(draft, request, changes, seen + REQUEST_TIMEOUT)
    if not changes.voters:
        cancel_voter_change(draft)
    cancel_incomplete_maintenance(draft, changes)
    for name, (_, target) in _groups_to_drain(draft).items():
        if target:
            changes.moves.setdefault(name, target)
    return changes


def _enforce_timeout(
    draft: Draft, request: Request, changes: RequestedChanges, late: Instant
) -> None:
    """Refuse what is not done by then, unless it is under way and will go on."""
    if draft.requests.get(request.id, request).state != RequestState.OPEN or _is_under_way(
        draft, request
    ):
        return
    if draft.now < late:
        draft.wake_at(late)
        return
    if request.kind == RequestKind.STANDBY:
        until = _drain_obstacle(draft, request.node)
        names = [
            name
            for name, group in draft.plan.groups.items()
            if group.holder is not None and group.holder.node == request.node
        ]
        _complete_standby(draft, request, dict.fromkeys(names, until))
    else:
        waited = changes.waits.get(request.id, Code.AWAIT_CLUSTER())
        _refuse(
            draft, request, changes, Code.TIMED_OUT(seconds=REQUEST_TIMEOUT // SECOND, cause=waited)
        )


def _drain_obstacle(draft: Draft, node: NodeName) -> Reason | None:
    """Say what has to come about before a node can hand anything over, or nothing."""
    if not is_majority_reachable(draft.view, draft.now):
        return Code.AWAIT_MAJORITY()
    said = draft.says(node)
    if said is None or not said.zk_usable:
        return (
            Code.AWAIT_ZOOKEEPER(node=node)
            if said is not None
            else Code.AWAIT_REACHABLE(node=node, leader=draft.own.sender)
        )
    stuck = [
        name
        for name, group in draft.plan.groups.items()
        if group.holder is not None
        and group.holder.node == node
        and group.holder.epoch in group.stop_failed
    ]
    if stuck:
        return Code.AWAIT_STOP(node=node, groups=", ".join(stuck))
    unsure = {
        grant.node: True
        for group in draft.plan.groups.values()
        if group.holder is not None and group.holder.node == node
        for grant in group.unclean
    }
    return Code.AWAIT_STOP_CONFIRMED(nodes=", ".join(unsure)) if unsure else None


def _is_under_way(draft: Draft, request: Request) -> bool:
    """Tell whether it cannot be taken back any more, however long a service takes to stop."""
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
    """Tell whether somebody says that its devices are cutting a node off."""
    return node in nodes_being_fenced(
        (draft.own, *draft.view.detector.reachable_heartbeats(draft.now))
    )


def _refuse(draft: Draft, request: Request, changes: RequestedChanges, reason: Reason) -> None:
    """Answer no, and wish no more of it: what is refused is not carried out later (rule 12)."""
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
        changes.abandoned |= names


def _supersedes(later: Request, earlier: Request) -> bool:
    """Tell whether a later request of the same matter makes an earlier one void."""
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
    spec = draft.view.spec.group(request.group)
    if spec is None:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_GROUP(group=request.group))
    if spec.clone:
        return draft.answer(request, RequestState.REFUSED, Code.GROUP_IS_CLONE(group=spec.name))
    group = draft.plan.groups.get(spec.name, UNPLANNED)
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
        kept = group.maintenance is not Maintenance.OFF
        return draft.answer(
            request,
            RequestState.REFUSED,
            Code.GROUP_IN_MAINTENANCE(group=spec.name) if kept else Code.NO_OTHER_NODE(),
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
        else unfenced_grantee_reason(draft, spec.name)
        or (_move_refusal(draft, spec, group.holder, target))
    )
    if reason:
        if not is_reported_active(draft, group.holder, spec.name, up=True):
            reason = join([reason, Code.NOT_UP_YET(group=spec.name, node=group.holder.node)])
        return draft.answer(request, RequestState.REFUSED, reason)
    if not request.node:
        draft.requests[request.id] = replace(request, node=target)
    changes.moves[spec.name] = target
    changes.waits[request.id] = _handover_wait(draft, spec.name, group.holder.node, target)
    return None


def _stopped_dependents(draft: Draft, spec: GroupSpec) -> Iterator[str]:
    """Yield what must be with a group, and cannot be where that is now."""
    for one in draft.view.spec.groups:
        follows = spec in draft.view.spec.colocation_targets(one)
        decision = draft.placer.decision(one.name) if follows else None
        if decision is not None and not decision.assignment.nodes:
            yield headline(decision)


def _handover_wait(draft: Draft, name: GroupName, holder: NodeName, target: NodeName) -> Reason:
    """Return what the handover of a group from `holder` to `target` waits for."""
    group = draft.plan.groups[name]
    if not draft.has_read(holder):
        return Code.AWAIT_PLAN_READ(node=holder)
    if group.holder is not None and group.holder.epoch in group.stop_failed:
        return Code.AWAIT_STOP(node=holder, groups=name)
    if group.unclean:
        return Code.AWAIT_STOP_CONFIRMED(nodes=", ".join(grant.node for grant in group.unclean))
    return Code.AWAIT_TAKEOVER(node=target)


def _move_refusal(draft: Draft, spec: GroupSpec, holder: Grant, target: NodeName) -> Reason | None:
    """Say why a group cannot be moved to a node, or nothing if it can."""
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
    if draft.view.spec.node(request.node) is None:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=request.node))
    if request.node not in draft.plan.standby:
        draft.plan = replace(draft.plan, standby=(*draft.plan.standby, request.node))
        draft.note(Code.STANDBY_SET(node=request.node))
        changes.waits[request.id] = Code.AWAIT_DRAIN(node=request.node)
        return None
    staying = {
        name: _reason_to_stay(draft, name, request.node)
        for name, group in draft.plan.groups.items()
        if group.holder is not None and group.holder.node == request.node
    }
    if not all(staying.values()):
        moving = [name for name in staying if not staying[name]]
        changes.waits[request.id] = Code.AWAIT_MOVE(groups=moving[0])
        return None
    return _complete_standby(draft, request, staying)


def _complete_standby(
    draft: Draft, request: Request, staying: dict[GroupName, Reason | None]
) -> None:
    """Answer that a node is in standby, and which groups stay there, and why."""
    reason: list[Reason | str] = [Code.NODE_IN_STANDBY(node=request.node)]
    reason += [Code.GROUP_STAYS(group=name, cause=cause) for name, cause in staying.items()]
    reason += [
        Code.NOT_UP_YET(group=name, node=group.holder.node)
        for name, group in draft.plan.groups.items()
        if group.holder is not None
        and group.maintenance is Maintenance.OFF
        and not is_reported_active(draft, group.holder, name, up=True)
    ]
    reason += [
        headline(decision)
        for spec in draft.view.spec.groups
        if request.node in spec.nodes
        and draft.plan.groups.get(spec.name, UNPLANNED).holder is None
        and not spec.clone
        and (decision := draft.placer.decision(spec.name)) is not None
    ]
    return draft.answer(
        replace(request, remaining_groups=tuple(staying)), RequestState.DONE, join(reason)
    )


def _reason_to_stay(draft: Draft, name: GroupName, node: NodeName) -> Reason | None:
    """Say why a group cannot leave a node that is in standby, or nothing if it can."""
    if draft.plan.groups[name].handover:
        return None
    if draft.plan.groups[name].maintenance is not Maintenance.OFF:
        return Code.IN_MAINTENANCE()
    if still := unfenced_grantee_reason(draft, name):
        return still
    spec = draft.view.spec.group(name)
    bans: dict[NodeName, Reason | str | None] = (
        {one: draft_ineligibility(draft, spec, one) for one in spec.nodes}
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
            one.node: one.ban.reason if one.ban is not None else one.rejection
            for one in decision.candidates
        }
    told = ", ".join(f"{other} ({ban})" for other, ban in bans.items() if other != node)
    return Code.NO_OTHER_NODE(detail=told)


def _resume(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    if draft.view.spec.node(request.node) is None:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=request.node))
    moves = []
    if request.node in draft.plan.standby:
        standby = tuple(node for node in draft.plan.standby if node != request.node)
        draft.plan = replace(draft.plan, standby=standby)
        draft.note(Code.STANDBY_ENDED(node=request.node))
        moves = [
            Code.MOVES_FROM_STANDBY(group=name, node=target, holder=owner)
            for name, (owner, target) in _groups_to_drain(draft).items()
            if target == request.node and draft.plan.groups[name].maintenance is Maintenance.OFF
        ]
    return draft.answer(request, RequestState.DONE, join([Code.RESUMED(node=request.node), *moves]))


def _fence(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Who fences does so by the request alone (hamgr.engine.fencing): this answers it."""
    view, node = draft.view, request.node
    if view.spec.node(node) is None:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=node))
    if not any(node in device.nodes for device in view.spec.devices):
        return draft.answer(request, RequestState.REFUSED, Code.TARGET_NO_DEVICE(node=node))
    seen = view.members.get(node)
    if seen is None:
        return draft.answer(request, RequestState.REFUSED, Code.TARGET_NEVER_JOINED(node=node))
    lease_id = seen.record.lease_id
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
        draft.requests[request.id] = replace(request, generation=lease_id.generation)
    by = first_fencing_voter(node, view, draft.now)
    changes.waits[request.id] = (
        Code.AWAIT_FENCING(node=node, fencer=by) if by else Code.AWAIT_FENCER(node=node)
    )
    return None


def _incarnation_mismatch(request: Request) -> Reason:
    if not request.incarnation:
        return Code.REQUEST_UNBOUND(node=request.node)
    return Code.REQUEST_OUTDATED(node=request.node)


def _down(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """An operator vouches for a node: refused as long as anybody hears it (rule 13)."""
    node, seen = request.node, draft.view.members.get(request.node)
    groups = [
        group
        for group in draft.plan.groups.values()
        if group.maintenance in (Maintenance.OFF, Maintenance.ENDING)
    ]
    rights = [grant for group in groups for grant in group.grants if grant.node == node]
    doubted = any(grant.node == node for group in groups for grant in group.unclean)
    if draft.view.spec.node(node) is None and not rights and not doubted:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=node))
    if draft.says(node) is not None:
        if node == draft.own.sender:
            return draft.answer(request, RequestState.REFUSED, Code.NOT_DOWN_LEADER(node=node))
        return draft.answer(
            request, RequestState.REFUSED, Code.NOT_DOWN(node=node, observer=draft.own.sender)
        )
    if seen is not None and seen.record.incarnation > request.incarnation:
        return draft.answer(request, RequestState.REFUSED, _incarnation_mismatch(request))
    if hear := voters_not_suspecting(draft, node):
        changes.waits[request.id] = Code.AWAIT_SUSPICION(voters=", ".join(hear), node=node)
        return None
    draft.confirmed_down[node] = confirmation(request, node)
    if doubt := _confirm_down_without_quorum(draft, request):
        changes.waits[request.id] = doubt
        return None
    if rights:
        changes.waits[request.id] = Code.AWAIT_GRANTS_ENDED(node=node)
        return None
    request = replace(request, generation=seen.record.generation if seen is not None else 0)
    return draft.answer(
        request,
        RequestState.DONE,
        standby_after_fencing(draft, node, confirmation(request, node)),
    )


def _confirm_down_without_quorum(draft: Draft, request: Request) -> Reason | None:
    """Without a majority nobody else can say that a node is dead: its seat says so by an operator's
    word, once he has said it of every voter that is silent (rule 13). Return what is missing."""
    view = draft.view
    if is_majority_reachable(view, draft.now):
        return None
    silent, said = unreachable_and_confirmed_down(view, draft.now)
    if silent <= said:
        draft.write_dead(request.node, confirmation(request, request.node))
        return None
    others = " and ".join(sorted(silent - said))
    return Code.AWAIT_CONFIRMATIONS(nodes=others)


def _groups_to_drain(draft: Draft) -> dict[GroupName, tuple[NodeName, NodeName]]:
    """Return each group whose owner is in standby, with that owner and who can take it, if any."""
    found = {}
    for name, group in draft.plan.groups.items():
        spec, holder = draft.view.spec.group(name), group.holder
        if (
            spec is not None
            and holder is not None
            and holder.node in draft.plan.standby
            and (group.handover or holder.node not in draft.placer.assignment(name).nodes)
        ):
            successor = group.successor.node if group.successor is not None else ""
            if draft.view.spec.has_mandatory_constraint(name) and not group.handover:
                successor = draft.placer.assignment(name).node or successor
            found[name] = holder.node, successor or best_successor(draft, spec, holder.node, "")
    return found


def _clear(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Each node does it by itself as it reads the request, and says so by being fit again."""
    if request.node and draft.view.spec.node(request.node) is None:
        return draft.answer(request, RequestState.REFUSED, Code.NO_SUCH_NODE(node=request.node))
    names, waits = requested_groups(draft, request), []
    for node in draft.view.spec.nodes:
        heartbeat = draft.says(node.name) if request.node in ("", node.name) else None
        words = [heartbeat.report(name) for name in names] if heartbeat is not None else []
        if any(word is not None and word.failed for word in words):
            waits.append(Code.AWAIT_CLEAR(node=node.name))
    return wait_or_answer(draft, request, changes, waits, Code.CLEARED(groups=", ".join(names)))


def _change(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    change = change_voters if request.kind == RequestKind.VOTERS else change_timing
    state, reason, frozen = change(draft, request)
    if state != RequestState.OPEN:
        return draft.answer(request, state, reason)
    if request.kind == RequestKind.VOTERS:
        changes.voters, changes.frozen = True, frozen
    changes.waits[request.id] = reason
    return None


_HANDLERS: dict[str, Callable[[Draft, Request, RequestedChanges], None]] = {
    RequestKind.SWITCHOVER: _switchover,
    RequestKind.STANDBY: _standby,
    RequestKind.RESUME: _resume,
    RequestKind.MAINTENANCE_ON: maintenance_on,
    RequestKind.MAINTENANCE_OFF: maintenance_off,
    RequestKind.CLEAR: _clear,
    RequestKind.VOTERS: _change,
    RequestKind.TIMING: _change,
    RequestKind.FENCE: _fence,
    RequestKind.CONFIRM_DOWN: _down,
}
_SUBJECT: dict[str, str] = {
    RequestKind.STANDBY: "drain",
    RequestKind.RESUME: "drain",
    RequestKind.FENCE: "power",
    RequestKind.CONFIRM_DOWN: "power",
    RequestKind.MAINTENANCE_ON: "maintenance",
    RequestKind.MAINTENANCE_OFF: "maintenance",
}
