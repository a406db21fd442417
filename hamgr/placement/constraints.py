"""Constraints between groups, and the bans and scores that follow from them during placement.

If group A has `colocate_with = ["B"]`, then B is a *target* of A, and A is a *dependent* of B.
Unless they are called optional, constraints in this package are mandatory.
"""

from collections.abc import Collection

from msgspec.structs import replace

from hamgr.model.spec import FORBIDDEN, MANDATORY, ClusterSpec, ConstraintSpec, GroupSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.model import UNPLACED, Ban, GroupState, PlacementInput

# Eligibility levels of a node for a group, from worst to best.
BANNED = 0
LAST_RESORT = 1
ELIGIBLE = 2


ScoreParts = list[tuple[str, int]]
"""The terms of a score as (label, value)."""
Nodes = tuple[NodeName, ...]

_PREFER_NEVER = Ban('prefer is "never" for this node')


def may_be_moved(cluster: ClusterSpec, group: GroupSpec) -> bool:
    """Return whether a constraint or failback can move the group away from a healthy node."""
    return bool(
        group.colocate_with
        or group.anti_colocate_with
        or group.failback is not None
        or group.name in cluster.dependents
        or group.name in cluster.anti_colocated
    )


def eligibility_under(ban: Ban | None) -> int:
    """Return ELIGIBLE if a node has no ban for a group, or else LAST_RESORT or BANNED."""
    if ban is None:
        return ELIGIBLE
    return LAST_RESORT if ban.last_resort else BANNED


class ConstraintGraph:
    """An index of colocation and anti-colocation constraints, accessible from both groups.

    Constraints that refer to a group that is not configured are ignored.
    """

    def __init__(self, specs: dict[GroupName, GroupSpec]) -> None:
        self.dependents: dict[GroupName, list[GroupName]] = {}
        """The direct mandatory dependents of each group."""
        self.optional_dependents: dict[GroupName, list[ConstraintSpec]] = {}
        """The groups that have an optional colocation with each group, and its score."""
        self.anti_colocated: dict[GroupName, list[GroupName]] = {}
        """The groups that must not share a node with each group. The relation is symmetric."""
        self.optional_anti_colocated: dict[GroupName, list[ConstraintSpec]] = {}
        """The groups that should not share a node with each group. The relation is symmetric."""
        self.components: dict[GroupName, int] = {}
        """The connected component of each group. Groups without constraints have no entry."""
        self._has_optional: set[GroupName] = set()
        self._neighbours: dict[GroupName, list[GroupName]] = {}
        for name in sorted(specs):
            self._add_colocations(specs[name], specs)
        self._add_anti_colocations(specs)
        self._number_components()

    def has_optional(self, name: GroupName) -> bool:
        """Return whether optional colocations or anti-colocations affect the group's scores."""
        return name in self._has_optional

    def _add_colocations(self, spec: GroupSpec, specs: dict[GroupName, GroupSpec]) -> None:
        for constraint in spec.colocate_with:
            target = constraint.group
            if target not in specs:
                continue
            self._connect(spec.name, target)
            if constraint.mandatory:
                self.dependents.setdefault(target, []).append(spec.name)
            else:
                reverse = ConstraintSpec(spec.name, constraint.score)
                self.optional_dependents.setdefault(target, []).append(reverse)
                self._has_optional.update((spec.name, target))

    def _add_anti_colocations(self, specs: dict[GroupName, GroupSpec]) -> None:
        """Index the anti-colocations. If both groups declare one, the higher score applies."""
        scores: dict[GroupName, dict[GroupName, int]] = {}
        for name in sorted(specs):
            for constraint in specs[name].anti_colocate_with:
                if constraint.group in specs and constraint.group != name:
                    self._connect(name, constraint.group)
                    for first, second in ((name, constraint.group), (constraint.group, name)):
                        row = scores.setdefault(first, {})
                        row[second] = max(constraint.score, row.get(second, 0))
        for name, row in scores.items():
            for other, score in row.items():
                if score >= MANDATORY:
                    self.anti_colocated.setdefault(name, []).append(other)
                else:
                    optional = self.optional_anti_colocated.setdefault(name, [])
                    optional.append(ConstraintSpec(other, score))
                    self._has_optional.add(name)

    def _connect(self, first: GroupName, second: GroupName) -> None:
        self._neighbours.setdefault(first, []).append(second)
        self._neighbours.setdefault(second, []).append(first)

    def _number_components(self) -> None:
        for number, start in enumerate(self._neighbours):
            queue = [start]
            while queue:
                name = queue.pop()
                if name not in self.components:
                    self.components[name] = number
                    queue += self._neighbours[name]


