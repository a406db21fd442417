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
    IN_STANDBY,
    HeartbeatLookup,
    ineligibility,
    is_last_resort,
    is_partitioned,
    node_ineligibility,
    reported_ineligibility,
    successor_ineligibility,
)
from hamgr.engine.view import Knowledge, is_stuck, without_right
from hamgr.model.records import UNPLANNED, GroupPlan, Right
from hamgr.model.spec import GroupSpec
from hamgr.model.types import SECOND, Duration, GroupName, Instant, Maintenance, NodeName, SeatState

SETTLING_INTERVALS = 20
"""For so long at most, from when it began to lead or to go by a file."""
REPLICA_WAIT_MAX: Duration = 60 * SECOND
"""So long a group that is nowhere waits for replicas that are being started: none is worth more."""


def must_wait(draft: Draft, spec: GroupSpec) -> bool:
    """Tell whether a group that is nowhere cannot be given to a node yet: what it must be with is
    nowhere either, or it, what it requires, or one that comes before it and must be apart, waits
    for replicas (rule 18)."""
    file = draft.knowledge.spec
    return (
        is_config_propagating(draft)
        or any(_has_no_holder(draft, one.name) for one in file.targets(spec) if not one.everywhere)
        or any(_awaits_replicas(draft, one) for one in (spec.name, *spec.requires))
        or any(
            _awaits_replicas(draft, foe) and draft.placer.order(foe) < draft.placer.order(spec.name)
            for foe in (file.foes.get(spec.name, ()) if spec.nodes else ())
        )
    )


def awaits_better_node(draft: Draft, spec: GroupSpec, best: NodeName) -> bool:
    """Tell whether another node may yet prove better: a while, for who was not heard (rule 18)."""
    standby, seats = draft.plan.standby, draft.knowledge.seats
    lacking = [
        node
        for node in spec.nodes
        if node not in draft.seats
        and node_ineligibility(node, draft.knowledge, draft.says, standby) not in ("", IN_STANDBY)
        and not (node in seats and seats[node].seat.state in (SeatState.DEAD, SeatState.LEFT))
    ]
    has_data = any([service.promotable for service in spec.services])
    is_new = draft.plan.groups.get(spec.name, UNPLANNED).top_epoch == 0
    first = max(spec.nodes, key=lambda node: spec.prefer.get(node, 0))
    is_open = (lacking and (has_data or (is_new and best != first))) or (
        is_new and best != draft.placer.assignment(spec.name).node
    )
    return bool(is_open) and _is_settling(
        draft, max(draft.led_since, draft.knowledge.configured_at)
    )


def nodes_with_starting_replica(
    spec: GroupSpec, knowledge: Knowledge, says: HeartbeatLookup, standby: Collection[NodeName]
) -> list[NodeName]:
    """Return the nodes where a group's replicas are being started, and may prove the best."""
    return [
        node
        for node in spec.nodes
        if (said := says(node)) is not None
        and (word := said.word(spec.name)) is not None
        and word.comes
        and not node_ineligibility(node, knowledge, says, standby)
    ]


def is_config_propagating(draft: Draft) -> bool:
    """Tell whether a new file may not have come to all nodes yet, which judge by the former one."""
    return any(
        (said := draft.says(node.name)) is not None and said.config != draft.own.config
        for node in draft.knowledge.spec.nodes
    ) and _is_settling(draft, draft.knowledge.configured_at)


def _has_no_holder(draft: Draft, name: GroupName) -> bool:
    return draft.plan.groups.get(name, UNPLANNED).holder is None


def _awaits_replicas(draft: Draft, name: GroupName) -> bool:
    spec = draft.knowledge.spec.group(name)
    if (
        spec is None
        or spec.everywhere
        or not _has_no_holder(draft, name)
        or not nodes_with_starting_replica(spec, draft.knowledge, draft.says, draft.plan.standby)
    ):
        return False
    until = draft.unplaced_since.setdefault(name, draft.now) + REPLICA_WAIT_MAX
    if draft.now < until:
        draft.wake_at(until)
    return draft.now < until


def _is_settling(draft: Draft, since: Instant) -> bool:
    settled = since + SETTLING_INTERVALS * draft.knowledge.timing.interval
    if draft.now < settled:
        draft.wake_at(settled)
    return draft.now < settled


