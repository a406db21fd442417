"""Groups go where their policies want them, though the nodes that have them are well."""

from msgspec.structs import replace

from hamgr.engine.eligibility import MAX_STEP_DOWNS, STEP_DOWN_WINDOW
from hamgr.engine.leader.draft import Draft
from hamgr.engine.leader.inputs import EligibleSince, is_partitioned, node_ineligibility
from hamgr.engine.leader.planner import (
    anti_colocated_on,
    best_successor,
    draft_ineligibility,
    is_config_propagating,
    is_last_resort_node,
    planned_groups,
    revoke_successor,
)
from hamgr.model.reasons import Code
from hamgr.model.records import UNPLANNED
from hamgr.model.spec import GroupSpec
from hamgr.model.types import Epoch, GroupName, Instant, Maintenance, NodeName
from hamgr.placement.constraints import may_be_moved
from hamgr.placement.explain import summary

SUCCESSOR_REPLACEMENT_TIMEOUTS = 10
"""An heir is replaced by a node that has been a better one for so many `detection`."""


class Rebalancer:
    """Remembers since when which node could have which group: for failback alone."""

    def __init__(self) -> None:
        self.eligible_since: EligibleSince = {}
        self._better_since: dict[GroupName, tuple[NodeName, Instant]] = {}
        """Which node would be a better heir of each group, and since when."""
        self._compared_at: Instant = 0
        self._stops: dict[GroupName, list[Instant]] = {}
        """When each group had to stop lately, the last time first."""
        self._epochs: dict[GroupName, Epoch] = {}
        """Under which each group was held when fitness was noted last."""
        self._up: set[tuple[NodeName, GroupName]] = set()
        self._quiet_at: Instant = 0
        """Where what runs everywhere is up, and until when that may be news to some only."""

    def plan_moves(self, draft: Draft, moves: dict[GroupName, NodeName]) -> None:
        """Add to `moves` whatever its policy sends to another node; have stop what can be nowhere.

        `moves`: by operators. A node that cannot have its group any more releases it by itself, as
        soon as there is an heir. One that must be with another never moves alone, though.
        """
        on_their_way = {
            name: group.successor.node
            for name, group in draft.plan.groups.items()
            if group.handover and group.successor is not None
        }
        moves |= _partitioned_handovers(draft, moves)
        draft.placer.reset({**on_their_way, **moves}, self.eligible_since)
        specs = [
            spec
            for spec in draft.view.spec.groups
            if may_be_moved(draft.view.spec, spec) and not spec.clone
        ]
        if not specs:
            return
        self._track_eligibility(draft, specs)
        for spec in (
            specs
            if not is_config_propagating(draft) and not self._clones_are_settling(draft)
            else ()
        ):
            group, assignment = (
                draft.plan.groups.get(spec.name, UNPLANNED),
                draft.placer.assignment(spec.name),
            )
            holder = group.holder.node if group.holder is not None else ""
            if (
                group.holder is None
                or spec.name in moves
                or holder in assignment.nodes
                or (
                    group.maintenance is not Maintenance.OFF
                    or node_ineligibility(holder, draft.view, draft.says, standby=())
                )
            ):
                continue
            makes_room = _must_break_deadlock(draft, spec)
            if makes_room and group.successor is not None:
                moves[spec.name] = group.successor.node
            elif (
                makes_room
                or not assignment.node
                or is_last_resort_node(draft, spec, assignment.node)
            ):
                self._stop_group(draft, spec)
            elif (
                not draft_ineligibility(draft, spec, holder)
                or draft.view.spec.is_dependent(spec)
                or (draft.is_waiting(group.holder, spec.name))
            ):
                moves[spec.name] = assignment.node
        draft.wake_at(draft.placer.wake)

    def _clones_are_settling(self, draft: Draft) -> bool:
        """Tell whether others may have yet to say what we know of ourselves: what runs everywhere
        often fails on all nodes at once, and comes back likewise (rule 18)."""
        up = {
            (node, spec.name)
            for spec in draft.view.spec.groups
            if spec.clone
            for node in spec.nodes
            if (said := draft.says(node)) is not None
            and (word := said.report(spec.name)) is not None
            and word.up
        }
        if up != self._up and draft.now >= self._quiet_at:
            self._quiet_at = draft.now + draft.view.timing.interval * 11 // 10
        self._up = up
        if draft.now < self._quiet_at:
            draft.wake_at(self._quiet_at)
        return draft.now < self._quiet_at

    def replace_successors(self, draft: Draft, moves: dict[GroupName, NodeName]) -> None:
        """Replace an heir by one that has long been better: nothing moves for that (rule 18)."""
        failure_timeout = draft.view.timing.failure_timeout
        if draft.now < self._compared_at + failure_timeout:
            if self._better_since:
                draft.wake_at(self._compared_at + failure_timeout)
            return
        self._compared_at = draft.now
        before, self._better_since = self._better_since, {}
        scored = {
            word.group
            for said in (draft.own, *draft.view.detector.reachable_heartbeats(draft.now))
            for word in said.groups
            if word.score or word.health
        }
        for spec in planned_groups(draft):
            better = (
                "" if spec.name in moves else _better_successor(draft, spec, spec.name in scored)
            )
            if not better:
                continue
            since = before.get(spec.name, ("", 0))
            if since[0] != better:
                since = better, draft.now
            self._better_since[spec.name] = since
            if draft.now - since[1] >= SUCCESSOR_REPLACEMENT_TIMEOUTS * failure_timeout:
                revoke_successor(draft, spec, Code.BETTER_SUCCESSOR(node=better))
            draft.wake_at(self._compared_at + failure_timeout)

    def _stop_group(self, draft: Draft, spec: GroupSpec) -> None:
        """Have a group stop that can be nowhere, or not yet, or where no heir can be: its holder
        hands over, and to nobody; not more often than holders release by themselves (rule 12)."""
        group, stops = draft.plan.groups[spec.name], self._stops.get(spec.name, [])
        if (
            group.holder is None
            or group.successor is not None
            or group.revoked
            or group.handover
            or (not draft.has_read(group.holder.node))
        ):
            return
        if len(stops) == MAX_STEP_DOWNS and draft.now < stops[-1] + STEP_DOWN_WINDOW:
            draft.wake_at(stops[-1] + STEP_DOWN_WINDOW)
            return
        self._stops[spec.name] = [draft.now, *stops][:MAX_STEP_DOWNS]
        decision = draft.placer.decision(spec.name)
        assert decision is not None
        draft.set_group(
            spec.name,
            replace(group, handover=True),
            Code.TEXT(detail=summary(decision)),
        )

    def _track_eligibility(self, draft: Draft, specs: list[GroupSpec]) -> None:
        """Since when each node could have each group, counted from the group's last move at the
        earliest: what an operator has moved is not moved back at once."""
        before, self.eligible_since = self.eligible_since, {}
        epochs, self._epochs = self._epochs, {}
        for spec in specs:
            holder = draft.plan.groups.get(spec.name, UNPLANNED).holder
            self._epochs[spec.name] = epoch = holder.epoch if holder is not None else 0
            if epochs.get(spec.name) != epoch:
                before = {key: since for key, since in before.items() if key[0] != spec.name}
            for node in spec.nodes if spec.failback is not None else ():
                if not draft_ineligibility(draft, spec, node) and _clone_targets_are_up(
                    draft, spec, node
                ):
                    self.eligible_since[spec.name, node] = before.get((spec.name, node), draft.now)
        draft.placer.reset(draft.placer.requested, self.eligible_since)