class PlacementContext:
    """The working state while groups are assigned to nodes, one group at a time.

    The context records the groups that have been placed so far. From these it derives which nodes
    the remaining groups may use, and the scores of those nodes.
    """

    def __init__(self, inputs: PlacementInput) -> None:
        self.now = inputs.now
        self.nodes = inputs.nodes
        self._states = inputs.groups
        configured = {spec.name: spec for spec in inputs.specs}
        self._configured_priorities = {name: spec.priority for name, spec in configured.items()}
        self.specs = _inherit_priorities(configured)
        """The groups, with the priorities that they inherit through `start_after`."""
        self.order = decision_order(self.specs)
        self._position = {name: number for number, name in enumerate(self.order)}
        self.graph = ConstraintGraph(self.specs)
        for others in self.graph.anti_colocated.values():
            others.sort(key=self._position.__getitem__)
        self.placed: dict[GroupName, Nodes] = {}
        """The nodes of each group that has been placed in this pass."""
        self.predicted = {name: self.current_nodes(name) for name in self.order}
        """The assumed nodes of groups that have not been placed yet: their current nodes in the
        first pass, and the result of the previous pass after that."""
        self._reserved: dict[GroupName, list[NodeName]] = {}
        self._eligibility: dict[tuple[GroupName, NodeName], int] = {}

    def state(self, name: GroupName) -> GroupState:
        """Return the current state of the group."""
        return self._states.get(name, UNPLACED)

    def current_nodes(self, name: GroupName) -> Nodes:
        """Return the node now assigned to the group or, for a clone, the nodes that run it."""
        state = self.state(name)
        return (state.holder,) if state.holder else state.up

    def is_constrained(self, name: GroupName) -> bool:
        """Return whether the group is part of any colocation or anti-colocation."""
        return name in self.graph.components

    def anti_colocated(self, name: GroupName) -> Collection[GroupName]:
        """Return the groups that must not share a node with the group, in placement order."""
        return self.graph.anti_colocated.get(name, ())

    def targets(self, spec: GroupSpec, *, clone: bool) -> list[GroupName]:
        """Return the groups that this group must be colocated with.

        `clone` selects whether only the clones or only the other groups are returned.
        """
        return [
            constraint.group
            for constraint in spec.colocate_with
            if constraint.mandatory
            and constraint.group in self.specs
            and self.specs[constraint.group].clone is clone
        ]

    def dependents(self, name: GroupName) -> list[GroupName]:
        """Return the groups that must be colocated with this group, directly or indirectly.

        They are sorted by descending priority, and then in placement order.
        """
        dependents: set[GroupName] = set()
        queue = [name]
        while queue:
            for dependent in self.graph.dependents.get(queue.pop(), ()):
                if dependent not in dependents and dependent != name:
                    dependents.add(dependent)
                    queue.append(dependent)
        return sorted(
            dependents, key=lambda group: (-self.specs[group].priority, self._position[group])
        )

    def has_lower_priority(self, dependent: GroupName, target: GroupName) -> bool:
        """Return whether group `dependent` has a lower configured priority than group `target`.

        Priorities inherited through `start_after` are ignored.
        """
        return self._configured_priorities[dependent] < self._configured_priorities[target]

    def assign(self, name: GroupName, nodes: Nodes) -> None:
        """Record the nodes that were selected for a group."""
        self.placed[name] = nodes
        if self._eligibility and self.is_constrained(name):
            self._eligibility.clear()

    def reserve(self, name: GroupName, nodes: list[NodeName]) -> None:
        """Keep anti-colocated groups from moving to nodes that the group is about to move to."""
        self._reserved[name] = nodes

    def is_reserved_against(self, spec: GroupSpec, node: NodeName) -> bool:
        """Return whether a group that is anti-colocated with this one has reserved the node."""
        return any(
            node in nodes and name in self.anti_colocated(spec.name)
            for name, nodes in self._reserved.items()
        )

    def begin_next_pass(self) -> bool:
        """Prepare another placement pass if a group did not end up on the nodes assumed for it.

        That group and all groups linked to it by constraints will be placed again, with the last
        result as the new assumption. Return False if no further pass is needed.
        """
        components = self.graph.components
        mispredicted = {
            components[name]
            for name, nodes in self.placed.items()
            if name in components and nodes != self.predicted[name]
        }
        if not mispredicted:
            return False
        self.predicted = self.placed
        self.placed = {
            name: nodes
            for name, nodes in self.placed.items()
            if components.get(name) not in mispredicted
        }
        self._eligibility.clear()
        return True

    def is_placed_on(self, name: GroupName, node: NodeName) -> bool:
        """Return whether the current placement pass has already selected the node for the group."""
        return node in self.placed.get(name, ())

    def is_expected_on(self, name: GroupName, node: NodeName) -> bool:
        """Return whether the group is placed on the node or, if not placed yet, should stay there.

        A group is assumed to stay on its current or previously selected node unless banned from it.
        """
        placed = self.placed.get(name)
        if placed is not None:
            return node in placed
        return node in self.predicted[name] and self.eligibility(name, node) != BANNED

    def ban(self, spec: GroupSpec, node: NodeName) -> Ban | None:
        """Return why the group must avoid the node, considering other groups too, or None."""
        own = self.own_ban(spec, node)
        if own is not None and not own.last_resort:
            return own
        return self._colocation_ban(spec, node) or self._anti_colocation_ban(spec, node) or own

    def own_ban(self, spec: GroupSpec, node: NodeName) -> Ban | None:
        """Return why the group must avoid the node regardless of other groups, or None."""
        state = self.state(spec.name)
        node_state = self.nodes.get(node)
        node_ban = node_state.ban if node_state is not None else None
        if node_ban is not None and node_ban.transient and node in state.up:
            node_ban = None  # A transient ban does not move a running group.
        if node_ban is not None:
            node_ban = _effective_ban(node_ban, state, node)
            if not node_ban.last_resort:
                return node_ban
        if spec.prefer.get(node, 0) <= FORBIDDEN:
            return _PREFER_NEVER
        group_ban = state.bans.get(node)
        if group_ban is not None:
            group_ban = _effective_ban(group_ban, state, node)
            if not group_ban.last_resort:
                return group_ban
        score = state.scores.get(node, 0)
        if score < 0:
            return Ban(f"the service score is negative ({score})")
        return group_ban or node_ban

    def _colocation_ban(self, spec: GroupSpec, node: NodeName) -> Ban | None:
        for constraint in spec.colocate_with:
            if not constraint.mandatory:
                continue
            target = constraint.group
            placed = self.placed.get(target)
            if target not in self.specs:
                problem = "is not configured"
            elif placed is None and self._position[target] >= self._position[spec.name]:
                problem = "is part of a colocation cycle"
            elif placed is None or node in placed:
                continue
            elif placed:
                problem = f"is on {' and '.join(placed)}"
            else:
                problem = "cannot run on any node"
            return Ban(f"must be colocated with {target}, which {problem}")
        return None

    def _anti_colocation_ban(self, spec: GroupSpec, node: NodeName) -> Ban | None:
        for other in self.anti_colocated(spec.name):
            placed = self.placed.get(other)
            is_holder = node == self.state(spec.name).holder
            if placed is None:
                if (
                    node in self.predicted[other]
                    and not is_holder
                    and self.keeps_node(other, node, spec.name, spec.priority)
                ):
                    return Ban(f"anti-colocated group {other} has no other node to run on")
            elif node in placed:
                verb = "runs on" if node in self.state(other).up else "is assigned to"
                return Ban(f"anti-colocated group {other} {verb} this node")
            elif node in self._reserved.get(other, ()) and not is_holder:
                return Ban(f"anti-colocated group {other} is about to move to this node")
        return None

    def keeps_node(
        self, occupant: GroupName, node: NodeName, newcomer: GroupName, priority: int
    ) -> bool:
        """Return whether group `occupant` keeps the node that anti-colocated `newcomer` wants.

        The occupant has not been placed yet. It keeps the node if it has at least the given
        priority and cannot move elsewhere. A clone always yields, and so does a stopped group that
        cannot start before the newcomer has a node.
        """
        spec = self.specs[occupant]
        waits_for_newcomer = not self.state(occupant).up and self._depends_on(spec, newcomer)
        return (
            spec.priority >= priority
            and not waits_for_newcomer
            and not spec.clone
            and self.is_expected_on(occupant, node)
            and not self.can_make_room(spec, {node: newcomer}, priority)
        )

    def _depends_on(self, spec: GroupSpec, name: GroupName) -> bool:
        """Return whether the group needs group `name`, directly or indirectly.

        Only `start_after` and mandatory colocations with non-clone groups count.
        """
        reached = {spec.name}
        queue = [spec]
        while queue:
            group = queue.pop()
            for other in (*group.start_after, *self.targets(group, clone=False)):
                if other in self.specs and other not in reached:
                    reached.add(other)
                    queue.append(self.specs[other])
        return name in reached

    def can_make_room(
        self, spec: GroupSpec, taken: dict[NodeName, GroupName], priority: int
    ) -> bool:
        """Return whether the group can run on another node if the nodes in `taken` are occupied.

        Anti-colocated groups may be moved in turn, but no group of at least the given priority
        may have to stop.
        """
        return self._can_move(spec, taken, set(), priority)

    def _can_move(
        self,
        spec: GroupSpec,
        taken: dict[NodeName, GroupName],
        visited: set[GroupName],
        priority: int,
    ) -> bool:
        """Return whether the group has a node to move to, if anti-colocated groups move in turn.

        The search is depth-first and tries each group once.
        """
        if self.state(spec.name).up and self.wait_reason(spec, (), permanent_only=True):
            return False  # The group could not start again after the move.
        visited.add(spec.name)
        others = self.anti_colocated(spec.name)
        for node in spec.nodes:
            taker = taken.get(node, "")
            if taker in others or taker == spec.name or self.eligibility(spec.name, node) == BANNED:
                continue
            occupants = [
                self.specs[other]
                for other in others
                if other not in self.placed
                and other not in taken.values()
                and self.is_expected_on(other, node)
                and self.specs[other].priority >= priority
            ]
            if all(
                occupant.name not in visited
                and self._can_move(occupant, {**taken, node: spec.name}, visited, priority)
                for occupant in occupants
            ):
                return True
        return False

    def wait_reason(self, spec: GroupSpec, nodes: Nodes, *, permanent_only: bool = False) -> str:
        """Return why the group cannot start on the given nodes yet, or "" if it can.

        A group waits until its `start_after` groups are active on some node, and until the clones
        that it must be colocated with are active on the given nodes. With `permanent_only`, an
        inactive `start_after` group counts only if no node can run it.
        """
        for prerequisite in spec.start_after:
            if prerequisite not in self.specs:
                return f"{prerequisite} is not configured"
            if self.state(prerequisite).up:
                continue
            if not self._possible_nodes(prerequisite):
                return f"{prerequisite} cannot run on any node"
            if not permanent_only:
                return f"{prerequisite} is not active"
        for target in self.targets(spec, clone=True):
            missing = [node for node in nodes if node not in self.state(target).up]
            if missing:
                return f"{target} is not active on {' and '.join(missing)}"
        return ""

    def _possible_nodes(self, name: GroupName) -> Collection[NodeName]:
        if name in self.placed:
            return self.placed[name]
        return [node for node in self.specs[name].nodes if self.eligibility(name, node) != BANNED]

    def eligibility(self, name: GroupName, node: NodeName) -> int:
        """Return whether the node is ELIGIBLE, a LAST_RESORT or BANNED for the group.

        Unplaced groups that this group must be colocated with would have to use the same node, so
        the result is the worst level among the group and those groups.
        """
        level = self._eligibility.get((name, node))
        if level is None:
            self._eligibility[name, node] = ELIGIBLE  # Ends the recursion if it returns here.
            level = self._compute_eligibility(self.specs[name], node)
            self._eligibility[name, node] = level
        return level

    def _compute_eligibility(self, spec: GroupSpec, node: NodeName) -> int:
        if spec.name in self.placed:
            return ELIGIBLE if node in self.placed[spec.name] else BANNED
        if node not in spec.nodes:
            return BANNED
        level = eligibility_under(self.ban(spec, node))
        for constraint in spec.colocate_with:
            if level != BANNED and constraint.mandatory and constraint.group not in self.placed:
                level = min(level, self.eligibility(constraint.group, node))
        return level

    def only_node(self, spec: GroupSpec) -> NodeName:
        """Return the only node that can run the group, or "" if there are none or several.

        A last-resort node counts if no node is fully eligible. A node that is expected to become
        eligible soon always counts.
        """
        levels = {node: self.eligibility(spec.name, node) for node in spec.nodes}
        best = max(levels.values(), default=BANNED)
        possible = [
            node
            for node, level in levels.items()
            if level == best != BANNED or self.has_transient_ban(spec, node)
        ]
        return possible[0] if len(possible) == 1 else ""

    def has_transient_ban(self, spec: GroupSpec, node: NodeName) -> bool:
        """Return whether the node is banned for the group but is expected to be eligible soon."""
        ban = self.own_ban(spec, node)
        return ban is not None and ban.transient

    def score_parts(
        self, spec: GroupSpec, node: NodeName, moving_along: Collection[GroupName] = ()
    ) -> ScoreParts:
        """Return the terms of the node's score for the group, including those that are zero.

        `moving_along` names the groups that will be placed on the same node in any case. Optional
        constraints with these groups are the same for all nodes and are left out.
        """
        state = self.state(spec.name)
        parts = [
            ("prefer", spec.prefer.get(node, 0)),
            ("stickiness", spec.stickiness if node == state.holder else 0),
            ("service score", state.scores.get(node, 0)),
            ("node health", state.health.get(node, 0)),
        ]
        for constraint in spec.colocate_with:
            other = constraint.group
            if (
                not constraint.mandatory
                and other not in moving_along
                and self.is_placed_on(other, node)
            ):
                parts.append((f"colocation with {other}", constraint.score))
        for constraint in self.graph.optional_dependents.get(spec.name, ()):
            other = constraint.group
            if other not in moving_along and self._could_join(other, node):
                parts.append((f"colocation with {other}", constraint.score))
        for constraint in self.graph.optional_anti_colocated.get(spec.name, ()):
            other = constraint.group
            if other not in moving_along and self.is_expected_on(other, node):
                parts.append((f"anti-colocation with {other}", -constraint.score))
        return parts

    def score(
        self, spec: GroupSpec, node: NodeName, moving_along: Collection[GroupName] = ()
    ) -> int:
        """Return the node's total placement score for the group: the sum of `score_parts`."""
        if self.graph.has_optional(spec.name):
            return sum([value for _, value in self.score_parts(spec, node, moving_along)])
        # Most groups have no optional constraints; avoid building the list for them.
        state = self._states.get(spec.name, UNPLACED)
        score = spec.prefer.get(node, 0) + state.scores.get(node, 0)
        if node == state.holder:
            score += spec.stickiness
        return score + state.health.get(node, 0)

    def _could_join(self, dependent: GroupName, node: NodeName) -> bool:
        """Return whether an optionally colocated group will stay on or may move to the node."""
        if dependent in self.placed:
            return self.is_placed_on(dependent, node)
        current = [
            predicted
            for predicted in self.predicted[dependent]
            if self.is_expected_on(dependent, predicted)
        ]
        if current and self.specs[dependent].failback is None:
            return node in current
        return self.eligibility(dependent, node) != BANNED