def planned_groups(draft: Draft) -> list[GroupSpec]:
    """Return every group that needs a right, and a stand-in for each that only the plan has.

    Nobody can be given such a one: its rights go out like all others, and its epochs and doubts
    are remembered in case it comes back.
    """
    specs = [spec for spec in draft.knowledge.spec.groups if not spec.everywhere]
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


def _clear_unclean(draft: Draft, spec: GroupSpec, group: GroupPlan, holder: Right) -> GroupPlan:
    """Whoever is active has waited for its predecessors, but for one that is heard only now to be
    stuck: that is still to be fenced."""
    stuck = tuple(
        right
        for right in group.unverified
        if right.epoch in group.stuck and not _has_stopped(draft, spec, right)
    )
    if stuck == group.unverified:
        return group
    return draft.set_group(
        spec.name,
        replace(group, unverified=stuck),
        f"{holder.node} has waited for its predecessors",
    )


def _record_stop_failures(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Remember who cannot get rid of the group, for those who never heard it say so (rule 13)."""
    late = without_right(spec.name, draft.knowledge, draft.now)
    if late:
        nodes = ", ".join(right.node for right in late)
        group = draft.set_group(
            spec.name,
            replace(group, unverified=(*group.unverified, *late)),
            f"{nodes} still has it, without a right",
        )
    stuck = []
    for right in (*group.rights, *group.unverified):
        word = draft.word(right, spec.name)
        if (
            word.stuck and word.epoch == right.epoch
            if word is not None
            else (is_stuck(right, spec.name, draft.knowledge))
        ):
            stuck.append(right.epoch)
    if tuple(stuck) == group.stuck:
        return group
    news = [
        right.epoch
        for right in (*group.rights, *group.unverified)
        if (right.epoch in stuck) is not (right.epoch in group.stuck)
    ]
    nodes = ", ".join(
        right.node for right in (*group.rights, *group.unverified) if right.epoch in news
    )
    is_so = not any(epoch in group.stuck for epoch in news)
    return draft.set_group(
        spec.name,
        replace(group, stuck=tuple(stuck)),
        f"{nodes} {'cannot get' if is_so else 'has got'} rid of it",
    )


def _apply_confirmations(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Wait no longer for nodes that are down by somebody's word."""
    gone = [right for right in group.unverified if right.node in draft.confirmed_down]
    if not gone:
        return group
    rest = tuple(right for right in group.unverified if right not in gone)
    return draft.set_group(
        spec.name,
        replace(group, unverified=rest),
        f"{gone[0].node} is down by {draft.confirmed_down[gone[0].node]}",
    )


def _record_takeover(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Rule 18: an heir, or a leaving right above the holder, that is seen active is the holder."""
    above = group.holder.epoch if group.holder is not None else 0
    for right in (group.heir, *group.leaving):
        if right is None or right.epoch <= above or not is_reported_active(draft, right, spec.name):
            continue
        others = tuple(one for one in group.rights if one != right)
        changed = replace(
            group, holder=right, heir=None, handover=False, leaving=others, unverified=()
        )
        group = draft.set_group(
            spec.name, changed, f"{right.node} takes over under epoch {right.epoch}"
        )
        above = right.epoch
    return group


def is_reported_active(draft: Draft, right: Right, group: GroupName, *, up: bool = False) -> bool:
    """Tell whether a right's own incarnation says that it is active under it; `up`: wholly."""
    own = draft.own
    mine = (right.node, right.incarnation) == (own.sender, own.incarnation)
    word = own.word(group) if mine else draft.knowledge.word(right, group)
    return word is not None and word.epoch == right.epoch and (word.up or not up)


def _remove_ended_grants(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Take out of the plan what is out, and let the heir inherit (rules 17, 18)."""
    leaving = tuple(
        one for one in group.leaving if not draft.is_ended(one, spec.name, group.maintenance)
    )
    if leaving != group.leaving:
        gone = [one for one in group.leaving if one not in leaving]
        changed = replace(_record_unclean(draft, spec, group, gone), leaving=leaving)
        said = all(draft.is_released(one, spec.name) for one in gone)
        group = draft.set_group(
            spec.name,
            changed,
            f"{', '.join(one.node for one in gone)} "
            f"{'has given up its former right' if said else 'is out'}",
        )
    if group.heir is not None and draft.is_ended(group.heir, spec.name, group.maintenance):
        gone = [] if _successor_never_started(draft, spec, group) else [group.heir]
        changed = replace(_record_unclean(draft, spec, group, gone), heir=None, handover=False)
        group = draft.set_group(spec.name, changed, f"heir {group.heir.node} is out")
    holder, heir = group.holder, group.heir
    if (
        holder is None
        or not draft.is_ended(holder, spec.name, group.maintenance)
        or (heir is None and group.leaving)
    ):
        return group
    if heir is not None and is_stranded(heir, draft.knowledge, draft.now):
        draft.wake_at(draft.now + draft.knowledge.timing.interval)
        return group
    word = draft.word(heir, spec.name) if heir is not None else None
    if (why := reported_ineligibility(word)) and not is_last_resort(word):
        # It does not use its right, and as the holder it would have to.
        return revoke_successor(draft, spec, why)
    changed = replace(
        _record_unclean(draft, spec, group, [holder]), holder=heir, heir=None, handover=False
    )
    why = "" if group.handover else reported_ineligibility(draft.word(holder, spec.name))
    inherits = f", {heir.node} inherits" if heir is not None else ""
    return draft.set_group(
        spec.name, changed, f"{holder.node} is out{why and f' ({why})'}{inherits}"
    )


def _successor_never_started(draft: Draft, spec: GroupSpec, group: GroupPlan) -> bool:
    """Tell whether an heir has certainly not begun: it needs our credits, and we, the holder, have
    not said `done`."""
    holder, heir, own = group.holder, group.heir, draft.own
    return (
        heir is not None
        and holder is not None
        and (
            (holder.node, holder.incarnation) == (own.sender, own.incarnation)
            and not draft.is_released(holder, spec.name)
            and is_stranded(heir, draft.knowledge, draft.now)
        )
    )


def _record_unclean(
    draft: Draft, spec: GroupSpec, group: GroupPlan, gone: list[Right]
) -> GroupPlan:
    """Remember who went out without a word, where that does not mean stopped (rules 13, 14)."""
    silent = tuple(
        one
        for one in gone
        if not _has_stopped(draft, spec, one)
        and one.node not in draft.confirmed_down
        and (spec.stop_within or spec.fencing_required or one.epoch in group.stuck)
    )
    return replace(group, unverified=(*group.unverified, *silent))


def _has_stopped(draft: Draft, spec: GroupSpec, right: Right) -> bool:
    """Tell whether nothing of a right runs any more: by its node's word, its seat or a fence."""
    knowledge = draft.knowledge
    return (
        draft.is_released(right, spec.name)
        or knowledge.stopped_by_seat(right)
        or knowledge.is_fenced(right.node, right.life)
    )


def _assign_holder(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Give the group to the best node that can have it; every other right is out (rule 18)."""
    if group.heir is not None or group.leaving or not spec.nodes or must_wait(draft, spec):
        return group
    assignment = draft.placer.assignment(spec.name)
    # Who must be with another waits until it can be there: heirs are for the other's death.
    others = () if draft.knowledge.spec.follows(spec) else assignment.successors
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
    right = _new_grant(draft, fit[0], group)
    draft.check_member(right.node)
    changed = replace(group, holder=right, top_epoch=right.epoch, handover=False)
    return draft.set_group(spec.name, changed, f"{right.node} is holder, epoch {right.epoch}")


def is_last_resort_node(draft: Draft, spec: GroupSpec, node: NodeName) -> bool:
    """Tell whether a node can have a group only if no other can: it is never its heir."""
    said = draft.says(node)
    barred = node in draft.seats or node_ineligibility(
        node, draft.knowledge, draft.says, draft.plan.standby
    )
    return not barred and said is not None and is_last_resort(said.word(spec.name))


def draft_ineligibility(draft: Draft, spec: GroupSpec, node: NodeName) -> str:
    """Say why a node cannot be given a group by this draft, or nothing if it can."""
    if node in draft.seats:
        return "declared dead"
    return ineligibility(node, spec, draft.knowledge, draft.says, draft.plan.standby)


def _can_read_plan(draft: Draft, node: NodeName) -> bool:
    """Tell whether a node would read that it was given something (rule 18)."""
    said = draft.says(node)
    return said is not None and said.sound


def anti_colocated_on(draft: Draft, spec: GroupSpec, node: NodeName) -> list[GroupSpec]:
    """Return the groups that may still run on a node, and must be apart from this one, or from one
    that it must be with: it does not go there alone."""
    known, found = draft.knowledge.spec, []
    for name in known.foes.get(spec.name, ()):
        group, foe = draft.plan.groups.get(name, UNPLANNED), known.group(name)
        if foe is not None and any(
            right is not None and right.node == node for right in (group.holder, *group.leaving)
        ):
            found.append(foe)
    for target in known.targets(spec) if not found else ():
        if not target.everywhere:
            found += anti_colocated_on(draft, target, node)
    return found


def _new_grant(draft: Draft, node: NodeName, group: GroupPlan) -> Right:
    life = draft.knowledge.seats[node].seat.life
    return Right(
        node=node, incarnation=life.incarnation, round=life.round, epoch=group.top_epoch + 1
    )


def _plan_successor(
    draft: Draft, spec: GroupSpec, group: GroupPlan, wanted: NodeName, frozen: bool
) -> None:
    holder, heir = group.holder, group.heir
    assert holder is not None
    # A thousand groups need no thousand answers.
    asked = wanted or (heir is None and _may_have_successor(draft, group))
    best = best_successor(draft, spec, holder.node, wanted) if asked and not frozen else ""
    if heir is None:
        if best and _may_have_successor(draft, group) and not draft.declare_dead(best):
            _assign_successor(draft, spec, group, best)
        elif _lacks_voters_for_successor(draft, group):
            _release_without_successor(draft, spec, group, wanted)
        return
    bans = draft_ineligibility(draft, spec, heir.node) or _constraint_violation(
        draft, spec, heir.node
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
            spec.name, replace(group, handover=False), f"{holder.node} need not hand over any more"
        )
    if frozen or bans or (wanted and best and best != heir.node):
        why = bans or (f"{best} shall be heir" if not frozen else "no heir may stand now")
        revoke_successor(draft, spec, why)
    elif (wanted == heir.node if wanted else _is_unused(draft, group, spec.name)) and (
        _may_hand_over(draft, spec, holder, heir)
    ):
        draft.set_group(
            spec.name,
            replace(group, handover=True),
            f"{holder.node} hands over to {heir.node}{draft.placer.move_cause(spec.name)}",
        )


def _is_unused(draft: Draft, group: GroupPlan, name: GroupName) -> bool:
    """Tell whether a holder leaves its right alone, as it is not fit any more (rule 10)."""
    word = draft.word(group.holder, name) if group.holder is not None else None
    return word is not None and word.waits and not word.fit and not group.handover


def _may_hand_over(draft: Draft, spec: GroupSpec, holder: Right, heir: Right) -> bool:
    """Tell whether a group can be taken over at once, with all that must go along."""
    return (
        _is_ready_to_take_over(draft, heir)
        and draft.has_read(holder.node)
        and (
            draft.is_waiting(holder, spec.name)
            or (
                is_reported_active(draft, holder, spec.name)
                and _targets_follow(draft, spec, heir.node, at_once=True)
                and not unfenced_grantee_reason(draft, spec.name)
            )
        )
    )


def unfenced_grantee_reason(draft: Draft, name: GroupName) -> str:
    """Say which node keeps an active group from being started elsewhere, or nothing (rule 13)."""
    group = draft.plan.groups.get(name, UNPLANNED)
    stuck = [right.node for right in group.unverified if right.epoch in group.stuck]
    if group.holder is None or not stuck or not is_reported_active(draft, group.holder, name):
        return ""  # whoever is not active yet waits, which is not for ever
    return f"{stuck[0]} may still run it, and is not fenced"


def revoke_successor(draft: Draft, spec: GroupSpec, why: str) -> GroupPlan:
    """Take an heir's right back: it is leaving until its node says that it will not use it."""
    group = draft.plan.groups[spec.name]
    heir = group.heir
    assert heir is not None
    return draft.set_group(
        spec.name,
        replace(group, heir=None, leaving=(*group.leaving, heir)),
        f"heir {heir.node} is withdrawn: {why}",
    )


def _constraint_violation(draft: Draft, spec: GroupSpec, heir: NodeName) -> str:
    """Say why an heir must not take over, by where other groups are, or nothing."""
    if not spec.beside and spec.name not in draft.knowledge.spec.foes:
        return ""
    assignment = draft.placer.assignment(spec.name)
    able = (heir in assignment.nodes or heir in assignment.successors) and _targets_follow(
        draft, spec, heir
    )
    return "" if able else "other groups keep it from there"


def _targets_follow(
    draft: Draft, spec: GroupSpec, node: NodeName, *, at_once: bool = False
) -> bool:
    """Tell whether what a group must be with is on a node, or would take over there: they have one
    heir (rule 18). One without any is no bar, unless the group is to leave `at_once`."""
    for target in draft.knowledge.spec.targets(spec):
        group = draft.plan.groups.get(target.name)
        if target.everywhere or group is None:
            continue
        owners = [right.node for right in (group.holder, group.heir) if right is not None]
        if node not in owners and (at_once or group.heir is not None):
            return False
    return True


def best_successor(draft: Draft, spec: GroupSpec, holder: NodeName, wanted: NodeName) -> str:
    """Return the best heir: the wanted node if it can be, else by strength, hearing and place."""
    fit, knowledge = _eligible_alternatives(draft, spec, holder), draft.knowledge
    if wanted:
        return (
            wanted
            if wanted in fit
            and _successor_ineligibility(draft, wanted, holder) != "still on a claim"
            else ""
        )
    strong = [node for node in fit if not _successor_ineligibility(draft, node, holder)]
    return min(
        strong, default="", key=lambda node: is_partitioned(node, holder, knowledge, draft.says)
    )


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
    knowledge = draft.knowledge
    left = knowledge.voters_left(draft.now)
    return not knowledge.electorate.is_majority(left) and not group.leaving and not group.handover


def _release_without_successor(
    draft: Draft, spec: GroupSpec, group: GroupPlan, wanted: NodeName
) -> None:
    """Have a holder stop that shall not have its group, though nobody can be its heir: a better
    node becomes holder after it."""
    assert group.holder is not None
    holder = group.holder.node
    asked = wanted if draft.placer.requested.get(spec.name) == wanted else ""  # no mere preference
    why = f"it is to be on {asked}" if asked else draft_ineligibility(draft, spec, holder)
    others = _eligible_alternatives(draft, spec, holder) if why and draft.has_read(holder) else []
    if asked in others or (others and not asked):
        draft.set_group(spec.name, replace(group, handover=True), f"{holder} stops: {why}")


def _successor_ineligibility(draft: Draft, node: NodeName, holder: NodeName) -> str:
    return successor_ineligibility(node, holder, draft.knowledge, draft.says, draft.now)


def _may_have_successor(draft: Draft, group: GroupPlan) -> bool:
    """Tell whether nothing is leaving, and the holder is a `member` in its round (rule 18)."""
    holder = group.holder
    held = draft.knowledge.seats.get(holder.node) if holder is not None else None
    return (
        not group.leaving
        and holder is not None
        and held is not None
        and held.seat.life == holder.life
        and held.seat.state is SeatState.MEMBER
    )


def _assign_successor(draft: Draft, spec: GroupSpec, group: GroupPlan, node: NodeName) -> None:
    """Rule 18: holder and heir are both `member` in the rounds named, by the transaction too."""
    holder = group.holder
    assert holder is not None and not group.leaving
    if draft.knowledge.seats[node].seat.state is not SeatState.MEMBER or holder.node in draft.seats:
        return
    right = _new_grant(draft, node, group)
    draft.check_member(holder.node)
    draft.check_member(node)
    draft.set_group(
        spec.name,
        replace(group, heir=right, top_epoch=right.epoch),
        f"{node} is heir, epoch {right.epoch}",
    )


def _is_ready_to_take_over(draft: Draft, heir: Right) -> bool:
    """Tell whether the heir knows that it is heir, and would be able to act on the release."""
    heartbeat = draft.says(heir.node)
    return (
        heartbeat is not None
        and draft.has_read(heir.node)
        and heartbeat.life == heir.life
        and not heartbeat.lapsed
    )
