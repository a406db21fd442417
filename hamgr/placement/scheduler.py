"""Compute the nodes and successors of all groups.

`place` is a pure function. Like Pacemaker, it places one group at a time (see `decision_order`)
and does not backtrack, which keeps each decision explainable. A selection has to predict where
later groups will go. If the prediction was wrong, the connected groups are placed again with the
last result as the prediction. Only a group that then has no node causes a search for another
arrangement. docs/developer/placement.md lists the differences from Pacemaker.
"""

from collections.abc import Collection

from hamgr.model.spec import GroupSpec
from hamgr.model.types import NEVER, GroupName, Instant, NodeName
from hamgr.placement.constraints import (
    ELIGIBLE,
    LAST_RESORT,
    Nodes,
    PlacementContext,
    eligibility_under,
)
from hamgr.placement.model import (
    Assignment,
    Candidate,
    Decision,
    GroupState,
    Immovable,
    PlacementInput,
    PlacementResult,
)
from hamgr.placement.rearrangement import Rearrangement
from hamgr.placement.selection import NodeSelection

EXTRA_PASSES_MAX = 5
"""The limit on passes after the first. A single extra pass is nearly always sufficient."""


def place(inputs: PlacementInput, explain: Collection[GroupName] = ()) -> PlacementResult:
    """Select nodes for every group, and return them with the reasons for the groups in `explain`.

    Constraints that `validate.find_errors` would reject do not raise an exception.
    """
    context = PlacementContext(inputs)
    scheduler = _Scheduler(context, explain)
    scheduler.run_pass()
    for _ in range(EXTRA_PASSES_MAX):
        if not context.begin_next_pass():
            break
        scheduler.run_pass()
    scheduler.rearrange()
    assignments: dict[GroupName, Assignment] = {}
    for name in context.order:
        assignments[name] = Assignment(
            nodes=context.placed[name],
            successors=_successors(context, context.specs[name], assignments),
            wait_reason=_wait_reason(context, context.specs[name]),
        )
    decisions = {
        name: Decision(
            group=name,
            assignment=assignments[name],
            holder=context.state(name).holder,
            up=context.state(name).up,
            clone=context.specs[name].clone,
            candidates=tuple(candidates),
            reason=reason,
            immovable=_immovable(context.state(name)),
        )
        for name, (candidates, reason) in scheduler.explanations.items()
    }
    return PlacementResult(assignments=assignments, wake=scheduler.wake, decisions=decisions)


class _Scheduler:
    """Runs placement passes and collects the reasoning for the groups that are to be explained."""

    def __init__(self, context: PlacementContext, explain: Collection[GroupName]) -> None:
        self._context = context
        self._explain = explain
        self.wake: Instant = NEVER
        self.explanations: dict[GroupName, tuple[list[Candidate], str]] = {}
        """The ranked candidates and the deciding reason of each explained group."""

    def run_pass(self) -> None:
        """Place all unplaced groups. Immovable groups come first, because others must adapt."""
        context = self._context
        immovable = [name for name in context.order if _immovable(context.state(name))]
        for name in immovable:
            context.assign(name, context.current_nodes(name))
        for name in context.order:
            if name not in context.placed or name in immovable:
                self._place_group(context.specs[name])

    def rearrange(self) -> None:
        """Move groups if that gives a node to an anti-colocated group that has none."""
        context = self._context
        for name in context.order:
            if context.placed[name] or not context.anti_colocated(name):
                continue
            moves = Rearrangement(context, context.specs[name]).find()
            for moved, node in moves.items():
                context.assign(moved, (node,))
            for moved in moves:
                reason = f"this leaves a node for {name} and the groups anti-colocated with it"
                self._place_group(context.specs[moved], reason)
            for other in context.order if moves else ():
                if not context.placed[other] and not _immovable(context.state(other)):
                    del context.placed[other]
                    self._place_group(context.specs[other])

    def _place_group(self, spec: GroupSpec, reason: str = "") -> None:
        """Select the group's nodes. If it is already placed, only explain that with `reason`."""
        context = self._context
        selection = NodeSelection(context, spec)
        is_explained = spec.name in self._explain
        bans = {node: context.ban(spec, node) for node in spec.nodes} if is_explained else {}
        if spec.name in context.placed:
            nodes = context.placed[spec.name]
            selection.rejections = {node: reason for node in spec.nodes if node not in nodes}
        elif spec.clone:
            nodes = self._clone_nodes(spec)
            reason = "a clone runs on every eligible node" if nodes else ""
        else:
            selected = selection.select()
            nodes = (selected,) if selected else ()
            reason = selection.reason
            self.wake = min(self.wake, selection.wake)
        if is_explained:
            candidates = [
                Candidate(
                    node=node,
                    ban=bans[node],
                    rejection=selection.rejections.get(node, ""),
                    left_to=selection.left_to.get(node, ""),
                    score_parts=tuple(selection.score_parts(node)),
                )
                for node in spec.nodes
            ]
            candidates.sort(key=lambda candidate: _display_rank(candidate, nodes))
            self.explanations[spec.name] = candidates, reason
        context.assign(spec.name, nodes)

    def _clone_nodes(self, spec: GroupSpec) -> Nodes:
        """Return the nodes on which a clone group should run: all eligible nodes.

        Last-resort nodes are included too, until the clone has started on an eligible node.
        """
        context = self._context
        levels = {node: eligibility_under(context.ban(spec, node)) for node in spec.nodes}
        # Dropping a last resort earlier would move dependents to a node where they cannot start.
        is_up = any(levels.get(node) == ELIGIBLE for node in context.state(spec.name).up)
        required = ELIGIBLE if is_up else LAST_RESORT
        return tuple(node for node in spec.nodes if levels[node] >= required)


