"""Select the node for a single non-clone group.

A sequence of rules narrows down the candidates, and the highest score decides among the rest.
docs/developer/placement.md lists the rules.
"""

from collections.abc import Iterator

from hamgr.model.spec import GroupSpec
from hamgr.model.types import NEVER, SECOND, Duration, GroupName, Instant, NodeName
from hamgr.placement.constraints import (
    BANNED,
    ELIGIBLE,
    LAST_RESORT,
    PlacementContext,
    ScoreParts,
    eligibility_under,
)

FENCING_WAIT_MAX: Duration = 30 * SECOND
"""How long a group that waits for its former holder to be fenced may displace other groups."""


class NodeSelection:
    """Selects the node for a group and the groups colocated with it, and records the reasons."""

    def __init__(self, context: PlacementContext, spec: GroupSpec) -> None:
        self._context = context
        self._spec = spec
        self._holder = context.state(spec.name).holder
        self._candidates: list[NodeName] = []
        """The nodes that no rule has dropped yet, in the order of the group's `nodes`."""
        self._members = [spec]
        """The groups for which the node is selected: this group, and the dependents that can
        run on the remaining candidates."""
        self._may_stay = False
        """The holder is eligible or at least a last resort."""
        self._overruled: GroupName = ""
        """A dependent that needs another node, but whose priority is too low to force a move."""
        self.rejections: dict[NodeName, str] = {}
        """Why each dropped node was dropped."""
        self.left_to: dict[NodeName, GroupName] = {}
        """The nodes that were dropped for the sake of an anti-colocated group, and that group."""
        self.reason = ""
        """The last rule that changed the outcome."""
        self.wake: Instant = NEVER
        """When a delay ends that affected the selection."""

    def select(self) -> NodeName:
        """Narrow down the group's nodes and return the best one, or "" if none can run it."""
        is_constrained = self._context.is_constrained(self._spec.name)
        self._drop_banned()
        if self._is_draining():
            self._stay_for_dependents()
            self._wait_for_transient_bans()
        self._drop_where_start_would_wait(self._spec)
        if self._context.anti_colocated(self._spec.name):
            self._yield_while_unable_to_start()
        if self._candidates and is_constrained:
            self._prefer_nodes_of_dependents()
            for member in self._members[1:]:
                self._drop_where_start_would_wait(member)
            for member, other in self._unplaced_anti_colocated():
                self._give_way(member, other)
        if len(self._candidates) > 1:
            self._prefer_current_node()
        if len(self._candidates) > 1 and is_constrained:
            self._prefer_active_clones()
            for _, other in self._unplaced_anti_colocated():
                self._avoid_displacing(other)
            for _, other in self._unplaced_anti_colocated():
                self._avoid_only_node(other, exempt=self._holder)
        if not self._candidates:
            return ""
        best = self._best()
        if best == self._holder and self._overruled:
            self.reason += f"; {self._overruled} needs another node but has a lower priority"
        return best

    def score_parts(self, node: NodeName) -> ScoreParts:
        """Return the non-zero terms of the node's placement score as (label, value).

        The terms of the groups that must be colocated with this group are included.
        """
        names = self._member_names()
        parts = self._context.score_parts(self._spec, node, names)
        for member in self._members[1:]:
            parts += [
                (f"{member.name}'s {label}", value)
                for label, value in self._context.score_parts(member, node, names)
            ]
        return [(label, value) for label, value in parts if value]

    def _score(self, node: NodeName) -> int:
        """Return the node's score summed over this group and those that must run with it.

        Pacemaker combines the scores of colocated resources in the same way.
        """
        if len(self._members) == 1:
            return self._context.score(self._spec, node)
        names = self._member_names()
        return sum([self._context.score(member, node, names) for member in self._members])

    def _member_names(self) -> list[GroupName]:
        return [member.name for member in self._members]

    def _narrow(
        self, kept: list[NodeName], rejection: str, reason: str, left_to: GroupName = ""
    ) -> bool:
        """Reduce the candidate nodes to `kept`. If it is empty, change nothing and return False.

        `rejection` is recorded as the explanation for each dropped node, and `reason` as that for
        the final choice.
        """
        if not kept:
            return False
        if len(kept) < len(self._candidates):
            dropped = [node for node in self._candidates if node not in kept]
            self._reject(dropped, rejection, left_to)
            self.reason = reason
        return True

    def _reject(self, nodes: list[NodeName], rejection: str, left_to: GroupName = "") -> None:
        """Remove the nodes from the group's candidates and record why, even if none remains."""
        self.rejections.update(dict.fromkeys(nodes, rejection))
        self.left_to.update(dict.fromkeys(nodes, left_to))
        self._candidates = [node for node in self._candidates if node not in nodes]

    def _already_there(self, member: GroupSpec) -> str:
        """Return text for an explanation, such as "it is already running there", for a group.

        The text has "assigned" instead of "running" if the group has not started on its node.
        """
        state = self._context.state(member.name)
        subject = "it" if member is self._spec else member.name
        return f"{subject} is already {'running' if state.holder in state.up else 'assigned'} there"

    def _drop_banned(self) -> None:
        """Set the group's candidates to its eligible nodes or, if none, its last-resort nodes."""
        by_level: tuple[list[NodeName], ...] = ([], [], [])
        for node in self._spec.nodes:
            by_level[eligibility_under(self._context.ban(self._spec, node))].append(node)
        self._candidates = by_level[ELIGIBLE] or by_level[LAST_RESORT]
        self._may_stay = self._holder in by_level[ELIGIBLE] + by_level[LAST_RESORT]

    def _is_draining(self) -> bool:
        """Return whether the group is running and healthy on a node that is in standby."""
        node_state = self._context.nodes.get(self._holder)
        state = self._context.state(self._spec.name)
        return (
            node_state is not None
            and node_state.ban is not None
            and node_state.ban.spares_running
            and self._holder in state.up
            and self._holder not in state.bans
        )

    def _stay_for_dependents(self) -> None:
        """Keep the group on its standby node if a running colocated group could not follow it."""
        context = self._context
        if self._holder in self._candidates:
            return
        for name in context.dependents(self._spec.name):
            if (
                self._holder in context.state(name).up
                and not context.has_lower_priority(name, self._spec.name)
                and all(context.eligibility(name, node) == BANNED for node in self._candidates)
            ):
                rejection, self.reason = _dependent_texts(name)
                self._reject(self._candidates, rejection)
                self._candidates = [self._holder]
                return

    def _wait_for_transient_bans(self) -> None:
        """Keep a group that leaves a standby node from displacing anti-colocated groups.

        This applies only while another node is about to become eligible, so the group can wait.
        """
        context = self._context
        name = self._spec.name
        soon_eligible = [
            node for node in self._spec.nodes if context.has_transient_ban(self._spec, node)
        ]
        context.reserve(name, soon_eligible)
        occupied = [
            node
            for node in self._candidates
            if node != self._holder
            and any(context.is_expected_on(other, node) for other in context.anti_colocated(name))
        ]
        if soon_eligible and occupied:
            waiting = f"waiting for {soon_eligible[0]}, which is about to become eligible"
            self._reject(occupied, waiting)
            self._candidates = self._candidates or [self._holder]
            self.reason = f"{self._already_there(self._spec)} and is {waiting}"

    def _drop_where_start_would_wait(self, member: GroupSpec) -> None:
        """Do not move a running group to a node on which it could not start yet."""
        context = self._context
        if not self._may_stay or self._holder not in context.state(member.name).up:
            return
        wait_reasons = {
            node: context.wait_reason(member, (node,), permanent_only=member is not self._spec)
            for node in self._candidates
            if node != self._holder
        }
        if not any(wait_reasons.values()):
            return
        for node, wait_reason in wait_reasons.items():
            if wait_reason:
                self._reject([node], f"{member.name} could not start there because {wait_reason}")
        self._candidates = self._candidates or [self._holder]
        self.reason = f"{self._already_there(member)} and could not start on another node yet"

    def _yield_while_unable_to_start(self) -> None:
        """Leave nodes to anti-colocated groups while this group cannot start anywhere.

        An anti-colocated group that has a node keeps it. If it has none, all its eligible nodes
        stay free (protocol rule 18).
        """
        context = self._context
        name = self._spec.name
        obstacle = "" if context.state(name).up else self._start_obstacle()
        if not obstacle:
            return
        for other in context.anti_colocated(name):
            if other in context.placed:
                continue
            spec = context.specs[other]
            eligible = [node for node in spec.nodes if context.own_ban(spec, node) is None]
            needed = [node for node in eligible if node in context.predicted[other]] or eligible
            occupied = [node for node in self._candidates if node in needed]
            if occupied:
                rejection = f"left to anti-colocated group {other} while {obstacle}"
                self._reject(occupied, rejection, left_to=other)
                self.reason = f"{obstacle}, so anti-colocated group {other} takes precedence"

    def _start_obstacle(self) -> str:
        """Return why the group cannot be expected to start soon on any node, or ""."""
        spec = self._spec
        context = self._context
        for name in (spec.name, *spec.start_after, *context.targets(spec, clone=False)):
            node, since = context.state(name).unfenced
            if not node:
                continue
            due = since + FENCING_WAIT_MAX
            if not context.state(name).up and context.now >= due:
                return f"{node} has not been fenced"
            self.wake = min(self.wake, due)
        return context.wait_reason(spec, (), permanent_only=True)

    def _prefer_nodes_of_dependents(self) -> None:
        """Keep the candidate nodes that can also run the groups that must run with this group.

        Those groups are considered by descending priority. A group with a lower priority than this
        group never causes a move. Pacemaker has no such rule; its closest equivalent is a
        colocation with `influence=false`.
        """
        context = self._context
        for name in context.dependents(self._spec.name):
            if self._conflicts_with_members(name):
                continue
            levels = {
                node: BANNED
                if self._would_stop_other(node, name)
                else context.eligibility(name, node)
                for node in self._candidates
            }
            required = ELIGIBLE if ELIGIBLE in levels.values() else LAST_RESORT
            forces_move = levels.get(self._holder, required) < required
            # A dependent in maintenance is brought back to its target when maintenance ends.
            if forces_move and context.state(name).maintenance:
                continue
            if forces_move and context.has_lower_priority(name, self._spec.name):
                self._overruled = name
                continue
            suitable = [node for node in self._candidates if levels[node] >= required]
            if self._narrow(suitable, *_dependent_texts(name)):
                self._members.append(context.specs[name])
        self._add_targets_of_dependents()

    def _conflicts_with_members(self, dependent: GroupName) -> bool:
        """Return whether group `dependent` is anti-colocated with a group being placed here.

        These are this group and the groups already chosen to share its node.
        """
        names = self._member_names()
        return any(other in names for other in self._context.anti_colocated(dependent))

    def _would_stop_other(self, node: NodeName, dependent: GroupName) -> bool:
        """Return whether moving this group and `dependent` to the node would stop another group.

        Only anti-colocated groups with at least the priority of `dependent` count.
        """
        context = self._context
        priority = self._context.specs[dependent].priority
        return node != self._holder and any(
            [
                other not in context.placed and context.keeps_node(other, node, name, priority)
                for name in (self._spec.name, dependent)
                for other in context.anti_colocated(name)
            ]
        )

    def _add_targets_of_dependents(self) -> None:
        """Add to the selection the unplaced groups that will need the same node indirectly.

        If B must run with both this group and C, then C is added.
        """
        context = self._context
        included = set(self._member_names())
        for member in self._members[1:]:
            for constraint in member.colocate_with:
                target = constraint.group
                if constraint.mandatory and target not in context.placed and target not in included:
                    included.add(target)
                    self._members.append(context.specs[target])

    def _prefer_current_node(self) -> None:
        """Keep this group and its colocated groups on their holder unless failback applies.

        This has no effect if the holder is no longer a candidate.
        """
        for member in self._members:
            state = self._context.state(member.name)
            holder = state.holder
            if len(self._candidates) < 2 or holder not in self._candidates or member.clone:
                continue
            is_dependent = member is not self._spec
            failback = f"failback of {member.name}" if is_dependent else "failback"
            if member.failback is not None:
                self._apply_failback(member, holder, failback)
                continue
            if is_dependent and holder not in state.up:
                rejection = f"colocated group {member.name} is assigned to {holder}"
            else:
                rejection = f"{failback} is disabled"
            reason = f"{self._already_there(member)} and failback is disabled"
            self._narrow([holder], rejection, reason)

    def _apply_failback(self, member: GroupSpec, holder: NodeName, label: str) -> None:
        """Keep as candidates the holder and better nodes whose failback delay is over."""
        state = self._context.state(member.name)
        if holder not in state.up or state.problem:
            if holder in state.up:
                postponed = f"is postponed by a problem ({state.problem})"
            else:
                postponed = "is postponed until the group has started"
            self._narrow(
                [holder],
                f"{label} {postponed}",
                f"{self._already_there(member)} and failback {postponed}",
            )
            return
        already_there = self._already_there(self._spec)
        holder_score = self._score(holder)
        better = [node for node in self._candidates if self._score(node) > holder_score]
        self._narrow(
            self._holder_and(holder, better),
            f"{label} requires a higher score",
            f"{already_there} and no node has a higher score",
        )
        better = [node for node in better if state.eligible_since.get(node) != NEVER]
        self._narrow(
            self._holder_and(holder, better),
            "the node has reached its hourly fencing limit",
            f"{already_there} and the preferred node has reached its hourly fencing limit",
        )
        better = [node for node in better if self._failback_delay_has_passed(member, node)]
        self._narrow(
            self._holder_and(holder, better),
            f"the delay for {label} has not passed yet",
            f"{already_there} and the delay for failback has not passed yet",
        )

    def _holder_and(self, holder: NodeName, nodes: list[NodeName]) -> list[NodeName]:
        return [node for node in self._candidates if node == holder or node in nodes]

    def _failback_delay_has_passed(self, member: GroupSpec, node: NodeName) -> bool:
        assert member.failback is not None
        now = self._context.now
        due = self._context.state(member.name).eligible_since.get(node, now) + member.failback
        if due > now:
            self.wake = min(self.wake, due)
        return due <= now

    def _prefer_active_clones(self) -> None:
        """Prefer nodes on which the clones that the group is colocated with are already active."""
        for target in self._context.targets(self._spec, clone=True):
            self._narrow(
                self._holder_and(self._holder, list(self._context.state(target).up)),
                f"colocated clone {target} is not active there yet",
                f"colocated clone {target} is already active there",
            )

    def _unplaced_anti_colocated(self) -> Iterator[tuple[GroupSpec, GroupSpec]]:
        """Yield pairs of anti-colocated groups: one being placed now, and one not placed yet.

        The first is this group or a group that will share its node.
        """
        names = self._member_names()
        for member in self._members:
            for other in self._context.anti_colocated(member.name):
                if other not in self._context.placed and other not in names:
                    yield member, self._context.specs[other]

    def _give_way(self, member: GroupSpec, other: GroupSpec) -> None:
        """Avoid the only node of an anti-colocated group, even if this group has to move.

        The other group needs at least the same priority, or a higher priority if it is a clone.
        """
        context = self._context
        required_priority = max(member.priority, self._spec.priority) + (1 if other.clone else 0)
        if (
            self._holder
            and other.priority >= required_priority
            and (
                context.only_node(other) != self._holder
                or context.can_make_room(member, {self._holder: other.name}, other.priority)
            )
        ):
            self._avoid_only_node(other, exempt="")

    def _avoid_displacing(self, other: GroupSpec) -> None:
        """Drop candidate nodes that anti-colocated group `other` is expected to use.

        This group's holder is kept, and nothing is dropped if no candidate would remain.
        """
        if not self._context.predicted[other.name]:
            return
        self._narrow(
            [
                node
                for node in self._candidates
                if node == self._holder or not self._context.is_expected_on(other.name, node)
            ],
            f"anti-colocated group {other.name} would be displaced",
            f"this avoids displacing anti-colocated group {other.name}",
            left_to=other.name,
        )

    def _avoid_only_node(self, other: GroupSpec, exempt: NodeName) -> None:
        """Drop the only node that can run an anti-colocated group, unless that node is `exempt`."""
        context = self._context
        if not context.state(other.name).up and context.wait_reason(other, (), permanent_only=True):
            return
        only = context.only_node(other)
        self._narrow(
            [node for node in self._candidates if node == exempt or node != only],
            f"anti-colocated group {other.name} has no other node to run on",
            f"anti-colocated group {other.name} needs {only}",
            left_to=other.name,
        )

    def _best(self) -> NodeName:
        """Return the highest-scoring candidate node.

        On equal scores the holder wins, and then the node listed first.
        """
        if len(self._candidates) == 1:
            if not self.reason:
                targets = self._context.targets(self._spec, clone=False)
                self.reason = (
                    f"it must be colocated with {' and '.join(targets)}"
                    if targets
                    else "no other node is eligible"
                )
            return self._candidates[0]
        scores = [self._score(node) for node in self._candidates]
        highest = max(scores)
        best = [
            node for node, score in zip(self._candidates, scores, strict=True) if score == highest
        ]
        if len(best) == 1:
            self.reason = f"{best[0]} has the highest score"
        elif self._holder in best:
            self.reason = f"{self._already_there(self._spec)} and no node has a higher score"
            return self._holder
        else:
            self.reason = f"{best[0]} is listed first among the nodes with the highest score"
        return best[0]


def _dependent_texts(dependent: GroupName) -> tuple[str, str]:
    """Return two messages for when colocated group `dependent` restricts the choice of node.

    The first explains why a node was dropped, and the second why the remaining node was chosen.
    """
    return (
        f"colocated group {dependent} cannot run there",
        f"colocated group {dependent} cannot run on the other nodes",
    )
