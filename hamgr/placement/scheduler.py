"""How one node is chosen for a group: rule after rule drops nodes, as long as any is left.

Who takes over if a node dies at once, while everything else stays where it shall be.

Where every group of a cluster shall be: a pure function of its policies and of what is so.

Groups are decided one after another (see `decision_order`), each with regard to those that are
decided already, to those that must be beside it, and to those that must be apart from it. What is
decided stays decided, so that everyone can follow why. Pacemaker decides the same way; docs/
placement.md says where its answers differ.
"""

from collections.abc import Callable, Collection

from hamgr.model.spec import GroupSpec
from hamgr.model.types import NEVER, SECOND, Duration, GroupName, Instant, NodeName
from hamgr.placement.constraints import LAST_RESORT, NO, YES, Parts, Terms, fitness_by
from hamgr.placement.model import (
    MAINTAINED,
    Assignment,
    Candidate,
    Decision,
    Placement,
    PlacementInput,
)

FENCING_PATIENCE: Duration = 30 * SECOND
"""So long others make room for a group that waits until its former owner is cut off."""


class Choice:
    """The choice of a node for one group, and for whom it decides by that."""

    def __init__(self, terms: Terms, policy: GroupSpec) -> None:
        self.terms = terms
        self.policy = policy
        self.holder = terms.state(policy.name).holder
        self.nodes: list[NodeName] = []
        """What is left, in the group's order."""
        self.members = [policy]
        """Whom the node is chosen for: the group, and those that must be beside it and can."""
        self.may_stay = False
        """The present holder is not barred, or at worst a last resort."""
        self.unheeded: GroupName = ""
        """It must be beside this one, could run elsewhere alone, and is less important."""
        self.lost: dict[NodeName, str] = {}
        self.reason = ""
        self.wake: Instant = NEVER

    def make(self) -> NodeName:
        """Return the best node, or nothing if every one is barred."""
        self._drop_barred()
        if self.policy.name in self.terms.ties.foes:
            self._leave_room_while_it_waits()
        if self.nodes and self.terms.is_tied(self.policy.name):
            self._think_of_followers()
            for member in self.members[1:]:
                self._drop_where_it_waits(member)
            self._think_of_rivals(self._give_way)
        if len(self.nodes) > 1:
            self._think_of_moves()
        if len(self.nodes) > 1 and self.terms.is_tied(self.policy.name):
            self._think_of_what_is_up()
            self._think_of_rivals(self._leave_room)
            self._think_of_rivals(self._leave_last_node)
        best = self._best() if self.nodes else ""
        if best and best == self.holder and self.unheeded:
            self.reason += f"; {self.unheeded} would have it move, but is less important"
        return best

    def parts(self, node: NodeName) -> Parts:
        """Return what makes a node's score, with the parts of those that must be beside."""
        names = self._names()
        parts = self.terms.parts(self.policy, node, names)
        for member in self.members[1:]:
            parts += [
                (f"{member.name}'s {name}", value)
                for name, value in self.terms.parts(member, node, names)
            ]
        return [part for part in parts if part[1]]

    def score(self, node: NodeName) -> int:
        """Return a node's score for all members: Pacemaker adds them likewise."""
        if len(self.members) == 1:
            return self.terms.score(self.policy, node)
        names = self._names()
        return sum([self.terms.score(member, node, names) for member in self.members])

    def _names(self) -> list[GroupName]:
        return [member.name for member in self.members]

    def _keep(self, kept: list[NodeName], lost: str, reason: str) -> bool:
        """Drop every other node, if any is left then: why that one is `lost`, and why one stays."""
        if not kept:
            return False
        if len(kept) < len(self.nodes):
            self.lost.update((node, lost) for node in self.nodes if node not in kept)
            self.nodes, self.reason = kept, reason
        return True

    def _drop_barred(self) -> None:
        """A node that is a last resort counts if there is no other."""
        classes: tuple[list[NodeName], ...] = ([], [], [])
        for node in self.policy.nodes:
            classes[fitness_by(self.terms.ban(self.policy, node))].append(node)
        self.nodes = classes[YES] or classes[LAST_RESORT]
        self.may_stay = self.holder in classes[YES] + classes[LAST_RESORT]
        self._stay_with_followers()
        self._wait_for_those_that_come()
        self._drop_where_it_waits(self.policy)

    def _stay_with_followers(self) -> None:
        """Nor does who runs leave a node in standby, if one that must be with it has no other."""
        terms = self.terms
        if not self._is_drained or self.holder in self.nodes:
            return
        for name in terms.follows(self.policy.name):
            if self.holder in terms.state(name).up and (
                not terms.is_outweighed(name, self.policy.name)
                and all(terms.fitness(name, node) == NO for node in self.nodes)
            ):
                reason = f"{name}, which must be with {self.policy.name}, could not run there"
                self.lost.update((node, reason) for node in self.nodes)
                self.nodes = [self.holder]
                self.reason = f"{name} must be with it and could not run elsewhere"
                return

    @property
    def _is_drained(self) -> bool:
        """Tell whether it runs on a node in standby: only there it works as well as ever."""
        there, state = self.terms.nodes.get(self.holder), self.terms.state(self.policy.name)
        return (
            there is not None
            and there.ban is not None
            and there.ban.spares_running
            and (self.holder in state.up and self.holder not in state.bans)
        )

    def _wait_for_those_that_come(self) -> None:
        """Nobody makes room for who runs while another node is about to be able to have that."""
        terms, name = self.terms, self.policy.name
        if not self._is_drained:
            return
        bans = {node: terms.own_bar(self.policy, node) for node in self.policy.nodes}
        coming = [node for node, ban in bans.items() if ban is not None and ban.transient]
        terms.awaited[name] = coming
        taken = [
            node
            for node in self.nodes
            if node != self.holder
            and any(terms.expects(foe, node) for foe in terms.ties.foes.get(name, ()))
        ]
        if coming and taken:
            soon = f"{coming[0]} is about to be able to have it"
            self.lost.update((node, soon) for node in taken)
            self.nodes = [node for node in self.nodes if node not in taken] or [self.holder]
            self.reason = f"{self._is_there(self.policy)}, and {soon}"

    def _drop_where_it_waits(self, member: GroupSpec) -> None:
        """Who runs does not go where it could not be started yet."""
        if not self.may_stay or self.holder not in self.terms.state(member.name).up:
            return
        waits = {
            node: self.terms.waits(member, (node,), soon=member is self.policy)
            for node in self.nodes
            if node != self.holder
        }
        if any(waits.values()):
            it = "it" if member is self.policy else member.name
            self.lost.update(
                (node, f"{it} could not be started there yet: {reason}")
                for node, reason in waits.items()
                if reason
            )
            self.nodes = [node for node in self.nodes if not waits.get(node)] or [self.holder]
            self.reason = f"{self._is_there(member)}, and could not be started elsewhere yet"

    def _leave_room_while_it_waits(self) -> None:
        """Who cannot be started anywhere for now takes no node on which another one is, nor any
        that one without a place could have (rule 18)."""
        terms, name = self.terms, self.policy.name
        reason = "" if terms.state(name).up else self._what_it_waits_for()
        for foe in terms.ties.foes[name] if reason else ():
            able = [
                node
                for node in terms.specs[foe].nodes
                if terms.own_bar(terms.specs[foe], node) is None
            ]
            there = [node for node in able if node in terms.foreseen[foe]] or able
            taken = [node for node in self.nodes if foe not in terms.assignments and node in there]
            if taken:
                self.reason = f"{reason} ({foe}, which must be apart, goes on meanwhile)"
                self.lost.update(
                    (node, f"{foe}, which must be apart, has it as long as {reason}")
                    for node in taken
                )
                self.nodes = [node for node in self.nodes if node not in taken]

    def _what_it_waits_for(self) -> str:
        policy, terms = self.policy, self.terms
        for name in (policy.name, *policy.start_after, *terms.targets(policy, everywhere=False)):
            node, since = terms.state(name).unfenced
            due = since + FENCING_PATIENCE
            if node and not terms.state(name).up and terms.situation.now >= due:
                return f"{node} is not fenced"
            if node:
                self.wake = min(self.wake, due)
        return terms.waits(policy, (), soon=False)

    def _think_of_followers(self) -> None:
        """Each group that must be beside this one asks for nodes where it could be, the more
        important first; one that is less important than this one does not move it (Pacemaker has
        no such rule, but the option `influence` of a colocation, which is on by default)."""
        terms = self.terms
        for name in terms.follows(self.policy.name):
            if self._excludes(name):
                continue
            fitness = {
                node: NO if self._costs(node, name) else terms.fitness(name, node)
                for node in self.nodes
            }
            wanted = YES if YES in fitness.values() else LAST_RESORT
            moved = fitness.get(self.holder, wanted) < wanted
            # One in maintenance is taken back, or follows, when that ends.
            if moved and terms.state(name).maintenance:
                continue
            if moved and terms.is_outweighed(name, self.policy.name):
                self.unheeded = name
                continue
            if self._keep(
                [node for node in self.nodes if fitness[node] >= wanted],
                f"{name}, which must be with {self.policy.name}, could not run there",
                f"{name} must be with it and could not run elsewhere",
            ):
                self.members.append(terms.specs[name])
        self._add_what_followers_need()

    def _excludes(self, follower: GroupName) -> bool:
        """Tell whether a follower must be apart from one for whom the node is chosen already."""
        names = self._names()
        return any([foe in names for foe in self.terms.ties.foes.get(follower, ())])

    def _costs(self, node: NodeName, follower: GroupName) -> bool:
        """Tell whether another group would have to stop for a follower no more important."""
        terms, priority = self.terms, self.terms.specs[follower].priority
        return node != self.holder and any(
            [
                foe not in terms.assignments and terms.holds_out(foe, node, name, priority)
                for name in (self.policy.name, follower)
                for foe in terms.ties.foes.get(name, ())
            ]
        )

    def _add_what_followers_need(self) -> None:
        """A follower may have to be beside another group too, which is not decided yet."""
        terms, known = self.terms, {member.name: True for member in self.members}
        for member in self.members[1:]:
            for tie in member.colocate_with:
                if tie.mandatory and tie.group not in terms.assignments and tie.group not in known:
                    known[tie.group] = True
                    self.members.append(terms.specs[tie.group])

    def _think_of_moves(self) -> None:
        """Who runs on one of these nodes stays there, unless its failback lets it go."""
        for member in self.members:
            holder = self.terms.state(member.name).holder
            if len(self.nodes) < 2 or holder not in self.nodes or member.clone:
                continue
            itself = member is self.policy
            failback = "failback" if itself else f"{member.name}'s failback"
            if member.failback is None:
                is_coming = not itself and holder not in self.terms.state(member.name).up
                self._keep(
                    [holder],
                    f"{member.name}, which must be with it, goes to {holder}"
                    if is_coming
                    else f"{failback} is never",
                    f"{self._is_there(member)}, and failback is never",
                )
            else:
                self._think_of_failback(member, holder, failback)

    def _think_of_failback(self, member: GroupSpec, holder: NodeName, failback: str) -> None:
        state = self.terms.state(member.name)
        if holder not in state.up or state.problem:
            until = f"this is mended: {state.problem}" if holder in state.up else "it runs"
            self._keep(
                [holder],
                f"{failback} waits until {until}",
                f"{self._is_there(member)}, and failback waits until {until}",
            )
            return
        stays = self.score(holder)
        better = [node for node in self.nodes if self.score(node) > stays]
        self._keep(
            [node for node in self.nodes if node == holder or node in better],
            f"{failback} asks for a higher score",
            f"{self._is_there(self.policy)}, and no node has a higher score",
        )
        self._keep(
            [
                node
                for node in self.nodes
                if node == holder or state.eligible_since.get(node) != NEVER
            ],
            "it was fenced as often as it may be within an hour",
            f"{self._is_there(self.policy)}, and the better node was fenced too often",
        )
        ripe = [node for node in better if node in self.nodes and self._fit_for_long(member, node)]
        self._keep(
            [node for node in self.nodes if node == holder or node in ripe],
            f"{failback} asks that it be fit for longer",
            f"{self._is_there(self.policy)}, and no better node has been fit for long enough",
        )

    def _is_there(self, member: GroupSpec) -> str:
        """Say that a group has its node: whoever only belongs there does not run yet."""
        state = self.terms.state(member.name)
        return (
            f"{'it' if member is self.policy else member.name} "
            f"{'runs' if state.holder in state.up else 'belongs'} there"
        )

    def _fit_for_long(self, member: GroupSpec, node: NodeName) -> bool:
        assert member.failback is not None
        now = self.terms.situation.now
        due = self.terms.state(member.name).eligible_since.get(node, now) + member.failback
        if due > now:
            self.wake = min(self.wake, due)
        return due <= now

    def _think_of_what_is_up(self) -> None:
        """Where a group that runs everywhere is to be beside, it had better be up already."""
        for target in self.terms.targets(self.policy, everywhere=True):
            up = self.terms.state(target).up
            self._keep(
                [node for node in self.nodes if node == self.holder or node in up],
                f"{target} is not active there yet",
                f"{target} is active there already",
            )

    def _think_of_rivals(self, heed: Callable[[GroupSpec, GroupSpec], None]) -> None:
        """Heed every group that is decided later and must be apart."""
        names = self._names()
        for member in self.members:
            for foe in self.terms.ties.foes.get(member.name, ()):
                if foe not in self.terms.assignments and foe not in names:
                    heed(member, self.terms.specs[foe])

    def _give_way(self, member: GroupSpec, rival: GroupSpec) -> None:
        """Who runs moves for one that is as important and would have no node, or a last resort; if
        that one runs everywhere, it has to be more important."""
        priority = max(member.priority, self.policy.priority) + rival.clone
        if (
            self.holder
            and rival.priority >= priority
            and (
                self.terms.only_node(rival) != self.holder
                or self.terms.can_make_room(member, {self.holder: rival.name}, rival.priority)
            )
        ):
            self._spare_only_node(rival, "")

    def _leave_room(self, _: GroupSpec, rival: GroupSpec) -> None:
        """Who need not be here does not make others leave."""
        if self.terms.foreseen[rival.name]:
            free = [
                node
                for node in self.nodes
                if node == self.holder or not self.terms.expects(rival.name, node)
            ]
            self._keep(
                free,
                f"{rival.name}, which must be apart, would have to leave it",
                f"{rival.name}, which must be apart, runs elsewhere",
            )

    def _leave_last_node(self, _: GroupSpec, rival: GroupSpec) -> None:
        """Nor does it take the only one that another can have."""
        self._spare_only_node(rival, self.holder)

    def _spare_only_node(self, rival: GroupSpec, holder: NodeName) -> None:
        if not self.terms.state(rival.name).up and self.terms.waits(rival, (), soon=False):
            return
        only = self.terms.only_node(rival)
        self._keep(
            [node for node in self.nodes if node == holder or node != only],
            f"{rival.name}, which must be apart, can run nowhere else",
            f"{rival.name}, which must be apart, needs another one",
        )

    def _best(self) -> NodeName:
        """The highest score; among equals the holder, then the first of the group's list."""
        if len(self.nodes) == 1:
            targets = self.terms.targets(self.policy, everywhere=False)
            self.reason = self.reason or (
                f"it must be with {' and '.join(targets)}"
                if targets
                else "no other node can have it"
            )
            return self.nodes[0]
        scores = [(self.score(node), node == self.holder) for node in self.nodes]
        best = self.nodes[scores.index(max(scores))]
        equals = [
            node
            for node, (score, _) in zip(self.nodes, scores, strict=True)
            if score == max(scores)[0]
        ]
        self.reason = (
            "it has the highest score"
            if len(equals) == 1
            else f"{self._is_there(self.policy)}, and no node has a higher score"
            if best == self.holder
            else "it comes first in its list, and no node has a higher score"
        )
        return best


