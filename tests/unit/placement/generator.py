"""Generate random placement inputs, shrink failing inputs, and print them as case commands."""

from collections.abc import Callable, Iterator
from random import Random
from typing import TypeVar

from msgspec.structs import replace

from hamgr.model.spec import FORBIDDEN, MANDATORY, ConstraintSpec, GroupSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.model import UNPLACED, Ban, GroupState, NodeInputs, PlacementInput
from hamgr.placement.scheduler import place
from hamgr.placement.validate import find_errors
from tests.unit.placement.interpreter import FAILED, NOW, UNREACHABLE, apply_placement

NAMES = ("app", "batch", "cache", "db", "edge", "front")
CONDITION_FAILED = Ban("a condition is not met")
STRICT_STANDBY = Ban("in standby")
"""Standby as in Pacemaker: the node is not a last resort for the groups that run on it."""
STEPS_MAX = 40
Value = TypeVar("Value")


def random_input(rng: Random, *, last_resorts: bool = True) -> PlacementInput:
    """Return a valid input with two to five nodes and one to six groups."""
    nodes = tuple(f"n{number}" for number in range(1, rng.randint(2, 5) + 1))
    names = NAMES[: rng.randint(1, len(NAMES))]
    specs: tuple[GroupSpec, ...] = ()
    for name in names:
        spec = _random_spec(rng, name, nodes, specs)
        if find_errors((*specs, spec)):
            spec = replace(spec, colocate_with=(), anti_colocate_with=(), start_after=())
        specs += (spec,)
    inputs = PlacementInput(now=NOW, specs=specs, nodes={node: _random_node(rng) for node in nodes})
    groups = {spec.name: _random_state(rng, spec, inputs, last_resorts) for spec in specs}
    return _start_clones(replace(inputs, groups=groups))


def settle(inputs: PlacementInput) -> PlacementInput:
    """Apply placements until nothing changes, and return the final state."""
    for _ in range(STEPS_MAX):
        after = apply_placement(inputs, place(inputs))
        if after == inputs:
            return inputs
        inputs = after
    raise AssertionError(f"placement does not converge: {as_commands(inputs)}")


def _random_spec(
    rng: Random, name: GroupName, nodes: tuple[NodeName, ...], others: tuple[GroupSpec, ...]
) -> GroupSpec:
    listed = rng.sample(nodes, rng.randint(1, len(nodes)) if rng.random() < 0.3 else len(nodes))
    clone = rng.random() < 0.12
    prefer = {
        node: FORBIDDEN if rng.random() < 0.1 else rng.choice((-50, -10, 10, 50, 100))
        for node in listed
        if rng.random() < 0.35
    }
    colocations, anti_colocations = [], []
    for other in others:
        kind, score = rng.random(), MANDATORY if rng.random() < 0.7 else rng.choice((20, 60))
        if kind < 0.25:
            colocations.append(ConstraintSpec(other.name, score))
        elif kind < 0.4:
            anti_colocations.append(ConstraintSpec(other.name, score))
    return GroupSpec(
        name=name,
        nodes=tuple(listed),
        prefer=prefer,
        clone=clone,
        has_addresses=False,
        stickiness=0 if clone else rng.choice((0, 0, 15, 70)),
        failback=0 if not clone and rng.random() < 0.4 else None,
        priority=rng.choice((0, 0, 0, 5, 10)),
        colocate_with=tuple(colocations),
        anti_colocate_with=tuple(anti_colocations),
        start_after=tuple(other.name for other in others if rng.random() < 0.12),
    )


def _random_node(rng: Random) -> NodeInputs:
    return NodeInputs(ban=rng.choice((None, None, None, None, None, UNREACHABLE, STRICT_STANDBY)))


def _random_state(
    rng: Random, spec: GroupSpec, inputs: PlacementInput, last_resorts: bool
) -> GroupState:
    bans = {
        node: FAILED if last_resorts and rng.random() < 0.5 else CONDITION_FAILED
        for node in spec.nodes
        if rng.random() < 0.1
    }
    possible = [
        node
        for node in spec.nodes
        if inputs.nodes[node].ban is not UNREACHABLE and spec.prefer.get(node, 0) > FORBIDDEN
    ]
    if spec.clone or not possible or rng.random() < 0.35:
        return GroupState(bans=bans)
    holder = rng.choice(possible)
    promotable = rng.random() < 0.15
    scores = {node: rng.choice((-1, 5, 10, 100)) for node in spec.nodes if promotable}
    return GroupState(holder=holder, up=(holder,), bans=bans, scores=scores)


def _start_clones(inputs: PlacementInput) -> PlacementInput:
    assignments = place(inputs).assignments
    clones = {
        spec.name: replace(inputs.groups[spec.name], up=assignments[spec.name].nodes)
        for spec in inputs.specs
        if spec.clone
    }
    return replace(inputs, groups={**inputs.groups, **clones})


