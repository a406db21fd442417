"""What operators ask of the plan as a whole, and how their requests are answered.

Maintenance of groups, by the plan: entry, and the two ways out (rule 22).

What operators asked for, turned into wishes that the planner can follow (rules 12, 22, 23, 24).

A request stays open in ZooKeeper until it is done or refused, so a new leader goes on with it.
"""

from collections.abc import Iterator

from msgspec import Struct, field
from msgspec.structs import replace

from hamgr.engine.fencing import first_fencing_voter
from hamgr.engine.leader.draft import LIVE_STATES, Draft, standby_after_fencing
from hamgr.engine.leader.election import is_majority_reachable, unreachable_and_confirmed_down
from hamgr.engine.leader.inputs import CUT_OFF, nodes_being_fenced
from hamgr.engine.leader.planner import (
    best_successor,
    draft_ineligibility,
    is_reported_active,
    unfenced_grantee_reason,
)
from hamgr.engine.leader.reconfigure import (
    FREEZE,
    cancel_voter_change,
    change_timing,
    change_voters,
)
from hamgr.model.reasons import Code
from hamgr.model.records import UNPLANNED, Grant, GroupPlan, Request
from hamgr.model.spec import GroupSpec
from hamgr.model.types import SECOND, Duration, GroupName, Instant, LeaseId, Maintenance, NodeName
from hamgr.placement.constraints import may_be_moved
from hamgr.placement.explain import headline, why_not
from hamgr.placement.model import Immovable


class RequestedChanges(Struct):
    """What the open requests and standby nodes ask of each group."""

    since: dict[str, Instant] = field(default_factory=dict)
    """When this leader first saw each request."""
    moves: dict[GroupName, NodeName] = field(default_factory=dict)
    """Where a group shall go."""
    waits: dict[str, str] = field(default_factory=dict)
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
        draft.answer(request, "refused", f"there is no group {request.group!r}")
        return []
    return [request.group] if request.group else names


def wait_or_answer(
    draft: Draft, request: Request, changes: RequestedChanges, waits: list[str], done: str
) -> None:
    """Answer that it is done when it waits for nothing more, unless it was answered already."""
    if waits:
        changes.waits[request.id] = waits[0]
    elif request.id not in draft.requests:
        draft.answer(request, "done", done)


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


def confirmed_by(request: Request) -> str:
    """Say whose word a request is."""
    return f"the word of {request.by}" if request.by else "an operator's word"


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
            waits.append(f"{name}: its owner to hand over")
            continue
        if group.maintenance is Maintenance.OFF:
            changed = replace(group, maintenance=Maintenance.ENTERING)
            group = draft.set_group(name, changed, "enters maintenance")
        reads = group.holder is None or draft.has_read(group.holder.node)
        bare = group.successor is None and not group.revoked and not group.handover
        if group.maintenance is Maintenance.ENDING or (
            group.maintenance is Maintenance.ENTERING and bare and reads
        ):
            changed = replace(group, maintenance=Maintenance.ON)
            group = draft.set_group(name, changed, "is in maintenance")
        if group.maintenance is Maintenance.ENTERING:
            waits.append(f"{name}: {'its owner to read the plan' if bare else 'heir to step back'}")
        elif group.holder is not None and _armed(draft, group, name) is not False:
            waits.append(f"{name}: its owner to disarm")
    down = [name for name in names if _is_inactive(draft, name)]
    left = f"; active nowhere: {', '.join(down)}" if down else ""
    wait_or_answer(draft, request, changes, waits, f"in maintenance: {', '.join(names)}{left}")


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
                "does not enter maintenance after all",
            )
        elif (
            name in changes.abandoned
            and group.maintenance is Maintenance.ON
            and (_armed(draft, group, name) is not False)
        ):
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.ENDING),
                "leaves maintenance, its owner has not disarmed",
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
                name, replace(group, maintenance=Maintenance.ENDING), "leaves maintenance"
            )
            waits.append(f"{name}: {_maintenance_exit_wait(draft, group)}")
        elif group.maintenance is Maintenance.ENDING:
            down = _holder_confirmed_down(draft, group, request)
            if down:
                draft.set_group(
                    name,
                    replace(group, maintenance=Maintenance.OFF, holder=None),
                    f"{down} is down by {confirmed_by(request)}",
                )
            else:
                waits.append(f"{name}: {_maintenance_exit_wait(draft, group)}")
    wait_or_answer(draft, request, changes, waits, f"out of maintenance: {', '.join(names)}")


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
        if said.zk_usable and word.waits and word.group in kept
    ]
    for node, word in late:
        if word.reason is not None and word.reason.code in (Code.STRAY, Code.STRAY_NO_STOP):
            draft.answer(
                request,
                "refused",
                (
                    f"{word.group}: {word.reason} on {node}, which has no right to "
                    "that; stop or demote it there, then say `hamgr maintenance off` again"
                ),
            )
            return False
    return not late or draft.now >= changes.since.get(request.id, draft.now) + PROBE_WAIT_MAX