def heirs(
    terms: Terms, policy: GroupSpec, assignments: dict[GroupName, Assignment]
) -> tuple[NodeName, ...]:
    """Return the nodes that could have a group now but for its own, the best first.

    An heir starts the group before anyone plans anything, so no last resort is among them, and no
    node of a group that it must be apart from. Who must be beside another group has the heirs of
    that one; `spots`: of the groups that were decided before.
    """
    assignment = terms.assignments[policy.name]
    if policy.clone or not assignment or terms.state(policy.name).maintenance:
        return ()
    able = [node for node in policy.nodes if node != assignment[0] and _able(terms, policy, node)]
    if not able:
        return ()
    if not terms.is_tied(policy.name):
        able.sort(key=lambda node: -terms.score(policy, node))
        return tuple(able)
    led = _led_by(terms, policy, assignments)
    if led is not None:
        return tuple([node for node in led if node in able])
    followers = [
        terms.specs[name] for name in terms.follows(policy.name) if terms.assignments[name]
    ]
    able.sort(
        key=lambda node: (
            _lacks(terms, policy, node),
            [not _able(terms, follower, node) for follower in followers],
            -sum([terms.score(member, node) for member in (policy, *followers)])
            - _company(terms, policy, node, assignments),
        )
    )
    return tuple(able)


