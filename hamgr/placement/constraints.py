"""Which groups have a say in where others go, by what their policies say of each other.

What bars each node from each group, and what the node scores, while places are being decided.
"""

from collections.abc import Collection

from msgspec.structs import replace

from hamgr.model.spec import FORBIDDEN, MANDATORY, ClusterSpec, Constraint, GroupSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.model import UNPLACED, Ban, GroupState, PlacementInput


class Ties:
    """Every tie between groups that are configured, as both ends see it."""

    def __init__(self, specs: dict[GroupName, GroupSpec]) -> None:
        self.followers: dict[GroupName, list[GroupName]] = {}
        """Who must be beside a group; not those that follow them."""
        self.admirers: dict[GroupName, list[Constraint]] = {}
        """Who would like to be beside a group."""
        self.foes: dict[GroupName, list[GroupName]] = {}
        """Who must be apart from a group, whichever of both says so."""
        self.shy: dict[GroupName, list[Constraint]] = {}
        """Who would like to be apart from a group, whichever of both says so."""
        self.circles: dict[GroupName, int] = {}
        """Groups that are tied, directly or through others, have the same number; others none."""
        self._wishful: dict[GroupName, bool] = {}
        self._near: dict[GroupName, list[GroupName]] = {}
        for name in sorted(specs):
            self._note_beside(specs[name], specs)
        self._note_apart(specs)
        self._number_circles()

    def wishes(self, name: GroupName) -> bool:
        """Tell whether a group's score has parts that come from other groups."""
        return name in self._wishful

    def _note_beside(self, policy: GroupSpec, specs: dict[GroupName, GroupSpec]) -> None:
        for tie in policy.colocate_with:
            if tie.group not in specs:
                continue
            self._join(policy.name, tie.group)
            if tie.mandatory:
                self.followers.setdefault(tie.group, []).append(policy.name)
            else:
                self.admirers.setdefault(tie.group, []).append(Constraint(policy.name, tie.score))
                self._wishful[policy.name] = self._wishful[tie.group] = True

    def _note_apart(self, specs: dict[GroupName, GroupSpec]) -> None:
        """Where both say how much they want to be apart, the stronger wish counts."""
        scores: dict[GroupName, dict[GroupName, int]] = {}
        for name in sorted(specs):
            for tie in specs[name].anti_colocate_with:
                if tie.group in specs and tie.group != name:
                    self._join(name, tie.group)
                    for one, other in ((name, tie.group), (tie.group, name)):
                        of_one = scores.setdefault(one, {})
                        of_one[other] = max(tie.score, of_one.get(other, 0))
        for name, of_name in scores.items():
            for other, score in of_name.items():
                if score >= MANDATORY:
                    self.foes.setdefault(name, []).append(other)
                else:
                    self.shy.setdefault(name, []).append(Constraint(other, score))
                    self._wishful[name] = True

    def _join(self, one: GroupName, other: GroupName) -> None:
        self._near.setdefault(one, []).append(other)
        self._near.setdefault(other, []).append(one)

    def _number_circles(self) -> None:
        for number, first in enumerate(self._near):
            queue = [] if first in self.circles else [first]
            while queue:
                name = queue.pop()
                if name not in self.circles:
                    self.circles[name] = number
                    queue += self._near[name]


def may_be_moved(file: ClusterSpec, group: GroupSpec) -> bool:
    """Tell whether policies may ask for a move of a group although its node is well."""
    return bool(
        group.colocate_with
        or group.anti_colocate_with
        or group.failback is not None
        or group.name in file.dependents
        or group.name in file.anti_colocated
    )


NEVER_THERE = Ban("its preference says never")
IN_A_CIRCLE = "must be placed after this one, in a circle"
NO, LAST_RESORT, YES = 0, 1, 2
"""How well a node can have a group."""
Parts = list[tuple[str, int]]
Spots = tuple[NodeName, ...]