def _maintenance_exit_wait(draft: Draft, group: GroupPlan) -> str:
    """Say who has yet to take a group back, and what an operator can do if that one is dead."""
    owner = group.holder.node if group.holder is not None else "its owner"
    if group.holder is None or draft.says(owner) is not None:
        return f"{owner} to take it back"
    return (
        f"{owner} to take it back, which is not heard; if it is down for certain, say so: "
        "`hamgr maintenance off --holder-is-down`"
    )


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
            found = "" if spec is not None and spec.clone else ", nothing was in place"
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.OFF, holder=None),
                f"out of maintenance{found}",
            )
            continue
        if holder.node in draft.confirmed_down:
            draft.set_group(
                name,
                replace(group, maintenance=Maintenance.OFF, holder=None),
                f"{holder.node} is down by {draft.confirmed_down[holder.node]}",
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
                f"{holder.node} was fenced",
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
                f"out of maintenance, {holder.node} guards it",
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
        if request.state == "open"
    )
    for at, (seen, _, request) in enumerate(opened, 1):
        handler = _HANDLERS.get(request.kind)
        if any(_supersedes(other, request) for _, _, other in opened[at:]):
            _refuse(draft, request, changes, "a later request takes its place")
        elif handler is None:
            _refuse(draft, request, changes, f"this version knows no request {request.kind!r}")
        else:
            handler(draft, request, changes)
            changes.settling |= request.kind == "clear" and draft.now < seen + settles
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
    if draft.requests.get(request.id, request).state != "open" or _is_under_way(draft, request):
        return
    if draft.now < late:
        draft.wake_at(late)
        return
    if request.kind == "standby":
        until = f"until {_drain_obstacle(draft, request.node)}"
        names = [
            name
            for name, group in draft.plan.groups.items()
            if group.holder is not None and group.holder.node == request.node
        ]
        _complete_standby(draft, request, dict.fromkeys(names, until))
    else:
        waited = changes.waits.get(request.id, "the cluster")
        _refuse(draft, request, changes, f"not done in 30 s, it waited for {waited}")


def _drain_obstacle(draft: Draft, node: NodeName) -> str:
    """Say what has to come about before a node can hand anything over, or nothing."""
    if not is_majority_reachable(draft.view, draft.now):
        return "a majority of the voters is heard again"
    said = draft.says(node)
    if said is None or not said.zk_usable:
        return (
            f"{node} can use ZooKeeper again"
            if said is not None
            else f"{node} is heard again by {draft.own.sender}, which leads"
        )
    stuck = [
        name
        for name, group in draft.plan.groups.items()
        if group.holder is not None
        and group.holder.node == node
        and group.holder.epoch in group.stop_failed
    ]
    if stuck:
        return f"{node} has got rid of {', '.join(stuck)}, or is fenced"
    unsure = {
        grant.node: True
        for group in draft.plan.groups.values()
        if group.holder is not None and group.holder.node == node
        for grant in group.unclean
    }
    return f"it is certain that {', '.join(unsure)} has stopped" if unsure else ""