def _company(
    terms: Terms, policy: GroupSpec, node: NodeName, assignments: dict[GroupName, Assignment]
) -> int:
    """Return what it is worth that a group will come to a node too, which this wishes to be with,
    and has been until their common node died."""
    [own] = terms.assignments[policy.name]
    return sum(
        [
            tie.score
            for tie in policy.colocate_with
            if not tie.mandatory
            and tie.group in assignments
            and terms.is_at(tie.group, own)
            and assignments[tie.group].successors[:1] == (node,)
        ]
    )


def _able(terms: Terms, policy: GroupSpec, node: NodeName) -> bool:
    if node not in policy.nodes or terms.own_bar(policy, node) is not None:
        return False
    if any([node in terms.assignments[foe] for foe in terms.ties.foes.get(policy.name, ())]):
        return False
    return all(
        [node in terms.assignments[target] for target in terms.targets(policy, everywhere=True)]
    )


def _led_by(
    terms: Terms, policy: GroupSpec, assignments: dict[GroupName, Assignment]
) -> list[NodeName] | None:
    """Return what is common to the heirs of all groups on one node that this one must be beside,
    or None if there is no such group."""
    targets = terms.targets(policy, everywhere=False)
    if not targets:
        return None
    first, *others = [assignments[target].successors for target in targets]
    return [node for node in first if all([node in other for other in others])]