class Terms:
    """The policies in the order of decisions, and the spots that are decided so far."""

    def __init__(self, situation: PlacementInput) -> None:
        self.foreseen: dict[GroupName, Spots] = {}
        """Where groups that are not decided yet are thought to be: where they are, or where they
        were to be when all were decided before."""
        self.situation = situation
        self.states = situation.groups
        self.nodes = situation.nodes
        as_given = {policy.name: policy for policy in situation.specs}
        self.specs = as_important(as_given)
        self._priorities = {name: policy.priority for name, policy in as_given.items()}
        self.order = decision_order(self.specs)
        self.position = {name: number for number, name in enumerate(self.order)}
        self.assignments: dict[GroupName, Spots] = {}
        """What is decided."""
        self.awaited: dict[GroupName, list[NodeName]] = {}
        """Nodes to which groups go, away from one in standby, as soon as they can."""
        self.ties = Ties(self.specs)
        for foes in self.ties.foes.values():
            foes.sort(key=self.position.__getitem__)  # the more important first
        self._fitness: dict[tuple[GroupName, NodeName], int] = {}
        for name in self.order:
            state = self.state(name)
            self.foreseen[name] = (state.holder,) if state.holder else state.up

    def state(self, name: GroupName) -> GroupState:
        """Return what is so of a group."""
        return self.states.get(name, UNPLACED)

    def is_tied(self, name: GroupName) -> bool:
        """Tell whether another group has a say in where this one goes."""
        return name in self.ties.circles

    def targets(self, policy: GroupSpec, *, everywhere: bool) -> list[GroupName]:
        """Return the groups, of one mode, that a group must be beside."""
        return [
            tie.group
            for tie in policy.colocate_with
            if tie.mandatory
            and tie.group in self.specs
            and self.specs[tie.group].clone is everywhere
        ]

    def is_outweighed(self, follower: GroupName, target: GroupName) -> bool:
        """Tell whether a group is less important than one that it must be beside: by their own
        priorities, not by those of groups that require them."""
        return self._priorities[follower] < self._priorities[target]

    def decide(self, name: GroupName, nodes: Spots) -> None:
        """Fix the spot of a group."""
        self.assignments[name] = nodes
        if self._fitness and self.is_tied(name):
            self._fitness.clear()

    def ban(self, policy: GroupSpec, node: NodeName) -> Ban | None:
        """Return what keeps a group from a node by all that is decided so far."""
        own = self.own_bar(policy, node)
        if own is not None and not own.last_resort:
            return own
        return self._tie_bar(policy, node) or own

    def own_bar(self, policy: GroupSpec, node: NodeName) -> Ban | None:
        """Return what keeps a group from a node, whatever becomes of other groups."""
        return self._own_bar(policy, self.state(policy.name), node)

    def _own_bar(self, policy: GroupSpec, state: GroupState, node: NodeName) -> Ban | None:
        there = self.nodes.get(node)
        of_node = there.ban if there is not None else None
        if of_node is not None and of_node.transient and node in state.up:
            of_node = None  # it goes on there meanwhile
        if of_node is not None:
            of_node = _as_met(of_node, state, node)
            if not of_node.last_resort:
                return of_node
        if policy.prefer.get(node, 0) <= FORBIDDEN:
            return NEVER_THERE
        of_group = state.bans.get(node)
        if of_group is not None:
            of_group = _as_met(of_group, state, node)
            if not of_group.last_resort:
                return of_group
        score = state.scores.get(node, 0)
        if score < 0:
            return Ban(f"its services score {score} there")
        return of_group or of_node

    def _tie_bar(self, policy: GroupSpec, node: NodeName) -> Ban | None:
        for tie in policy.colocate_with:
            if not tie.mandatory:
                continue
            if tie.group not in self.specs:
                return Ban(f"{tie.group}, which it must be with, is not configured")
            assignment = self.assignments.get(tie.group)
            if assignment is not None and node not in assignment:
                return Ban(_elsewhere(tie.group, assignment))
            if assignment is None and self.position[tie.group] >= self.position[policy.name]:
                return Ban(f"{tie.group} {IN_A_CIRCLE}")
        return self._foe_bar(policy, node) if policy.name in self.ties.foes else None

    def _foe_bar(self, policy: GroupSpec, node: NodeName) -> Ban | None:
        for foe in self.ties.foes[policy.name]:
            assignment = self.assignments.get(foe)
            if assignment is None:
                if (
                    node in self.foreseen[foe]
                    and node != self.state(policy.name).holder
                    and self.holds_out(foe, node, policy.name, policy.priority)
                ):
                    return Ban(
                        f"{foe}, which it must be apart from, is to be there and can run "
                        "nowhere else"
                    )
            elif node in assignment:
                is_up = node in self.state(foe).up
                return Ban(
                    f"{foe}, which it must be apart from, {'is' if is_up else 'is to be'} there"
                )
            elif node in self.awaited.get(foe, ()) and node != self.state(policy.name).holder:
                return Ban(f"{foe}, which it must be apart from, is about to go there")
        return None

    def holds_out(self, foe: GroupName, node: NodeName, name: GroupName, priority: int) -> bool:
        """Tell whether a group that is not decided yet does not leave a node for another one of
        this priority: it is as important, does not wait for that one, and cannot make room.
        Everywhere is more than one node."""
        policy = self.specs[foe]
        waits = not self.state(foe).up and self._needs(policy, name)
        return (
            policy.priority >= priority
            and not waits
            and not policy.clone
            and self.expects(foe, node)
            and not self.can_make_room(policy, {node: name}, priority)
        )

    def _needs(self, policy: GroupSpec, name: GroupName) -> bool:
        """Tell whether a group cannot be started before another one has a node: it requires that
        one, or must be with it, directly or through others."""
        found, queue = {policy.name: True}, [policy]
        while queue:
            one = queue.pop()
            for other in (*one.start_after, *self.targets(one, everywhere=False)):
                if other in self.specs and other not in found:
                    found[other] = True
                    queue.append(self.specs[other])
        return name in found

    def can_make_room(
        self, policy: GroupSpec, taken: dict[NodeName, GroupName], priority: int
    ) -> bool:
        """Tell whether a group has another node than those that are taken, so that nobody would
        have to stop who is of this priority."""
        return self._can_leave(policy, taken, {}, priority)

    def _can_leave(
        self,
        policy: GroupSpec,
        taken: dict[NodeName, GroupName],
        asked: dict[GroupName, bool],
        priority: int,
    ) -> bool:
        """Tell whether a group has another node than those that are taken by groups from which it
        must be apart, if need be by others that leave theirs in turn, each asked once, and
        without stopping anyone of this priority."""
        if self.state(policy.name).up and self.waits(policy, (), soon=False):
            return False  # it could not be started again
        asked[policy.name] = True
        foes = self.ties.foes.get(policy.name, ())
        for node in policy.nodes:
            taker = taken.get(node, "")
            if taker in foes or taker == policy.name or self.fitness(policy.name, node) == NO:
                continue
            there = [
                self.specs[foe]
                for foe in foes
                if foe not in self.assignments
                and foe not in taken.values()
                and self.expects(foe, node)
                and self.specs[foe].priority >= priority
            ]
            if all(
                foe.name not in asked
                and self._can_leave(foe, {**taken, node: policy.name}, asked, priority)
                for foe in there
            ):
                return True
        return False

    def waits(self, policy: GroupSpec, nodes: Spots, *, soon: bool = True) -> str:
        """Say what keeps a group from being started on some nodes though it may be there: what it
        requires is active nowhere, or what it must be with is not active there; or nothing.

        `soon`: also for what it requires and can be active soon.
        """
        for required in policy.start_after:
            if required not in self.specs:
                return f"{required} is not configured"
            if not self.state(required).up:
                nowhere = not (
                    self.assignments[required]
                    if required in self.assignments
                    else [
                        node
                        for node in self.specs[required].nodes
                        if self.fitness(required, node) != NO
                    ]
                )
                if soon or nowhere:
                    return f"{required} is not active{', and can run nowhere' if nowhere else ''}"
        for target in self.targets(policy, everywhere=True):
            lacking = [node for node in nodes if node not in self.state(target).up]
            if lacking:
                return f"{target} is not active on {' and '.join(lacking)}"
        return ""

    def fitness(self, name: GroupName, node: NodeName) -> int:
        """Tell how well a node can have a group, if what it must be with and is not decided yet
        goes there too."""
        known = self._fitness.get((name, node))
        if known is None:
            self._fitness[name, node] = YES  # as long as the question leads back to itself
            known = self._fitness[name, node] = self._find_fitness(self.specs[name], node)
        return known

    def only_node(self, policy: GroupSpec) -> NodeName:
        """Return the node that can have a group if there is just one, else nothing; a last resort
        counts if there is no other, and so does a node that is about to be able."""
        fitness = {node: self.fitness(policy.name, node) for node in policy.nodes}
        best = max(fitness.values(), default=NO)
        able = [
            node
            for node, one in fitness.items()
            if one == best != NO
            or ((ban := self.own_bar(policy, node)) is not None and ban.transient)
        ]
        return able[0] if len(able) == 1 else ""

    def _find_fitness(self, policy: GroupSpec, node: NodeName) -> int:
        if policy.name in self.assignments:
            return YES if node in self.assignments[policy.name] else NO
        if node not in policy.nodes:
            return NO
        fitness = fitness_by(self.ban(policy, node))
        for tie in policy.colocate_with:
            if fitness and tie.mandatory and tie.group not in self.assignments:
                fitness = min(fitness, self.fitness(tie.group, node))
        return fitness

    def parts(self, policy: GroupSpec, node: NodeName, beside: Collection[GroupName] = ()) -> Parts:
        """Return what makes a group's own score of a node, in words, zeroes too.

        `beside`: who goes where it goes, so that wishes about those do not tell nodes apart.
        """
        state, there = self.state(policy.name), self.nodes.get(node)
        parts = [
            ("prefer", policy.prefer.get(node, 0)),
            ("stickiness", policy.stickiness if node == state.holder else 0),
            ("service score", state.scores.get(node, 0)),
            ("node health", there.score if there is not None else 0),
        ]
        for tie in policy.colocate_with:
            if not tie.mandatory and tie.group not in beside and self.is_at(tie.group, node):
                parts.append((f"with {tie.group}", tie.score))
        for tie in self.ties.admirers.get(policy.name, ()):
            if tie.group not in beside and self._could_join(tie.group, node):
                parts.append((f"{tie.group} could be with it", tie.score))
        for tie in self.ties.shy.get(policy.name, ()):
            if tie.group not in beside and self.expects(tie.group, node):
                parts.append((f"apart from {tie.group}", -tie.score))
        return parts

    def score(self, policy: GroupSpec, node: NodeName, beside: Collection[GroupName] = ()) -> int:
        """Return a group's own score of a node: the sum of its parts."""
        if self.ties.wishes(policy.name):
            return sum([value for _, value in self.parts(policy, node, beside)])
        state, there = self.states.get(policy.name, UNPLACED), self.nodes.get(node)
        score = policy.prefer.get(node, 0) + state.scores.get(node, 0)
        if node == state.holder:
            score += policy.stickiness
        return score if there is None else score + there.score

    def is_at(self, name: GroupName, node: NodeName) -> bool:
        """Tell whether it is decided that a group shall be on a node."""
        return node in self.assignments.get(name, ())

    def _could_join(self, name: GroupName, node: NodeName) -> bool:
        """Tell whether a node would fulfil the wish of a group to be with one that is decided
        before it: it runs there and stays, or is free to go there."""
        if name in self.assignments:
            return self.is_at(name, node)
        stays = [there for there in self.foreseen[name] if self.expects(name, there)]
        if stays and self.specs[name].failback is None:
            return node in stays
        return self.fitness(name, node) != NO

    def expects(self, name: GroupName, node: NodeName) -> bool:
        """Tell whether a group is to be on a node or, while it is not decided, is likely to be."""
        assignment = self.assignments.get(name)
        if assignment is not None:
            return node in assignment
        return node in self.foreseen[name] and self.fitness(name, node) != NO

    def begin_again(self) -> bool:
        """Foresee what is decided now, and forget it where ties lead to what was not foreseen."""
        circles = self.ties.circles
        changed = {
            circles[name]: True
            for name, assignment in self.assignments.items()
            if name in circles and assignment != self.foreseen[name]
        }
        if not changed:
            return False
        self.foreseen = self.assignments
        self.assignments = {
            name: assignment
            for name, assignment in self.assignments.items()
            if circles.get(name) not in changed
        }
        self._fitness.clear()
        return True

    def follows(self, name: GroupName) -> list[GroupName]:
        """Return everyone who must be beside a group, or beside those: the higher priority
        first, then in the order of decisions."""
        found: dict[GroupName, bool] = {}
        queue = [name]
        while queue:
            for follower in self.ties.followers.get(queue.pop(), ()):
                if follower not in found and follower != name:
                    found[follower] = True
                    queue.append(follower)
        return sorted(found, key=lambda one: (-self.specs[one].priority, self.position[one]))


