"""Properties of placement: constraints are satisfied, and no group moves without a cause."""

import itertools
import time
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from hamgr.model.spec import FORBIDDEN, ConstraintSpec, GroupSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.explain import explain, why_not
from hamgr.placement.model import UNPLACED, GroupState, NodeInputs, PlacementInput, PlacementResult
from hamgr.placement.scheduler import place
from hamgr.placement.validate import CHAIN_MAX, find_errors
from tests.support.limitations import expect, known_limitation
from tests.unit.placement.generator import CONDITION_FAILED, random_input
from tests.unit.placement.interpreter import UNREACHABLE

pytestmark = pytest.mark.quick


INPUTS = st.integers(0, 2**32).map(lambda seed: random_input(Random(seed)))
EXAMPLES = settings(max_examples=300, deadline=None)
STEPS_MAX = 2
"""The number of placements after which nothing moves. About 1 in 20,000 inputs needs the second,
because the priorities of its constrained groups conflict."""


def after_starting(inputs: PlacementInput, placement: PlacementResult) -> PlacementInput:
    """Return the state after every group has started on its assigned nodes."""
    return replace(
        inputs,
        groups={
            spec.name: replace(
                inputs.groups.get(spec.name, UNPLACED),
                up=placement.assignments[spec.name].nodes,
                holder="" if spec.clone else placement.assignments[spec.name].node,
            )
            for spec in inputs.specs
        },
    )


def nodes_of(placement: PlacementResult) -> dict[GroupName, tuple[NodeName, ...]]:
    return {name: assignment.nodes for name, assignment in placement.assignments.items()}


def settled(inputs: PlacementInput) -> PlacementInput:
    for _ in range(STEPS_MAX):
        inputs = after_starting(inputs, place(inputs))
    return inputs


def is_banned(inputs: PlacementInput, spec: GroupSpec, node: NodeName) -> bool:
    """Return whether the node is excluded for the group regardless of other groups."""
    state = inputs.groups.get(spec.name, UNPLACED)
    bans = [inputs.nodes[node].ban, state.bans.get(node)]
    return (
        any(ban is not None and not ban.last_resort for ban in bans)
        or spec.prefer.get(node, 0) <= FORBIDDEN
        or state.scores.get(node, 0) < 0
    )


@EXAMPLES
@given(INPUTS)
def test_bans_and_mandatory_constraints_are_respected(inputs: PlacementInput) -> None:
    assignments = place(inputs).assignments
    for spec in inputs.specs:
        assignment = assignments[spec.name].nodes
        assert len(assignment) <= 1 or spec.clone
        for node in assignment:
            assert node in spec.nodes and not is_banned(inputs, spec, node)
            assert all(
                node in assignments[constraint.group].nodes
                for constraint in spec.colocate_with
                if constraint.mandatory
            )
            assert not any(
                node in assignments[constraint.group].nodes
                for constraint in spec.anti_colocate_with
                if constraint.mandatory
            )


@pytest.mark.ci
@EXAMPLES
@given(INPUTS)
def test_unplaced_group_is_banned_from_every_node(inputs: PlacementInput) -> None:
    names = [spec.name for spec in inputs.specs]
    for name, decision in place(inputs, names).decisions.items():
        assert decision.group == name
        if not decision.assignment.nodes:
            assert all(
                candidate.ban is not None and not candidate.ban.last_resort
                for candidate in decision.candidates
            )


def separated_groups(rng: Random) -> PlacementInput:
    """Return mutually anti-colocated groups with few nodes each, some of which are running."""
    nodes = [f"n{number}" for number in range(rng.randint(3, 6))]
    names = [f"g{number}" for number in range(len(nodes))]
    specs = tuple(
        GroupSpec(
            name=name,
            nodes=tuple(rng.sample(nodes, rng.randint(1, 3))),
            anti_colocate_with=tuple(ConstraintSpec(other) for other in names if other < name),
        )
        for name in names
    )
    running = {
        spec.name: GroupState(holder=node, up=(node,))
        for spec, node in zip(specs, nodes, strict=True)
        if node in spec.nodes
    }
    return PlacementInput(now=0, specs=specs, groups=running)


def test_mutually_anti_colocated_groups_use_every_node_that_they_can() -> None:
    for seed in range(300):
        inputs = separated_groups(Random(seed))
        choices = itertools.product(*(spec.nodes for spec in inputs.specs))
        placement = place(inputs)
        used = [node for nodes in nodes_of(placement).values() for node in nodes]
        assert len(used) == len(set(used)) == max(len(set(each)) for each in choices), seed
        assert nodes_of(place(after_starting(inputs, placement))) == nodes_of(placement), seed