def _lacks(terms: Terms, policy: GroupSpec, node: NodeName) -> bool:
    """Tell whether a group that runs everywhere, and that this must be beside, is not up there."""
    return any(
        [node not in terms.state(target).up for target in terms.targets(policy, everywhere=True)]
    )


FORESIGHT_MAX = 5
"""How often all is decided again with what came of it in view; once is nearly always enough."""


def place(situation: PlacementInput, account_for: Collection[GroupName] = ()) -> Placement:
    """Decide where every group shall be, with an account for each group that is asked for."""
    placer = _Placer(situation, account_for)
    terms = placer.terms
    placer.decide_all()
    for _ in range(FORESIGHT_MAX):
        if not terms.begin_again():
            break
        placer.decide_all()
    assignments: dict[GroupName, Assignment] = {}
    for name in terms.order:
        assignments[name] = Assignment(
            nodes=terms.assignments[name],
            successors=heirs(terms, terms.specs[name], assignments),
            waits=_waits(terms, terms.specs[name]),
        )
    return Placement(
        assignments=assignments,
        wake=placer.wake,
        decisions={
            name: Decision(
                group=name,
                assignment=assignments[name],
                holder=terms.state(name).holder,
                up=terms.state(name).up,
                clone=terms.specs[name].clone,
                candidates=tuple(candidates),
                reason=reason,
            )
            for name, (candidates, reason) in placer.decisions.items()
        },
    )


