"""What the leader waits for a moment for before it decides: starts, new files, first words.

The next plan: a function of what the leader knows (rules 12, 16 to 19, 22).

Each step is one change that is safe by itself; the leader writes it, sees what becomes of it, and
asks again. A draft carries what its transaction must check beside the leader record and the plan.
"""

from collections.abc import Collection

from msgspec.structs import replace

from hamgr.engine.grants import is_stranded
from hamgr.engine.leader.draft import Draft
from hamgr.engine.leader.inputs import (
    HeartbeatLookup,
    ineligibility,
    is_last_resort,
    is_partitioned,
    node_ineligibility,
    reported_ineligibility,
    successor_ineligibility,
)
from hamgr.engine.view import ClusterView, is_stop_failed, unplanned_stop_failures
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, Grant, GroupPlan
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    SECOND,
    Duration,
    GroupName,
    Instant,
    Maintenance,
    MemberState,
    NodeName,
)

SETTLING_INTERVALS = 20
"""For so long at most, from when it began to lead or to go by a file."""
REPLICA_WAIT_MAX: Duration = 60 * SECOND
"""So long a group that is nowhere waits for replicas that are being started: none is worth more."""


def must_wait(draft: Draft, spec: GroupSpec) -> bool:
    """Tell whether a group that is nowhere cannot be given to a node yet: what it must be with is
    nowhere either, or it, what it requires, or one that comes before it and must be apart, waits
    for replicas (rule 18)."""
    file = draft.view.spec
    return (
        is_config_propagating(draft)
        or any(
            _has_no_holder(draft, one.name)
            for one in file.colocation_targets(spec)
            if not one.clone
        )
        or any(_awaits_replicas(draft, one) for one in (spec.name, *spec.start_after))
        or any(
            _awaits_replicas(draft, foe) and draft.placer.order(foe) < draft.placer.order(spec.name)
            for foe in (file.anti_colocated.get(spec.name, ()) if spec.nodes else ())
        )
    )


def awaits_better_node(draft: Draft, spec: GroupSpec, best: NodeName) -> bool:
    """Tell whether another node may yet prove better: a while, for who was not heard (rule 18)."""
    standby, members = draft.plan.standby, draft.view.members
    lacking = [
        node
        for node in spec.nodes
        if node not in draft.members
        and node_ineligibility(node, draft.view, draft.says, standby)
        not in (None, Code.NODE_STANDBY())
        and not (
            node in members and members[node].record.state in (MemberState.DEAD, MemberState.LEFT)
        )
    ]
    has_data = any([service.promotable for service in spec.services])
    is_new = draft.plan.groups.get(spec.name, UNPLANNED).max_epoch == 0
    first = max(spec.nodes, key=lambda node: spec.prefer.get(node, 0))
    is_open = (lacking and (has_data or (is_new and best != first))) or (
        is_new and best != draft.placer.assignment(spec.name).node
    )
    return bool(is_open) and _is_settling(draft, max(draft.led_since, draft.view.configured_at))


def nodes_with_starting_replica(
    spec: GroupSpec, view: ClusterView, says: HeartbeatLookup, standby: Collection[NodeName]
) -> list[NodeName]:
    """Return the nodes where a group's replicas are being started, and may prove the best."""
    return [
        node
        for node in spec.nodes
        if (said := says(node)) is not None
        and (word := said.report(spec.name)) is not None
        and word.replica_starting
        and not node_ineligibility(node, view, says, standby)
    ]


def is_config_propagating(draft: Draft) -> bool:
    """Tell whether a new file may not have come to all nodes yet, which judge by the former one."""
    return any(
        (said := draft.says(node.name)) is not None and said.config != draft.own.config
        for node in draft.view.spec.nodes
    ) and _is_settling(draft, draft.view.configured_at)


def _has_no_holder(draft: Draft, name: GroupName) -> bool:
    return draft.plan.groups.get(name, UNPLANNED).holder is None


def _awaits_replicas(draft: Draft, name: GroupName) -> bool:
    spec = draft.view.spec.group(name)
    if (
        spec is None
        or spec.clone
        or not _has_no_holder(draft, name)
        or not nodes_with_starting_replica(spec, draft.view, draft.says, draft.plan.standby)
    ):
        return False
    until = draft.unplaced_since.setdefault(name, draft.now) + REPLICA_WAIT_MAX
    if draft.now < until:
        draft.wake_at(until)
    return draft.now < until