def _immovable(state: GroupState) -> Immovable | None:
    return state.immovable or (Immovable.MAINTENANCE if state.maintenance else None)


def _display_rank(candidate: Candidate, selected: Nodes) -> tuple[bool, int, bool, int]:
    return (
        candidate.node not in selected,
        -eligibility_under(candidate.ban),
        bool(candidate.rejection),
        -candidate.score,
    )


def _wait_reason(context: PlacementContext, spec: GroupSpec) -> str:
    """Return why the group cannot start on its assigned nodes yet, or "".

    A running group never waits: a failover of its `start_after` groups does not stop it.
    """
    if not spec.start_after and not spec.colocate_with:
        return ""
    up = context.state(spec.name).up
    nodes = context.placed[spec.name]
    return "" if all(node in up for node in nodes) else context.wait_reason(spec, nodes)


def _successors(
    context: PlacementContext, spec: GroupSpec, earlier: dict[GroupName, Assignment]
) -> Nodes:
    """Return the nodes that could take over the group if its node fails, best first.

    Such a node starts the group without asking the leader. Last-resort nodes and the nodes of
    anti-colocated groups are therefore excluded, and a group that must be colocated with others
    uses their successors. `earlier` contains the assignments of the groups placed before this
    group.
    """
    placed = context.placed[spec.name]
    if spec.clone or not placed or context.state(spec.name).maintenance:
        return ()
    nodes = [
        node for node in spec.nodes if node != placed[0] and _can_take_over(context, spec, node)
    ]
    if not nodes:
        return ()
    if not context.is_constrained(spec.name):
        return tuple(sorted(nodes, key=lambda node: -context.score(spec, node)))
    if targets := context.targets(spec, clone=False):
        first, *others = [earlier[target].successors for target in targets]
        return tuple(
            node for node in first if node in nodes and all(node in other for other in others)
        )
    dependents = [
        context.specs[name] for name in context.dependents(spec.name) if context.placed[name]
    ]
    clones = context.targets(spec, clone=True)

    def rank(node: NodeName) -> tuple[bool, list[bool], int]:
        score = sum([context.score(member, node) for member in (spec, *dependents)])
        return (
            any(node not in context.state(clone).up for clone in clones),
            [not _can_take_over(context, dependent, node) for dependent in dependents],
            -score - _shared_failover_score(context, spec, node, earlier),
        )

    return tuple(sorted(nodes, key=rank))


def _can_take_over(context: PlacementContext, spec: GroupSpec, node: NodeName) -> bool:
    """Return whether the group could run on the node while all other groups stay in place."""
    if node not in spec.nodes or context.own_ban(spec, node) is not None:
        return False
    if any([node in context.placed[other] for other in context.anti_colocated(spec.name)]):
        return False
    return all([node in context.placed[target] for target in context.targets(spec, clone=True)])


def _shared_failover_score(
    context: PlacementContext, spec: GroupSpec, node: NodeName, earlier: dict[GroupName, Assignment]
) -> int:
    """Return the score bonus of `node` as this group's successor from optional colocations.

    A colocation counts if the other group shares this group's node and would also fail over to
    `node`.
    """
    [assigned] = context.placed[spec.name]
    return sum(
        constraint.score
        for constraint in spec.colocate_with
        if not constraint.mandatory
        and constraint.group in earlier
        and context.is_placed_on(constraint.group, assigned)
        and earlier[constraint.group].successors[:1] == (node,)
    )