@pytest.mark.ci
@EXAMPLES
@given(INPUTS)
def test_last_resort_is_used_only_if_no_node_is_eligible(inputs: PlacementInput) -> None:
    for spec in inputs.specs:
        decision = place(inputs, (spec.name,)).decisions[spec.name]
        chosen = [
            candidate
            for candidate in decision.candidates
            if candidate.node in decision.assignment.nodes
        ]
        if any(candidate.ban is not None for candidate in chosen):
            assert all(candidate.ban is not None for candidate in decision.candidates)


@pytest.mark.ci
@EXAMPLES
@given(INPUTS)
def test_settled_placement_is_stable(inputs: PlacementInput) -> None:
    stable = settled(inputs)
    assert nodes_of(place(stable)) == nodes_of(place(after_starting(stable, place(stable))))
    for spec in inputs.specs:
        if not spec.clone:
            state = stable.groups[spec.name]
            assert nodes_of(place(stable))[spec.name] == ((state.holder,) if state.holder else ())


@EXAMPLES
@given(INPUTS, st.randoms(use_true_random=False))
def test_input_order_does_not_affect_result(inputs: PlacementInput, rng: Random) -> None:
    specs = list(inputs.specs)
    rng.shuffle(specs)
    shuffled = replace(
        inputs,
        specs=tuple(specs),
        nodes=dict(reversed(inputs.nodes.items())),
        groups=dict(reversed(inputs.groups.items())),
    )
    assert place(shuffled).assignments == place(inputs).assignments


def all_running(inputs: PlacementInput) -> bool:
    return all(assignment.nodes for assignment in place(inputs).assignments.values())


def new_node_moves_a_group(inputs: PlacementInput, number: int) -> bool:
    """Inputs with a stopped group are skipped, because starting it may move other groups."""
    before = settled(
        replace(
            inputs,
            specs=tuple(replace(spec, failback=None) for spec in inputs.specs),
        )
    )
    specs = tuple(
        spec
        if spec.clone
        else replace(
            spec,
            nodes=(*spec.nodes[:number], "new", *spec.nodes[number:]),
            prefer={**spec.prefer, "new": 1000},
        )
        for spec in before.specs
    )
    after = replace(before, specs=specs, nodes={**before.nodes, "new": NodeInputs()})
    uses_last_resort = any(
        decision.candidates and decision.candidates[0].ban is not None
        for decision in place(before, [spec.name for spec in specs]).decisions.values()
    )
    is_judged = all_running(before) and not uses_last_resort
    return is_judged and nodes_of(place(after)) != nodes_of(place(before))


@EXAMPLES
@given(INPUTS, st.integers(0, 5))
def test_new_node_moves_no_group_without_failback(inputs: PlacementInput, number: int) -> None:
    assert not new_node_moves_a_group(inputs, number)


@known_limitation("L153")
def test_new_node_moves_no_group_that_keeps_a_clone_from_its_node() -> None:
    expect(not new_node_moves_a_group(random_input(Random(1345446)), 0), "no group moves")


@pytest.mark.ci
@EXAMPLES
@given(INPUTS, st.integers(0, 4))
def test_node_failure_moves_only_affected_groups(inputs: PlacementInput, number: int) -> None:
    """The affected groups are those on the node and those connected to them by constraints."""
    before = settled(inputs)
    lost = list(before.nodes)[number % len(before.nodes)]
    after = replace(before, nodes={**before.nodes, lost: NodeInputs(ban=UNREACHABLE)})
    affected = {spec.name for spec in before.specs if lost in before.groups[spec.name].up}
    for _ in before.specs:
        for spec in before.specs:
            related = {
                constraint.group for constraint in (*spec.colocate_with, *spec.anti_colocate_with)
            }
            if spec.name in affected or related & affected:
                affected |= {spec.name, *related}
    moved = {
        name
        for name, nodes in nodes_of(place(after)).items()
        if nodes != nodes_of(place(before))[name]
    }
    assert moved <= affected


@pytest.mark.ci
@EXAMPLES
@given(INPUTS)
def test_successors_satisfy_bans_and_constraints(inputs: PlacementInput) -> None:
    assignments = place(inputs).assignments
    for spec in inputs.specs:
        for successor in assignments[spec.name].successors:
            assert successor in spec.nodes and successor not in assignments[spec.name].nodes
            assert not is_banned(inputs, spec, successor)
            assert not any(
                successor in assignments[constraint.group].nodes
                for constraint in spec.anti_colocate_with
                if constraint.mandatory
            )
            for constraint in spec.colocate_with:
                if constraint.mandatory:
                    assert successor in (
                        *assignments[constraint.group].successors,
                        *assignments[constraint.group].nodes,
                    )