def _as_met(ban: Ban, state: GroupState, node: NodeName) -> Ban:
    """Return a bar as a group meets it that is there already, or is not."""
    if ban.spares_running and (node == state.holder or node in state.up):
        return Ban(ban.reason, last_resort=True)
    return ban


def fitness_by(ban: Ban | None) -> int:
    """Return how well a node can have a group that this keeps from it."""
    if ban is None:
        return YES
    return LAST_RESORT if ban.last_resort else NO


def _elsewhere(target: GroupName, assignment: Spots) -> str:
    if not assignment:
        return f"{target}, which it must be with, can run nowhere"
    return f"{target}, which it must be with, is on {' and '.join(assignment)}"


def as_important(specs: dict[GroupName, GroupSpec]) -> dict[GroupName, GroupSpec]:
    """Return policies by which what a group requires is at least as important as that group; not
    what runs everywhere, as each node decides by itself which of two such groups it has."""
    found = dict(specs)
    queue = [policy for policy in specs.values() if policy.start_after]
    while queue:
        policy = queue.pop()
        for name in policy.start_after:
            if name in found and not found[name].clone and (found[name].priority < policy.priority):
                found[name] = replace(found[name], priority=policy.priority)
                queue.append(found[name])
    return found


def decision_order(specs: dict[GroupName, GroupSpec]) -> list[GroupName]:
    """Return who is decided after whom: what a group is to be with, and what it requires, comes
    before it; then the higher priority, one node before everywhere, the name.

    As Pacemaker orders them, which compares the scores of their nodes before names, and does not
    ask who requires whom.
    """
    specs = as_important(specs)
    ranked = sorted(specs, key=lambda name: (-specs[name].priority, specs[name].clone, name))
    beside = {name: [tie.group for tie in policy.colocate_with] for name, policy in specs.items()}
    needs = {
        name: beside[name]
        + [one for one in policy.start_after if one in specs and not specs[one].clone]
        for name, policy in specs.items()
    }
    # Where both go in a circle, what a group is to be with counts.
    return _one_after_another(_one_after_another(ranked, needs), beside)


def _one_after_another(
    ranked: list[GroupName], before: dict[GroupName, list[GroupName]]
) -> list[GroupName]:
    """Return groups in the order given, but each after those that are to come before it."""
    rank = {name: number for number, name in enumerate(ranked)}
    order: dict[GroupName, bool] = {}
    entered: dict[GroupName, bool] = {}
    for first in ranked:
        stack = [first]
        while stack:
            name = stack[-1]
            entered[name] = True
            open_ones = [one for one in before[name] if one in rank and one not in entered]
            if open_ones:
                stack.append(min(open_ones, key=rank.__getitem__))
            else:
                order[stack.pop()] = True
    return list(order)