def _is_settling(draft: Draft, since: Instant) -> bool:
    settled = since + SETTLING_INTERVALS * draft.view.timing.interval
    if draft.now < settled:
        draft.wake_at(settled)
    return draft.now < settled


def planned_groups(draft: Draft) -> list[GroupSpec]:
    """Return every group that needs a right, and a stand-in for each that only the plan has.

    Nobody can be given such a one: its rights go out like all others, and its epochs and doubts
    are remembered in case it comes back.
    """
    specs = [spec for spec in draft.view.spec.groups if not spec.clone]
    names = {spec.name for spec in specs}
    return [
        *specs,
        *(
            GroupSpec(name=name, nodes=(), fencing_required=True)
            for name in draft.plan.groups
            if name not in names
        ),
    ]


def plan_group(draft: Draft, spec: GroupSpec, wanted: NodeName, frozen: bool) -> None:
    """Bring one group a step further.

    `wanted`: where the group shall move, or nothing. `frozen`: no heir may stand (rules 19, 22,
    23).
    """
    group = draft.plan.groups.get(spec.name, UNPLANNED)
    if group.maintenance in (Maintenance.ON, Maintenance.ENDING):
        return
    group = _record_takeover(draft, spec, group)
    holder = group.holder
    group = _apply_confirmations(draft, spec, _record_stop_failures(draft, spec, group))
    if holder is not None and is_reported_active(draft, holder, spec.name):
        group = _clear_unclean(draft, spec, group, holder)
    group = _remove_ended_grants(draft, spec, group)
    if group.holder is None:
        group = _assign_holder(draft, spec, group)
    if group.holder is not None:
        draft.unplaced_since.pop(spec.name, None)
        _plan_successor(draft, spec, group, wanted, frozen)


def _clear_unclean(draft: Draft, spec: GroupSpec, group: GroupPlan, holder: Grant) -> GroupPlan:
    """Whoever is active has waited for its predecessors, but for one that is heard only now to be
    stuck: that is still to be fenced."""
    stuck = tuple(
        grant
        for grant in group.unclean
        if grant.epoch in group.stop_failed and not _has_stopped(draft, spec, grant)
    )
    if stuck == group.unclean:
        return group
    return draft.set_group(
        spec.name,
        replace(group, unclean=stuck),
        Code.PREDECESSORS_STOPPED(node=holder.node),
    )