class _Placer:
    def __init__(self, situation: PlacementInput, account_for: Collection[GroupName]) -> None:
        self.terms = Terms(situation)
        self.wake: Instant = NEVER
        self.decisions: dict[GroupName, tuple[list[Candidate], str]] = {}
        self._account_for = account_for

    def decide_all(self) -> None:
        """Decide about every group that is not decided yet, first those that nothing moves."""
        terms = self.terms
        maintained = [
            name for name in terms.order if terms.state(name).maintenance or terms.state(name).fixed
        ]
        for name in maintained:
            state = terms.state(name)
            terms.decide(name, (state.holder,) if state.holder else state.up)
        for name in terms.order:
            if name not in terms.assignments or name in maintained:
                self.decide(terms.specs[name])

    def decide(self, policy: GroupSpec) -> None:
        """Fix the spot of one group; those that it must be beside are fixed already."""
        terms, choice = self.terms, Choice(self.terms, policy)
        asked = policy.name in self._account_for
        bans = {node: terms.ban(policy, node) for node in policy.nodes} if asked else {}
        if policy.name in terms.assignments:
            assignment = terms.assignments[policy.name]
            choice.reason = terms.state(policy.name).fixed or MAINTAINED
        elif policy.clone:
            assignment = self._everywhere(policy)
            choice.reason = "wherever it can" if assignment else ""
        else:
            node = choice.make()
            assignment = (node,) if node else ()
            self.wake = min(self.wake, choice.wake)
        if asked:
            candidates = [
                Candidate(
                    node=node,
                    ban=bans[node],
                    rejection=choice.lost.get(node, ""),
                    parts=tuple(choice.parts(node)),
                )
                for node in policy.nodes
            ]
            candidates.sort(key=lambda one: _rank(one, assignment))
            self.decisions[policy.name] = candidates, choice.reason
        terms.decide(policy.name, assignment)

    def _everywhere(self, policy: GroupSpec) -> tuple[NodeName, ...]:
        fitness = {node: fitness_by(self.terms.ban(policy, node)) for node in policy.nodes}
        wanted = YES if YES in fitness.values() else LAST_RESORT
        up = self.terms.state(policy.name).up
        # Until it is up where it had better be, nobody follows it there: a last resort counts, too.
        least = wanted if any(fitness.get(node) == wanted for node in up) else LAST_RESORT
        return tuple(node for node in policy.nodes if fitness[node] >= least)


def _rank(candidate: Candidate, assignment: tuple[NodeName, ...]) -> tuple[bool, int, bool, int]:
    return (
        candidate.node not in assignment,
        -fitness_by(candidate.ban),
        bool(candidate.rejection),
        -candidate.score,
    )


def _waits(terms: Terms, policy: GroupSpec) -> str:
    """Say what a group is not started without, though it has a place, or nothing.

    Groups that run already are not asked: a failover of what they require does not stop them.
    """
    if not policy.start_after and not policy.colocate_with:
        return ""
    up, assignment = terms.state(policy.name).up, terms.assignments[policy.name]
    return (
        terms.waits(policy, assignment) if [node for node in assignment if node not in up] else ""
    )