@pytest.mark.ci
@EXAMPLES
@given(INPUTS)
def test_groups_in_maintenance_never_move(inputs: PlacementInput) -> None:
    kept = replace(
        inputs,
        groups={name: replace(state, maintenance=True) for name, state in inputs.groups.items()},
    )
    for name, assignment in place(kept).assignments.items():
        state = kept.groups[name]
        assert assignment.nodes == ((state.holder,) if state.holder else state.up)


@pytest.mark.ci
@EXAMPLES
@given(INPUTS)
def test_explanations_render_and_do_not_change_result(inputs: PlacementInput) -> None:
    names = [spec.name for spec in inputs.specs]
    explained = place(inputs, names)
    assert explained.assignments == place(inputs).assignments
    for spec in inputs.specs:
        decision = explained.decisions[spec.name]
        lines = explain(decision)
        assert all("\n" not in line and line for line in lines)
        assert len(lines) >= 1 + len(spec.nodes)
        assert all(why_not(decision, node) for node in (*spec.nodes, "elsewhere"))
        assert {candidate.node for candidate in decision.candidates} == set(spec.nodes)


@pytest.mark.parametrize(
    "specs",
    [
        (GroupSpec(name="a", nodes=("n1",), colocate_with=(ConstraintSpec("a"),)),),
        tuple(
            GroupSpec(
                name=f"g{number}",
                nodes=("n1",),
                colocate_with=(ConstraintSpec(f"g{(number + 1) % 5}"),),
                start_after=(f"g{(number + 1) % 5}",),
            )
            for number in range(5)
        ),
        (
            GroupSpec(
                name="a",
                nodes=(),
                colocate_with=(ConstraintSpec("b"),),
                anti_colocate_with=(ConstraintSpec("b"), ConstraintSpec("a")),
            ),
            GroupSpec(
                name="b",
                nodes=("n1", "n1"),
                anti_colocate_with=(ConstraintSpec("c"),),
                start_after=("c",),
            ),
        ),
    ],
    ids=["self-reference", "cycle", "contradiction"],
)
def test_invalid_constraints_do_not_raise(specs: tuple[GroupSpec, ...]) -> None:
    states = {spec.name: GroupState(holder="n1", up=("n1",)) for spec in specs}
    for groups in (
        {},
        states,
        {name: replace(state, maintenance=True) for name, state in states.items()},
    ):
        placement = place(
            PlacementInput(now=0, specs=specs, groups=groups), [spec.name for spec in specs]
        )
        assert all(explain(decision) for decision in placement.decisions.values())


def test_colocation_chain_of_maximum_length_is_placed() -> None:
    chain = tuple(
        GroupSpec(
            name=f"g{number}",
            nodes=("n1", "n2"),
            colocate_with=(ConstraintSpec(f"g{number - 1}"),) if number else (),
        )
        for number in range(100)
    )
    groups = {"g99": GroupState(bans={"n1": CONDITION_FAILED})}
    assignments = place(PlacementInput(now=0, specs=chain, groups=groups)).assignments
    assert {assignment.node for assignment in assignments.values()} == {"n2"}


@pytest.mark.parametrize("length", [CHAIN_MAX, CHAIN_MAX + 1])
def test_only_colocation_chain_above_limit_is_rejected(length: int) -> None:
    chain = [
        GroupSpec(
            name=f"g{number}",
            nodes=("n1",),
            colocate_with=(ConstraintSpec(f"g{number - 1}"),) if number else (),
        )
        for number in range(length)
    ]
    expected = [(f"g{CHAIN_MAX}", "colocate_with")] if length > CHAIN_MAX else []
    assert [(error.group, error.key) for error in find_errors(chain)] == expected


def test_thousand_groups_are_placed_within_time_limit() -> None:
    """The leader computes a placement after every change, with a budget of 50 ms for planning.

    This input takes about 10 ms. The limit is generous because the machine may be busy.
    """
    nodes = tuple(f"n{number}" for number in range(1, 8))
    specs = tuple(
        GroupSpec(name=f"g{number}", nodes=nodes, prefer={nodes[number % 7]: 100})
        for number in range(1000)
    )
    groups = {
        f"g{number}": GroupState(holder=nodes[number % 7], up=(nodes[number % 7],))
        for number in range(1000)
    }
    inputs = PlacementInput(
        now=0, specs=specs, groups=groups, nodes={"n1": NodeInputs(ban=UNREACHABLE)}
    )
    times = []
    for _ in range(5):
        start = time.process_time()
        place(inputs)
        times.append(time.process_time() - start)
    assert min(times) < 0.2