def as_commands(inputs: PlacementInput) -> str:
    """Return the commands that describe the input, in the syntax of cases/*.txt."""
    lines = [f"nodes {' '.join(inputs.nodes)}"]
    lines += [f"group {spec.name} {' '.join(_settings(spec))}" for spec in inputs.specs]
    for node, node_state in inputs.nodes.items():
        if node_state.ban is not None:
            lines.append(f"{'down' if node_state.ban == UNREACHABLE else 'standby'} {node}")
    for name, state in inputs.groups.items():
        if state.up:
            lines.append(f"at {name} {' '.join(state.up)}")
        lines += [
            f"failed {name} {node}" if ban.last_resort else f"ban {name} {node} {ban.reason}"
            for node, ban in state.bans.items()
        ]
        lines += [f"score {name} {node} {score}" for node, score in state.scores.items()]
    return "\n".join(lines)


def _settings(spec: GroupSpec) -> Iterator[str]:
    yield f"nodes={','.join(spec.nodes)}"
    if spec.prefer:
        yield "prefer=" + ",".join(
            f"{node}:{'never' if score <= FORBIDDEN else score}"
            for node, score in spec.prefer.items()
        )
    for key in ("colocate_with", "anti_colocate_with"):
        if constraints := getattr(spec, key):
            yield f"{key}=" + ",".join(
                constraint.group + ("" if constraint.mandatory else f":{constraint.score}")
                for constraint in constraints
            )
    if spec.start_after:
        yield f"start_after={','.join(spec.start_after)}"
    for key in ("stickiness", "priority"):
        if getattr(spec, key):
            yield f"{key}={getattr(spec, key)}"
    if spec.failback is not None:
        yield "failback=0s"
    if spec.clone:
        yield "mode=clone"


def shrink(inputs: PlacementInput, fails: Callable[[PlacementInput], bool]) -> PlacementInput:
    """Remove parts of the input for as long as it stays valid and `fails` returns True."""
    while True:
        for smaller in _smaller_inputs(inputs):
            if not find_errors(smaller.specs) and fails(smaller):
                inputs = smaller
                break
        else:
            return inputs


def _smaller_inputs(inputs: PlacementInput) -> Iterator[PlacementInput]:
    for spec in inputs.specs:
        yield without_group(inputs, spec.name)
    for node in inputs.nodes:
        yield _without_node(inputs, node)
    for index, spec in enumerate(inputs.specs):
        for simpler in _simpler_specs(spec):
            specs = (*inputs.specs[:index], simpler, *inputs.specs[index + 1 :])
            yield replace(inputs, specs=specs)
    for name, state in inputs.groups.items():
        for simpler_state in (UNPLACED, replace(state, bans={}), replace(state, scores={})):
            if simpler_state != state:
                yield replace(inputs, groups={**inputs.groups, name: simpler_state})
    for node, node_state in inputs.nodes.items():
        if node_state.ban is not None:
            yield replace(inputs, nodes={**inputs.nodes, node: NodeInputs()})


def without_group(inputs: PlacementInput, name: GroupName) -> PlacementInput:
    """Return the input without the group and the constraints that refer to it."""

    def remaining(constraints: tuple[ConstraintSpec, ...]) -> tuple[ConstraintSpec, ...]:
        return tuple(constraint for constraint in constraints if constraint.group != name)

    specs = tuple(
        replace(
            spec,
            colocate_with=remaining(spec.colocate_with),
            anti_colocate_with=remaining(spec.anti_colocate_with),
            start_after=tuple(other for other in spec.start_after if other != name),
        )
        for spec in inputs.specs
        if spec.name != name
    )
    groups = {other: state for other, state in inputs.groups.items() if other != name}
    return replace(inputs, specs=specs, groups=groups)


def _without_node(inputs: PlacementInput, node: NodeName) -> PlacementInput:
    def remaining(by_node: dict[NodeName, Value]) -> dict[NodeName, Value]:
        return {other: value for other, value in by_node.items() if other != node}

    specs = tuple(
        replace(
            spec,
            nodes=tuple(other for other in spec.nodes if other != node),
            prefer=remaining(spec.prefer),
        )
        for spec in inputs.specs
    )
    groups = {
        name: replace(
            state,
            holder="" if state.holder == node else state.holder,
            bans=remaining(state.bans),
            up=tuple(other for other in state.up if other != node),
            scores=remaining(state.scores),
        )
        for name, state in inputs.groups.items()
    }
    return replace(inputs, specs=specs, nodes=remaining(inputs.nodes), groups=groups)


def _simpler_specs(spec: GroupSpec) -> Iterator[GroupSpec]:
    simplifications: tuple[dict[str, object], ...] = (
        {"colocate_with": spec.colocate_with[1:]},
        {"colocate_with": spec.colocate_with[:1]},
        {"anti_colocate_with": spec.anti_colocate_with[1:]},
        {"anti_colocate_with": spec.anti_colocate_with[:1]},
        {"start_after": spec.start_after[1:]},
        {"start_after": ()},
        {"stickiness": 0},
        {"priority": 0},
        {"failback": None},
        {"prefer": {}},
    )
    for fields in simplifications:
        simpler = replace(spec, **fields)
        if simpler != spec:
            yield simpler
    for node in spec.prefer:
        prefer = {other: score for other, score in spec.prefer.items() if other != node}
        yield replace(spec, prefer=prefer)