def _record_stop_failures(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Remember who cannot get rid of the group, for those who never heard it say so (rule 13)."""
    late = unplanned_stop_failures(spec.name, draft.view, draft.now)
    if late:
        nodes = ", ".join(grant.node for grant in late)
        group = draft.set_group(
            spec.name,
            replace(group, unclean=(*group.unclean, *late)),
            Code.STOP_FAILURE_UNPLANNED(nodes=nodes),
        )
    stuck = []
    for grant in (*group.grants, *group.unclean):
        word = draft.word(grant, spec.name)
        if (
            word.stop_failed and word.epoch == grant.epoch
            if word is not None
            else (is_stop_failed(grant, spec.name, draft.view))
        ):
            stuck.append(grant.epoch)
    if tuple(stuck) == group.stop_failed:
        return group
    news = [
        grant.epoch
        for grant in (*group.grants, *group.unclean)
        if (grant.epoch in stuck) is not (grant.epoch in group.stop_failed)
    ]
    nodes = ", ".join(
        grant.node for grant in (*group.grants, *group.unclean) if grant.epoch in news
    )
    is_so = not any(epoch in group.stop_failed for epoch in news)
    return draft.set_group(
        spec.name,
        replace(group, stop_failed=tuple(stuck)),
        Code.STOP_FAILURE_RECORDED(nodes=nodes)
        if is_so
        else Code.STOP_FAILURE_CLEARED(nodes=nodes),
    )


def _apply_confirmations(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Wait no longer for nodes that are down by somebody's word."""
    gone = [grant for grant in group.unclean if grant.node in draft.confirmed_down]
    if not gone:
        return group
    rest = tuple(grant for grant in group.unclean if grant not in gone)
    return draft.set_group(
        spec.name,
        replace(group, unclean=rest),
        draft.confirmed_down[gone[0].node],
    )


def _record_takeover(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Rule 18: an heir, or a leaving right above the holder, that is seen active is the holder."""
    above = group.holder.epoch if group.holder is not None else 0
    for grant in (group.successor, *group.revoked):
        if grant is None or grant.epoch <= above or not is_reported_active(draft, grant, spec.name):
            continue
        others = tuple(one for one in group.grants if one != grant)
        changed = replace(
            group, holder=grant, successor=None, handover=False, revoked=others, unclean=()
        )
        group = draft.set_group(
            spec.name, changed, Code.TOOK_OVER(node=grant.node, epoch=grant.epoch)
        )
        above = grant.epoch
    return group


def is_reported_active(draft: Draft, grant: Grant, group: GroupName, *, up: bool = False) -> bool:
    """Tell whether a right's own incarnation says that it is active under it; `up`: wholly."""
    own = draft.own
    mine = (grant.node, grant.incarnation) == (own.sender, own.incarnation)
    word = own.report(group) if mine else draft.view.report(grant, group)
    return word is not None and word.epoch == grant.epoch and (word.up or not up)


def _remove_ended_grants(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Take out of the plan what is out, and let the heir inherit (rules 17, 18)."""
    leaving = tuple(
        one for one in group.revoked if not draft.is_ended(one, spec.name, group.maintenance)
    )
    if leaving != group.revoked:
        gone = [one for one in group.revoked if one not in leaving]
        changed = replace(_record_unclean(draft, spec, group, gone), revoked=leaving)
        said = all(draft.is_released(one, spec.name) for one in gone)
        code = Code.REVOKED_RELEASED if said else Code.REVOKED_ENDED
        group = draft.set_group(
            spec.name, changed, code(nodes=", ".join(grant.node for grant in gone))
        )
    if group.successor is not None and draft.is_ended(
        group.successor, spec.name, group.maintenance
    ):
        gone = [] if _successor_never_started(draft, spec, group) else [group.successor]
        changed = replace(_record_unclean(draft, spec, group, gone), successor=None, handover=False)
        group = draft.set_group(
            spec.name,
            changed,
            Code.SUCCESSOR_ENDED(node=group.successor.node, epoch=group.successor.epoch),
        )
    holder, successor = group.holder, group.successor
    if (
        holder is None
        or not draft.is_ended(holder, spec.name, group.maintenance)
        or (successor is None and group.revoked)
    ):
        return group
    if successor is not None and is_stranded(successor, draft.view, draft.now):
        draft.wake_at(draft.now + draft.view.timing.interval)
        return group
    word = draft.word(successor, spec.name) if successor is not None else None
    if (reason := reported_ineligibility(word)) and not is_last_resort(word):
        # It does not use its right, and as the holder it would have to.
        return revoke_successor(draft, spec, reason)
    changed = replace(
        _record_unclean(draft, spec, group, [holder]),
        holder=successor,
        successor=None,
        handover=False,
    )
    reason = None if group.handover else reported_ineligibility(draft.word(holder, spec.name))
    if successor is None:
        change = Code.HOLDER_ENDED(node=holder.node, cause=reason)
    else:
        change = Code.HOLDER_REPLACED(
            node=holder.node, successor=successor.node, epoch=successor.epoch, cause=reason
        )
    return draft.set_group(spec.name, changed, change)


def _successor_never_started(draft: Draft, spec: GroupSpec, group: GroupPlan) -> bool:
    """Tell whether an heir has certainly not begun: it needs our credits, and we, the holder, have
    not said `done`."""
    holder, successor, own = group.holder, group.successor, draft.own
    return (
        successor is not None
        and holder is not None
        and (
            (holder.node, holder.incarnation) == (own.sender, own.incarnation)
            and not draft.is_released(holder, spec.name)
            and is_stranded(successor, draft.view, draft.now)
        )
    )


def _record_unclean(
    draft: Draft, spec: GroupSpec, group: GroupPlan, gone: list[Grant]
) -> GroupPlan:
    """Remember who went out without a word, where that does not mean stopped (rules 13, 14)."""
    silent = tuple(
        one
        for one in gone
        if not _has_stopped(draft, spec, one)
        and one.node not in draft.confirmed_down
        and (spec.stop_within or spec.fencing_required or one.epoch in group.stop_failed)
    )
    return replace(group, unclean=(*group.unclean, *silent))


def _has_stopped(draft: Draft, spec: GroupSpec, grant: Grant) -> bool:
    """Tell whether nothing of a right runs any more: by its node's word, its seat or a fence."""
    view = draft.view
    return (
        draft.is_released(grant, spec.name)
        or view.is_stopped_by_member_record(grant)
        or view.is_fenced(grant.node, grant.lease_id)
    )


def _assign_holder(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Give the group to the best node that can have it; every other right is out (rule 18)."""
    if group.successor is not None or group.revoked or not spec.nodes or must_wait(draft, spec):
        return group
    assignment = draft.placer.assignment(spec.name)
    # Who must be with another waits until it can be there: heirs are for the other's death.
    others = () if draft.view.spec.is_dependent(spec) else assignment.successors
    bans = {
        node: draft_ineligibility(draft, spec, node)
        for node in (*assignment.nodes, *others)
        if _can_read_plan(draft, node) and not anti_colocated_on(draft, spec, node)
    }
    fit = [node for node, ban in bans.items() if not ban] or [
        node for node in bans if is_last_resort_node(draft, spec, node)
    ]
    if not fit or draft.declare_dead(fit[0]):  # by this very transaction: another one's turn
        return group
    if awaits_better_node(draft, spec, fit[0]):
        return group
    grant = _new_grant(draft, fit[0], group)
    draft.check_member(grant.node)
    changed = replace(group, holder=grant, max_epoch=grant.epoch, handover=False)
    return draft.set_group(
        spec.name, changed, Code.HOLDER_ASSIGNED(node=grant.node, epoch=grant.epoch)
    )


def is_last_resort_node(draft: Draft, spec: GroupSpec, node: NodeName) -> bool:
    """Tell whether a node can have a group only if no other can: it is never its heir."""
    said = draft.says(node)
    barred = node in draft.members or node_ineligibility(
        node, draft.view, draft.says, draft.plan.standby
    )
    return not barred and said is not None and is_last_resort(said.report(spec.name))


def draft_ineligibility(draft: Draft, spec: GroupSpec, node: NodeName) -> Reason | None:
    """Say why a node cannot be given a group by this draft, or nothing if it can."""
    if node in draft.members:
        return Code.NODE_DEAD()
    return ineligibility(node, spec, draft.view, draft.says, draft.plan.standby)


def _can_read_plan(draft: Draft, node: NodeName) -> bool:
    """Tell whether a node would read that it was given something (rule 18)."""
    said = draft.says(node)
    return said is not None and said.zk_usable


def anti_colocated_on(draft: Draft, spec: GroupSpec, node: NodeName) -> list[GroupSpec]:
    """Return the groups that may still run on a node, and must be apart from this one, or from one
    that it must be with: it does not go there alone."""
    known, found = draft.view.spec, []
    for name in known.anti_colocated.get(spec.name, ()):
        group, foe = draft.plan.groups.get(name, UNPLANNED), known.group(name)
        if foe is not None and any(
            grant is not None and grant.node == node for grant in (group.holder, *group.revoked)
        ):
            found.append(foe)
    for target in known.colocation_targets(spec) if not found else ():
        if not target.clone:
            found += anti_colocated_on(draft, target, node)
    return found


def _new_grant(draft: Draft, node: NodeName, group: GroupPlan) -> Grant:
    lease_id = draft.view.members[node].record.lease_id
    return Grant(
        node=node,
        incarnation=lease_id.incarnation,
        generation=lease_id.generation,
        epoch=group.max_epoch + 1,
    )


def _plan_successor(
    draft: Draft, spec: GroupSpec, group: GroupPlan, wanted: NodeName, frozen: bool
) -> None:
    holder, successor = group.holder, group.successor
    assert holder is not None
    # A thousand groups need no thousand answers.
    asked = wanted or (successor is None and _may_have_successor(draft, group))
    best = best_successor(draft, spec, holder.node, wanted) if asked and not frozen else ""
    if successor is None:
        if best and _may_have_successor(draft, group) and not draft.declare_dead(best):
            _assign_successor(draft, spec, group, best)
        elif _lacks_voters_for_successor(draft, group):
            _release_without_successor(draft, spec, group, wanted)
        return
    bans = draft_ineligibility(draft, spec, successor.node) or _constraint_violation(
        draft, spec, successor.node
    )
    if group.handover and wanted and not bans:
        return
    # One that has begun to stop does so to the end.
    if (
        group.handover
        and draft.placer.assignment(spec.name).nodes
        and is_reported_active(draft, holder, spec.name, up=True)
    ):
        group = draft.set_group(
            spec.name, replace(group, handover=False), Code.HANDOVER_CANCELLED(node=holder.node)
        )
    if frozen or bans or (wanted and best and best != successor.node):
        reason = bans or (Code.SUCCESSORS_SUSPENDED() if frozen else Code.MOVING_TO(node=best))
        revoke_successor(draft, spec, reason)
    elif (wanted == successor.node if wanted else _is_unused(draft, group, spec.name)) and (
        _may_hand_over(draft, spec, holder, successor)
    ):
        draft.set_group(
            spec.name,
            replace(group, handover=True),
            Code.HANDOVER_STARTED(
                node=holder.node, successor=successor.node, cause=draft.placer.move_cause(spec.name)
            ),
        )


def _is_unused(draft: Draft, group: GroupPlan, name: GroupName) -> bool:
    """Tell whether a holder leaves its right alone, as it is not fit any more (rule 10)."""
    word = draft.word(group.holder, name) if group.holder is not None else None
    return word is not None and word.waiting and not word.eligible and not group.handover


def _may_hand_over(draft: Draft, spec: GroupSpec, holder: Grant, successor: Grant) -> bool:
    """Tell whether a group can be taken over at once, with all that must go along."""
    return (
        _is_ready_to_take_over(draft, successor)
        and draft.has_read(holder.node)
        and (
            draft.is_waiting(holder, spec.name)
            or (
                is_reported_active(draft, holder, spec.name)
                and _targets_follow(draft, spec, successor.node, at_once=True)
                and not unfenced_grantee_reason(draft, spec.name)
            )
        )
    )


def unfenced_grantee_reason(draft: Draft, name: GroupName) -> Reason | None:
    """Say which node keeps an active group from being started elsewhere, or nothing (rule 13)."""
    group = draft.plan.groups.get(name, UNPLANNED)
    stuck = [grant.node for grant in group.unclean if grant.epoch in group.stop_failed]
    if group.holder is None or not stuck or not is_reported_active(draft, group.holder, name):
        return None  # whoever is not active yet waits, which is not for ever
    return Code.MAY_RUN_UNFENCED(node=stuck[0])


def revoke_successor(draft: Draft, spec: GroupSpec, reason: Reason) -> GroupPlan:
    """Take an heir's right back: it is leaving until its node says that it will not use it."""
    group = draft.plan.groups[spec.name]
    successor = group.successor
    assert successor is not None
    return draft.set_group(
        spec.name,
        replace(group, successor=None, revoked=(*group.revoked, successor)),
        Code.SUCCESSOR_REVOKED(node=successor.node, cause=reason),
    )


def _constraint_violation(draft: Draft, spec: GroupSpec, successor: NodeName) -> Reason | None:
    """Say why an heir must not take over, by where other groups are, or nothing."""
    if not spec.colocate_with and spec.name not in draft.view.spec.anti_colocated:
        return None
    assignment = draft.placer.assignment(spec.name)
    able = (
        successor in assignment.nodes or successor in assignment.successors
    ) and _targets_follow(draft, spec, successor)
    return None if able else Code.NODE_CONSTRAINED()


def _targets_follow(
    draft: Draft, spec: GroupSpec, node: NodeName, *, at_once: bool = False
) -> bool:
    """Tell whether what a group must be with is on a node, or would take over there: they have one
    heir (rule 18). One without any is no bar, unless the group is to leave `at_once`."""
    for target in draft.view.spec.colocation_targets(spec):
        group = draft.plan.groups.get(target.name)
        if target.clone or group is None:
            continue
        owners = [grant.node for grant in (group.holder, group.successor) if grant is not None]
        if node not in owners and (at_once or group.successor is not None):
            return False
    return True


def best_successor(draft: Draft, spec: GroupSpec, holder: NodeName, wanted: NodeName) -> NodeName:
    """Return the best heir: the wanted node if it can be, else by strength, hearing and place."""
    fit, view = _eligible_alternatives(draft, spec, holder), draft.view
    if wanted:
        return (
            wanted
            if wanted in fit
            and _successor_ineligibility(draft, wanted, holder) != Code.NODE_NOT_ONLINE()
            else ""
        )
    strong = [node for node in fit if not _successor_ineligibility(draft, node, holder)]
    return min(strong, default="", key=lambda node: is_partitioned(node, holder, view, draft.says))


def _eligible_alternatives(draft: Draft, spec: GroupSpec, holder: NodeName) -> list[NodeName]:
    """Return the other nodes that could have a group now, the best first."""
    return [
        node
        for node in draft.placer.ranked(spec, holder)
        if not draft_ineligibility(draft, spec, node)
        and _can_read_plan(draft, node)
        and not anti_colocated_on(draft, spec, node)
        and node != draft.bump_node
        and _targets_follow(draft, spec, node)
    ]


def _lacks_voters_for_successor(draft: Draft, group: GroupPlan) -> bool:
    """Tell whether a holder lives on its claim for good, since the voters that are left are no
    majority: an heir could not act on its silence (rule 18)."""
    view = draft.view
    left = view.remaining_voters(draft.now)
    return not view.quorum.is_majority(left) and not group.revoked and not group.handover


def _release_without_successor(
    draft: Draft, spec: GroupSpec, group: GroupPlan, wanted: NodeName
) -> None:
    """Have a holder stop that shall not have its group, though nobody can be its heir: a better
    node becomes holder after it."""
    assert group.holder is not None
    holder = group.holder.node
    asked = wanted if draft.placer.requested.get(spec.name) == wanted else ""  # no mere preference
    reason = Code.MOVING_TO(node=asked) if asked else draft_ineligibility(draft, spec, holder)
    others = (
        _eligible_alternatives(draft, spec, holder) if reason and draft.has_read(holder) else []
    )
    if asked in others or (others and not asked):
        draft.set_group(
            spec.name, replace(group, handover=True), Code.HOLDER_STOPS(node=holder, cause=reason)
        )


def _successor_ineligibility(draft: Draft, node: NodeName, holder: NodeName) -> Reason | None:
    return successor_ineligibility(node, holder, draft.view, draft.says, draft.now)


def _may_have_successor(draft: Draft, group: GroupPlan) -> bool:
    """Tell whether nothing is leaving, and the holder is a `member` in its round (rule 18)."""
    holder = group.holder
    held = draft.view.members.get(holder.node) if holder is not None else None
    return (
        not group.revoked
        and holder is not None
        and held is not None
        and held.record.lease_id == holder.lease_id
        and held.record.state is MemberState.ONLINE
    )


def _assign_successor(draft: Draft, spec: GroupSpec, group: GroupPlan, node: NodeName) -> None:
    """Rule 18: holder and heir are both `member` in the rounds named, by the transaction too."""
    holder = group.holder
    assert holder is not None and not group.revoked
    if (
        draft.view.members[node].record.state is not MemberState.ONLINE
        or holder.node in draft.members
    ):
        return
    grant = _new_grant(draft, node, group)
    draft.check_member(holder.node)
    draft.check_member(node)
    draft.set_group(
        spec.name,
        replace(group, successor=grant, max_epoch=grant.epoch),
        Code.SUCCESSOR_ASSIGNED(node=node, epoch=grant.epoch),
    )


def _is_ready_to_take_over(draft: Draft, successor: Grant) -> bool:
    """Tell whether the heir knows that it is heir, and would be able to act on the release."""
    heartbeat = draft.says(successor.node)
    return (
        heartbeat is not None
        and draft.has_read(successor.node)
        and heartbeat.lease_id == successor.lease_id
        and not heartbeat.expired
    )