def _effective_ban(ban: Ban, state: GroupState, node: NodeName) -> Ban:
    """Return the ban, weakened to "last resort" if it exempts a group already on the node.

    Standby is an example of such a ban (`spares_running`).
    """
    if ban.spares_running and (node == state.holder or node in state.up):
        return Ban(ban.reason, last_resort=True)
    return ban


def _inherit_priorities(specs: dict[GroupName, GroupSpec]) -> dict[GroupName, GroupSpec]:
    """Raise the priority of each group to that of the groups that name it in `start_after`.

    Clones keep their priority, because each node resolves a conflict between two clones locally
    from the configured priorities.
    """
    result = dict(specs)
    queue = [spec for spec in specs.values() if spec.start_after]
    while queue:
        spec = queue.pop()
        for name in spec.start_after:
            if name in result and not result[name].clone and result[name].priority < spec.priority:
                result[name] = replace(result[name], priority=spec.priority)
                queue.append(result[name])
    return result


def decision_order(specs: dict[GroupName, GroupSpec]) -> list[GroupName]:
    """Return the groups in the order in which they are placed.

    A group follows the groups in its `colocate_with` and the non-clone groups in its
    `start_after`. Otherwise the order is higher priority first, then non-clones, then the name.
    Pacemaker's order is similar, but compares node scores before names and ignores ordering
    constraints.
    """
    specs = _inherit_priorities(specs)
    ranked = sorted(specs, key=lambda name: (-specs[name].priority, specs[name].clone, name))
    targets = {
        name: [constraint.group for constraint in spec.colocate_with]
        for name, spec in specs.items()
    }
    prerequisites = {
        name: targets[name]
        + [other for other in spec.start_after if other in specs and not specs[other].clone]
        for name, spec in specs.items()
    }
    # The second sort lets colocation win if the two relations together form a cycle.
    return _stable_topological_order(_stable_topological_order(ranked, prerequisites), targets)


def _stable_topological_order(
    ranked: list[GroupName], predecessors: dict[GroupName, list[GroupName]]
) -> list[GroupName]:
    """Return `ranked` with the predecessors of each group moved in front of it.

    Unlike graphlib, this preserves the given order as far as possible and tolerates cycles.
    """
    rank = {name: number for number, name in enumerate(ranked)}
    order: dict[GroupName, None] = {}
    visited: set[GroupName] = set()
    for start in ranked:
        stack = [start]
        while stack:
            name = stack[-1]
            visited.add(name)
            pending = [
                other for other in predecessors[name] if other in rank and other not in visited
            ]
            if pending:
                stack.append(min(pending, key=rank.__getitem__))
            else:
                order[stack.pop()] = None
    return list(order)