def _partitioned_handovers(
    draft: Draft, moves: dict[GroupName, NodeName]
) -> dict[GroupName, NodeName]:
    """Return where groups go whose holders are to leave them, and cannot by themselves: these and
    their heirs do not hear each other. One that must be with another never moves alone."""
    known, found = draft.view.spec, {}
    for said in (draft.own, *draft.view.detector.reachable_heartbeats(draft.now)):
        for word in said.groups:
            spec, group = known.group(word.group), draft.plan.groups.get(word.group, UNPLANNED)
            if (
                word.epoch
                and not word.eligible
                and word.group not in moves
                and (
                    spec is not None
                    and not known.is_dependent(spec)
                    and group.successor is not None
                    and group.maintenance is Maintenance.OFF
                    and is_partitioned(group.successor.node, said.sender, draft.view, draft.says)
                )
            ):
                found[word.group] = group.successor.node
    return found


def _clone_targets_are_up(draft: Draft, spec: GroupSpec, node: NodeName) -> bool:
    """Tell whether what runs everywhere, and this group must be with, is up there."""
    said, known = draft.says(node), draft.view.spec
    for target in known.colocation_targets(spec):
        word = said.report(target.name) if said is not None else None
        if target.clone and not (word is not None and word.up):
            return False
    return True


def _must_break_deadlock(draft: Draft, spec: GroupSpec) -> bool:
    """Tell whether a group has to leave its node first, so that groups that must be apart can
    change places: each shall have a node that another one has yet to leave, and all would wait for
    ever. It is the one of them that is decided last, and that no operator moves.
    """
    circle = [
        spec,
        *(
            one
            for one in _groups_to_leave_first(draft, spec)
            if spec in _groups_to_leave_first(draft, one)
        ),
    ]
    return spec in _groups_to_leave_first(draft, spec) and spec is max(
        circle,
        key=lambda one: (one.name not in draft.placer.requested, draft.placer.order(one.name)),
    )


def _groups_to_leave_first(draft: Draft, spec: GroupSpec) -> list[GroupSpec]:
    """Return everyone who shall leave a node first, before a group can have its own: who must be
    apart from it, or from one that it must be with, and those whom these wait for."""
    found: list[GroupSpec] = []
    queue = [spec]
    while queue:
        waits = queue.pop()
        target = draft.placer.assignment(waits.name).node
        for foe in anti_colocated_on(draft, waits, target):
            if foe not in found and target != draft.placer.assignment(foe.name).node:
                found.append(foe)
                queue.append(foe)
    return found


def _better_successor(draft: Draft, spec: GroupSpec, is_scored: bool) -> NodeName:
    """Return who should be heir in place of one that is well, or nothing."""
    group = draft.plan.groups.get(spec.name, UNPLANNED)
    holder, successor = group.holder, group.successor
    if (
        holder is None
        or successor is None
        or group.handover
        or group.revoked
        or (group.maintenance is not Maintenance.OFF)
    ):
        return ""
    others = [node for node in spec.nodes if node != holder.node]
    if (
        others
        and others[0] == successor.node
        and not spec.prefer
        and not is_scored
        and not any(service.promotable for service in spec.services)
        and (not may_be_moved(draft.view.spec, spec))
        and not is_partitioned(successor.node, holder.node, draft.view, draft.says)
    ):
        return ""  # spares a thousand groups the question
    best = best_successor(draft, spec, holder.node, "")
    return best if best != successor.node else ""
