"""Find a node for a group that placement in order has left without one.

The search moves anti-colocated groups in a chain, like the search for an augmenting path in
bipartite matching (Kuhn, 1955). It tries each group on each node once, so its time is polynomial.
"""

from hamgr.model.spec import GroupSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.constraints import PlacementContext

Moves = dict[GroupName, NodeName]

MOVES_MAX = 32
"""The most groups that get another node for the sake of one group."""


class Rearrangement:
    """One search. It reads the result of a complete placement pass, and does not change it."""

    def __init__(self, context: PlacementContext, spec: GroupSpec) -> None:
        self._context = context
        self._spec = spec
        self._tried: set[tuple[GroupName, NodeName]] = set()

    def find(self) -> Moves:
        """Return a node for the unplaced group, and a new node for each group that must make room.

        The result maps group names to nodes. It is empty if the search finds no such moves.
        """
        spec = self._spec
        if any(self._context.has_transient_ban(spec, node) for node in spec.nodes):
            return {}  # That node may soon take the group without any move.
        return self._extend({}, [spec.name])

    def _extend(self, moves: Moves, pending: list[GroupName]) -> Moves:
        """Return `moves` with nodes for the `pending` groups, or an empty dict."""
        pending = [name for name in pending if name not in moves]
        if not pending:
            return moves
        context = self._context
        spec = self._context.specs[pending[0]]
        if len(moves) == MOVES_MAX:
            return {}
        conflicts = {
            node: self._conflicts(spec, node, moves)
            for node in spec.nodes
            if (spec.name, node) not in self._tried and self._may_use(spec, node)
        }
        holder = context.state(spec.name).holder
        for node in sorted(
            conflicts,
            key=lambda each: (each != holder, len(conflicts[each]), -context.score(spec, each)),
        ):
            if (spec.name, node) in self._tried or any(name in moves for name in conflicts[node]):
                continue
            self._tried.add((spec.name, node))
            if found := self._extend({**moves, spec.name: node}, conflicts[node] + pending):
                return found
        return {}

    def _may_use(self, spec: GroupSpec, node: NodeName) -> bool:
        """Return whether the group can stay or start on the node, and may be moved there."""
        context = self._context
        state = self._context.state(spec.name)
        if spec.clone or state.maintenance or state.immovable or state.unfenced[0]:
            return False
        if context.own_ban(spec, node) is not None or context.is_reserved_against(spec, node):
            return False
        if node in state.up:
            return True
        is_outranked = spec.priority > self._spec.priority or context.has_lower_priority(
            self._spec.name, spec.name
        )
        if is_outranked and context.is_placed_on(spec.name, state.holder):
            return False
        return not context.wait_reason(spec, (node,))

    def _conflicts(self, spec: GroupSpec, node: NodeName, moves: Moves) -> list[GroupName]:
        """Return the groups that need another node if this group gets `node`."""
        context = self._context

        def is_there(name: GroupName) -> bool:
            return moves[name] == node if name in moves else context.is_placed_on(name, node)

        colocated = [
            *context.targets(spec, clone=False),
            *context.targets(spec, clone=True),
            *(
                name
                for name in context.graph.dependents.get(spec.name, ())
                if name in moves or context.placed[name]
            ),
        ]
        return [name for name in colocated if not is_there(name)] + [
            name for name in context.anti_colocated(spec.name) if is_there(name)
        ]
