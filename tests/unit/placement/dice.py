"""Random situations, their commands (tests/unit/placement/placing.py), and what is left of them when parts
go that do not matter."""

from collections.abc import Callable, Iterator
from random import Random
from typing import TypeVar

from msgspec.structs import replace

from hamgr.model.spec import FORBIDDEN, MANDATORY, Constraint, GroupSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.model import UNPLACED, Ban, GroupState, NodeState, PlacementInput
from hamgr.placement.scheduler import place
from hamgr.placement.validate import find_errors
from tests.unit.placement.placing import FAILED, NOW, applied

NAMES = ("app", "batch", "cache", "db", "edge", "front")
BARRED = Ban("a condition is not met")
DOWN, STANDBY = Ban("not heard"), Ban("in standby")
ROUNDS_MAX = 40
Value = TypeVar("Value")


def situation(dice: Random, *, last_resorts: bool = True) -> PlacementInput:
    """Return a situation without faults, of two to five nodes and one to six groups."""
    nodes = tuple(f"n{number}" for number in range(1, dice.randint(2, 5) + 1))
    names = NAMES[: dice.randint(1, len(NAMES))]
    specs: tuple[GroupSpec, ...] = ()
    for name in names:
        found = _policy(dice, name, nodes, specs)
        specs += (
            found
            if not find_errors((*specs, found))
            else replace(found, colocate_with=(), anti_colocate_with=(), start_after=()),
        )
    made = PlacementInput(now=NOW, specs=specs, nodes={node: _node(dice) for node in nodes})
    groups = {policy.name: _group(dice, policy, made, last_resorts) for policy in specs}
    return _with_everywhere_up(replace(made, groups=groups))


def settled(now: PlacementInput) -> PlacementInput:
    """Return what is so when everything that `place` says is done, however long it takes."""
    for _ in range(ROUNDS_MAX):
        after = applied(now, place(now))
        if after == now:
            return now
        now = after
    raise AssertionError(f"no end of moves: {script(now)}")


def _policy(
    dice: Random, name: GroupName, nodes: tuple[NodeName, ...], others: tuple[GroupSpec, ...]
) -> GroupSpec:
    some = dice.sample(nodes, dice.randint(1, len(nodes)) if dice.random() < 0.3 else len(nodes))
    everywhere = dice.random() < 0.12
    prefer = {
        node: FORBIDDEN if dice.random() < 0.1 else dice.choice((-50, -10, 10, 50, 100))
        for node in some
        if dice.random() < 0.35
    }
    ties: dict[str, tuple[Constraint, ...]] = {"beside": (), "apart": ()}
    for other in others:
        kind, score = dice.random(), MANDATORY if dice.random() < 0.7 else dice.choice((20, 60))
        if kind < 0.4:
            key = "beside" if kind < 0.25 else "apart"
            ties[key] = (*ties[key], Constraint(other.name, score))
    return GroupSpec(
        name=name,
        nodes=tuple(some),
        prefer=prefer,
        clone=everywhere,
        has_addresses=False,
        stickiness=0 if everywhere else dice.choice((0, 0, 15, 70)),
        failback=0 if not everywhere and dice.random() < 0.4 else None,
        priority=dice.choice((0, 0, 0, 5, 10)),
        colocate_with=ties["beside"],
        anti_colocate_with=ties["apart"],
        start_after=tuple(other.name for other in others if dice.random() < 0.12),
    )


def _node(dice: Random) -> NodeState:
    return NodeState(ban=dice.choice((None, None, None, None, None, DOWN, STANDBY)))


def _group(dice: Random, policy: GroupSpec, made: PlacementInput, last_resorts: bool) -> GroupState:
    bans = {
        node: FAILED if last_resorts and dice.random() < 0.5 else BARRED
        for node in policy.nodes
        if dice.random() < 0.1
    }
    alive = [
        node
        for node in policy.nodes
        if made.nodes[node].ban is not DOWN and policy.prefer.get(node, 0) > FORBIDDEN
    ]
    if policy.clone or not alive or dice.random() < 0.35:
        return GroupState(bans=bans)
    holder = dice.choice(alive)
    promotable = dice.random() < 0.15
    scores = {node: dice.choice((-1, 5, 10, 100)) for node in policy.nodes if promotable}
    return GroupState(holder=holder, up=(holder,), bans=bans, scores=scores)


def _with_everywhere_up(made: PlacementInput) -> PlacementInput:
    assignments = place(made).assignments
    return replace(
        made,
        groups={
            policy.name: replace(made.groups[policy.name], up=assignments[policy.name].nodes)
            if policy.clone
            else made.groups[policy.name]
            for policy in made.specs
        },
    )