def _is_under_way(draft: Draft, request: Request) -> bool:
    """Tell whether it cannot be taken back any more, however long a service takes to stop."""
    if request.kind == "voters":
        return bool(draft.plan.voters.outgoing)
    if request.kind == "standby":
        return not _drain_obstacle(draft, request.node)
    if request.kind == "fence":
        return _is_being_fenced(draft, request.node)
    group = draft.plan.groups.get(request.group, UNPLANNED)
    return (
        request.kind == "switchover"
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


def _refuse(draft: Draft, request: Request, changes: RequestedChanges, reason: str) -> None:
    """Answer no, and wish no more of it: what is refused is not carried out later (rule 12)."""
    if request.kind == "maintenance-on" and (entered := disarmed(draft)):
        reason += f"; in maintenance are {', '.join(entered)}"
    draft.answer(request, "refused", reason)
    if request.kind == "voters":
        changes.voters = changes.frozen = False
    elif request.kind == "switchover":
        changes.moves.pop(request.group, None)
    elif request.kind == "maintenance-on":
        names = {request.group} if request.group else set(draft.plan.groups)
        changes.maintenance -= names
        changes.abandoned |= names


def _supersedes(later: Request, earlier: Request) -> bool:
    """Tell whether a later request of the same matter makes an earlier one void."""
    if _SUBJECT.get(later.kind, later.kind) != _SUBJECT.get(earlier.kind, earlier.kind):
        return False
    if earlier.kind == "switchover":
        return later.group == earlier.group
    if later.kind in ("standby", "resume", "fence", "down"):
        return later.node == earlier.node
    contradicts = later.kind != earlier.kind and not earlier.group
    return later.group in ("", earlier.group) or contradicts


def _switchover(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    spec = draft.view.spec.group(request.group)
    if spec is None:
        return draft.answer(request, "refused", f"there is no group {request.group!r}")
    if spec.clone:
        return draft.answer(request, "refused", f"{spec.name} runs everywhere, and does not move")
    group = draft.plan.groups.get(spec.name, UNPLANNED)
    if group.holder is None:
        reason = _target_refusal(draft, spec, request.node) if request.node else ""
        return draft.answer(request, "refused", reason or f"{spec.name} is active nowhere")
    target = request.node or (
        group.successor.node
        if group.successor is not None
        else best_successor(draft, spec, group.holder.node, "")
    )
    if not target:
        kept = group.maintenance is not Maintenance.OFF
        return draft.answer(
            request,
            "refused",
            f"{spec.name} is in maintenance" if kept else "no other node can take it now",
        )
    if group.holder.node == target:
        if is_reported_active(draft, group.holder, spec.name, up=True):
            draft.answer(
                request,
                "done",
                "; ".join(
                    (
                        f"{target} is active under epoch {group.holder.epoch}",
                        *_stopped_dependents(draft, spec),
                    )
                ),
            )
        waits = draft.placer.assignment(spec.name).wait_reason
        changes.waits[request.id] = (
            _handover_wait(draft, group, target, target)
            if group.unclean
            else f"{target} to become active{waits and f': {waits}'}"
        )
        return None
    if group.maintenance is not Maintenance.OFF and not group.handover:
        return draft.answer(request, "refused", f"{spec.name} is in maintenance")
    reason = (
        ""
        if group.handover
        else unfenced_grantee_reason(draft, spec.name)
        or (_move_refusal(draft, spec, group.holder, target))
    )
    if reason:
        if not is_reported_active(draft, group.holder, spec.name, up=True):
            reason += f"; {spec.name} is not up yet, and is to be on {group.holder.node}"
        return draft.answer(request, "refused", reason)
    if not request.node:
        draft.requests[request.id] = replace(request, node=target)
    changes.moves[spec.name] = target
    changes.waits[request.id] = _handover_wait(draft, group, group.holder.node, target)
    return None


def _stopped_dependents(draft: Draft, spec: GroupSpec) -> Iterator[str]:
    """Yield what must be with a group, and cannot be where that is now."""
    for one in draft.view.spec.groups:
        follows = spec in draft.view.spec.colocation_targets(one)
        decision = draft.placer.decision(one.name) if follows else None
        if decision is not None and not decision.assignment.nodes:
            yield headline(decision)


def _handover_wait(draft: Draft, group: GroupPlan, holder: NodeName, target: NodeName) -> str:
    """Say what keeps a group from being handed over."""
    if not draft.has_read(holder):
        return f"{holder} to read the plan"
    if group.holder is not None and group.holder.epoch in group.stop_failed:
        return f"{holder} to get rid of it, or to be fenced: `hamgr status` says what is wrong"
    unsure = ", ".join(grant.node for grant in group.unclean)
    return (
        f"{holder}, which has to be sure first that {unsure} has stopped: see its fence "
        "devices, or say `hamgr fence --confirm` if it is down for certain"
        if unsure
        else f"{target} to become heir and to take over"
    )


def _move_refusal(draft: Draft, spec: GroupSpec, holder: Grant, target: NodeName) -> str:
    """Say why a group cannot be moved to a node, or nothing if it can."""
    if reason := _target_refusal(draft, spec, target):
        return reason
    if not (may_be_moved(draft.view.spec, spec) or spec.start_after):
        return ""
    decision = draft.placer.decision_if_moved(spec.name, target)
    if decision is None or decision.assignment.node != target:
        return why_not(decision, target) if decision is not None else ""
    waits = (
        decision.assignment.wait_reason
        if is_reported_active(draft, holder, spec.name, up=True)
        else ""
    )
    return f"it could not be started there yet: {waits}" if waits else ""


def _target_refusal(draft: Draft, spec: GroupSpec, target: NodeName) -> str:
    reason = draft_ineligibility(draft, spec, target) or (
        CUT_OFF if _is_being_fenced(draft, target) else ""
    )
    return f"{target} cannot take it: {reason}" if reason else ""


def _standby(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    if draft.view.spec.node(request.node) is None:
        return draft.answer(request, "refused", f"there is no node {request.node!r}")
    if request.node not in draft.plan.standby:
        draft.plan = replace(draft.plan, standby=(*draft.plan.standby, request.node))
        draft.lines.append(f"{request.node} goes to standby")
        changes.waits[request.id] = "its groups to move"
        return None
    staying = {
        name: _reason_to_stay(draft, name, request.node)
        for name, group in draft.plan.groups.items()
        if group.holder is not None and group.holder.node == request.node
    }
    if not all(staying.values()):
        changes.waits[request.id] = next(f"{name} to move" for name in staying if not staying[name])
        return None
    return _complete_standby(draft, request, staying)


def _complete_standby(draft: Draft, request: Request, staying: dict[GroupName, str]) -> None:
    """Answer that a node is in standby, and which groups stay there, and why."""
    reason = [f"{request.node} is in standby"]
    reason += [f"{name} stays there, {tie}" for name, tie in staying.items()]
    reason += [
        f"{name} is not up yet on {group.holder.node}"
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
        replace(request, remaining_groups=tuple(staying)), "done", "; ".join(reason)
    )


def _reason_to_stay(draft: Draft, name: GroupName, node: NodeName) -> str:
    """Say why a group cannot leave a node that is in standby, or nothing if it can."""
    if draft.plan.groups[name].handover:
        return ""
    if draft.plan.groups[name].maintenance is not Maintenance.OFF:
        return "it is in maintenance"
    if still := unfenced_grantee_reason(draft, name):
        return f"as {still}"
    spec = draft.view.spec.group(name)
    bans = (
        {one: draft_ineligibility(draft, spec, one) for one in spec.nodes}
        if spec is not None
        else {}
    )
    if "" in bans.values():
        decision = draft.placer.decision(name)
        if (
            decision is None
            or node not in decision.assignment.nodes
            or decision.immovable is Immovable.HOLDER_UNREACHABLE
        ):
            return ""
        bans = {
            one.node: one.ban.reason if one.ban is not None else one.rejection
            for one in decision.candidates
        }
    told = ", ".join(f"{other}: {ban}" for other, ban in bans.items() if other != node)
    return f"no other node can take it{told and f' ({told})'}"


def _resume(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    if draft.view.spec.node(request.node) is None:
        return draft.answer(request, "refused", f"there is no node {request.node!r}")
    moves = []
    if request.node in draft.plan.standby:
        standby = tuple(node for node in draft.plan.standby if node != request.node)
        draft.plan = replace(draft.plan, standby=standby)
        draft.lines.append(f"{request.node} is back from standby")
        moves = [
            f"; {name} moves to {target}, since its owner {owner} is in standby"
            for name, (owner, target) in _groups_to_drain(draft).items()
            if target == request.node and draft.plan.groups[name].maintenance is Maintenance.OFF
        ]
    return draft.answer(request, "done", f"{request.node} may run groups{''.join(moves)}")


def _fence(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    """Who fences does so by the request alone (hamgr.engine.fencing): this answers it."""
    view, node = draft.view, request.node
    if view.spec.node(node) is None:
        return draft.answer(request, "refused", f"there is no node {node!r}")
    if not any(node in device.nodes for device in view.spec.devices):
        return draft.answer(request, "refused", f"no fence device can cut {node} off")
    seen = view.members.get(node)
    if seen is None:
        return draft.answer(request, "refused", f"{node} has never joined")
    lease_id = seen.record.lease_id
    if request.generation and view.is_fenced(
        node, LeaseId(request.incarnation, request.generation)
    ):
        return draft.answer(request, "done", f"{node} was cut off")
    if lease_id.incarnation > request.incarnation and not _is_being_fenced(draft, node):
        return draft.answer(request, "refused", _incarnation_mismatch(request))
    if not request.generation:
        if view.is_fenced(node, lease_id):
            return draft.answer(
                request,
                "refused",
                f"{node} is cut off already, and has not been back since: see what is wrong there",
            )
        draft.requests[request.id] = replace(request, generation=lease_id.generation)
    by = first_fencing_voter(node, view, draft.now)
    changes.waits[request.id] = f"{node} to be cut off by " + (
        f"{by}, whose log says what its devices say" if by else "another voter: none is heard"
    )
    return None


def _incarnation_mismatch(request: Request) -> str:
    if not request.incarnation:
        return f"whoever asked had not read the seat of {request.node} yet: ask again"
    return f"{request.node} has been started again since that was said"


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
        return draft.answer(request, "refused", f"there is no node {node!r}")
    if draft.says(node) is not None:
        how = "leads" if node == draft.own.sender else f"is heard by {draft.own.sender}"
        return draft.answer(request, "refused", f"{node} is not down: it {how}")
    if seen is not None and seen.record.incarnation > request.incarnation:
        return draft.answer(request, "refused", _incarnation_mismatch(request))
    if hear := voters_not_suspecting(draft, node):
        changes.waits[request.id] = f"{', '.join(hear)} to hear {node} no more"
        return None
    draft.confirmed_down[node] = confirmed_by(request)
    if doubt := _confirm_down_without_quorum(draft, request):
        changes.waits[request.id] = doubt
        return None
    if rights:
        changes.waits[request.id] = f"the rights of {node} to go out"
        return None
    request = replace(request, generation=seen.record.generation if seen is not None else 0)
    return draft.answer(
        request,
        "done",
        f"{node} is down by {confirmed_by(request)}{standby_after_fencing(draft, node)}",
    )


def _confirm_down_without_quorum(draft: Draft, request: Request) -> str:
    """Without a majority nobody else can say that a node is dead: its seat says so by an operator's
    word, once he has said it of every voter that is silent (rule 13). Return what is missing."""
    view = draft.view
    if is_majority_reachable(view, draft.now):
        return ""
    silent, said = unreachable_and_confirmed_down(view, draft.now)
    if silent <= said:
        draft.write_dead(request.node, f"down by {confirmed_by(request)}")
        return ""
    others = " and ".join(sorted(silent - said))
    return f"a word on {others}, too: without a majority every silent voter has to be down"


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
        return draft.answer(request, "refused", f"there is no node {request.node!r}")
    names, waits = requested_groups(draft, request), []
    for node in draft.view.spec.nodes:
        heartbeat = draft.says(node.name) if request.node in ("", node.name) else None
        words = [heartbeat.report(name) for name in names] if heartbeat is not None else []
        if any(word is not None and word.failed for word in words):
            waits.append(f"{node.name} to forget its failures")
    return wait_or_answer(draft, request, changes, waits, f"forgotten: {', '.join(names)}")


def _change(draft: Draft, request: Request, changes: RequestedChanges) -> None:
    change = change_voters if request.kind == "voters" else change_timing
    state, reason = change(draft, request)
    if state in ("done", "refused"):
        return draft.answer(request, state, reason)
    if request.kind == "voters":
        changes.voters, changes.frozen = True, state == FREEZE
    changes.waits[request.id] = reason
    return None


_HANDLERS = {
    "switchover": _switchover,
    "standby": _standby,
    "resume": _resume,
    "maintenance-on": maintenance_on,
    "maintenance-off": maintenance_off,
    "clear": _clear,
    "voters": _change,
    "times": _change,
    "fence": _fence,
    "down": _down,
}
_SUBJECT = {
    "standby": "drain",
    "resume": "drain",
    "fence": "power",
    "down": "power",
    "maintenance-on": "maintenance",
    "maintenance-off": "maintenance",
}