def script(made: PlacementInput) -> str:
    """Return the commands that make a situation."""
    lines = [f"nodes {' '.join(made.nodes)}"]
    lines += [f"group {policy.name} {' '.join(_words(policy))}" for policy in made.specs]
    for node, there in made.nodes.items():
        if there.ban is not None:
            lines.append(f"{'down' if there.ban == DOWN else 'standby'} {node}")
    for name, state in made.groups.items():
        lines += [f"at {name} {' '.join(state.up)}"] if state.up else []
        lines += [
            f"failed {name} {node}" if ban.last_resort else f"bar {name} {node} {ban.reason}"
            for node, ban in state.bans.items()
        ]
        lines += [f"score {name} {node} {score}" for node, score in state.scores.items()]
    return "\n".join(lines)


def _words(policy: GroupSpec) -> Iterator[str]:
    yield f"nodes={','.join(policy.nodes)}"
    if policy.prefer:
        yield "prefer=" + ",".join(
            f"{node}:{_number(score)}" for node, score in policy.prefer.items()
        )
    for key, ties in (("with", policy.colocate_with), ("apart", policy.anti_colocate_with)):
        if ties:
            yield f"{key}=" + ",".join(
                tie.group if tie.mandatory else f"{tie.group}:{tie.score}" for tie in ties
            )
    if policy.start_after:
        yield f"requires={','.join(policy.start_after)}"
    for key in ("stickiness", "priority"):
        if getattr(policy, key):
            yield f"{key}={getattr(policy, key)}"
    if policy.failback is not None:
        yield "failback=0s"
    if policy.clone:
        yield "everywhere"


def _number(score: int) -> str:
    return "never" if score <= FORBIDDEN else str(score)


def shrunk(made: PlacementInput, fails: Callable[[PlacementInput], bool]) -> PlacementInput:
    """Return the smallest situation found, part after part, that still fails."""
    again = True
    while again:
        again = False
        for smaller in _smaller(made):
            if not find_errors(smaller.specs) and fails(smaller):
                made, again = smaller, True
                break
    return made


def _smaller(made: PlacementInput) -> Iterator[PlacementInput]:
    for policy in made.specs:
        yield without(made, policy.name)
    for node in made.nodes:
        yield _without_node(made, node)
    for number, policy in enumerate(made.specs):
        for simpler in _simpler(policy):
            yield replace(made, specs=(*made.specs[:number], simpler, *made.specs[number + 1 :]))
    for name, state in made.groups.items():
        for easier in (UNPLACED, replace(state, bans={}), replace(state, scores={})):
            if easier != state:
                yield replace(made, groups={**made.groups, name: easier})
    for node, there in made.nodes.items():
        if there.ban is not None:
            yield replace(made, nodes={**made.nodes, node: NodeState()})


def without(made: PlacementInput, name: GroupName) -> PlacementInput:
    """Return a situation without one group."""
    kept = [
        replace(
            policy,
            colocate_with=tuple(tie for tie in policy.colocate_with if tie.group != name),
            anti_colocate_with=tuple(tie for tie in policy.anti_colocate_with if tie.group != name),
            start_after=tuple(one for one in policy.start_after if one != name),
        )
        for policy in made.specs
        if policy.name != name
    ]
    groups = {one: state for one, state in made.groups.items() if one != name}
    return replace(made, specs=tuple(kept), groups=groups)


def _without_node(made: PlacementInput, node: NodeName) -> PlacementInput:
    def rest(of: dict[NodeName, Value]) -> dict[NodeName, Value]:
        return {one: value for one, value in of.items() if one != node}

    specs = tuple(
        replace(
            policy,
            nodes=tuple(one for one in policy.nodes if one != node),
            prefer=rest(policy.prefer),
        )
        for policy in made.specs
    )
    groups = {
        name: replace(
            state,
            holder="" if state.holder == node else state.holder,
            bans=rest(state.bans),
            up=tuple(one for one in state.up if one != node),
            scores=rest(state.scores),
        )
        for name, state in made.groups.items()
    }
    return replace(made, specs=specs, nodes=rest(made.nodes), groups=groups)


def _simpler(policy: GroupSpec) -> Iterator[GroupSpec]:
    fewer: tuple[dict[str, object], ...] = (
        {"colocate_with": policy.colocate_with[1:]},
        {"colocate_with": policy.colocate_with[:1]},
        {"anti_colocate_with": policy.anti_colocate_with[1:]},
        {"anti_colocate_with": policy.anti_colocate_with[:1]},
        {"start_after": policy.start_after[1:]},
        {"start_after": ()},
        {"stickiness": 0},
        {"priority": 0},
        {"failback": None},
        {"prefer": {}},
    )
    for changed in fewer:
        simpler = replace(policy, **changed)
        if simpler != policy:
            yield simpler
    for node in policy.prefer:
        yield replace(
            policy, prefer={one: score for one, score in policy.prefer.items() if one != node}
        )
