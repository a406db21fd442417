"""What holds wherever groups are placed: rules are kept, and nothing moves that need not."""

import time
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from hamgr.model.spec import FORBIDDEN, GroupSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.explain import explain, why_not
from hamgr.placement.model import UNPLACED, GroupState, NodeState, Placement, PlacementInput
from hamgr.placement.scheduler import place
from tests.unit.placement import dice

SITUATIONS = st.integers(0, 2**32).map(lambda seed: dice.situation(Random(seed)))
EXAMPLES = settings(max_examples=300, deadline=None)
STEPS_MAX = 2
"""Placements until nothing moves: where priorities of groups that must be with or apart from each
other cross, a second may be needed (1 in 20,000 situations)."""


def done(situation: PlacementInput, placement: Placement) -> PlacementInput:
    """Return what is so when every group is where it shall be and has started."""
    return replace(
        situation,
        groups={
            policy.name: replace(
                situation.groups.get(policy.name, UNPLACED),
                up=placement.assignments[policy.name].nodes,
                holder="" if policy.clone else placement.assignments[policy.name].node,
            )
            for policy in situation.specs
        },
    )


def nodes_of(placement: Placement) -> dict[GroupName, tuple[NodeName, ...]]:
    return {name: assignment.nodes for name, assignment in placement.assignments.items()}


def at_rest(situation: PlacementInput) -> PlacementInput:
    for _ in range(STEPS_MAX):
        situation = done(situation, place(situation))
    return situation


def barred(situation: PlacementInput, policy: GroupSpec, node: NodeName) -> bool:
    """Tell whether a node may certainly not have a group."""
    state = situation.groups.get(policy.name, UNPLACED)
    bans = [situation.nodes[node].ban, state.bans.get(node)]
    return (
        any(ban is not None and not ban.last_resort for ban in bans)
        or policy.prefer.get(node, 0) <= FORBIDDEN
        or state.scores.get(node, 0) < 0
    )


@EXAMPLES
@given(SITUATIONS)
def test_every_rule_is_kept(situation: PlacementInput) -> None:
    assignments = place(situation).assignments
    for policy in situation.specs:
        assignment = assignments[policy.name].nodes
        assert len(assignment) <= 1 or policy.clone
        for node in assignment:
            assert node in policy.nodes and not barred(situation, policy, node)
            assert all(
                node in assignments[tie.group].nodes
                for tie in policy.colocate_with
                if tie.mandatory
            )
            assert not any(
                node in assignments[tie.group].nodes
                for tie in policy.anti_colocate_with
                if tie.mandatory
            )


@EXAMPLES
@given(SITUATIONS)
def test_who_runs_nowhere_has_a_reason_on_every_node(situation: PlacementInput) -> None:
    names = [policy.name for policy in situation.specs]
    for name, decision in place(situation, names).decisions.items():
        assert decision.group == name
        if not decision.assignment.nodes:
            assert all(
                one.ban is not None and not one.ban.last_resort for one in decision.candidates
            )


@EXAMPLES
@given(SITUATIONS)
def test_a_last_resort_is_used_if_no_other_can(situation: PlacementInput) -> None:
    for policy in situation.specs:
        decision = place(situation, (policy.name,)).decisions[policy.name]
        chosen = [one for one in decision.candidates if one.node in decision.assignment.nodes]
        if any(one.ban is not None for one in chosen):
            assert all(one.ban is not None for one in decision.candidates)


@EXAMPLES
@given(SITUATIONS)
def test_what_is_placed_stays_where_it_is(situation: PlacementInput) -> None:
    rest = at_rest(situation)
    assert nodes_of(place(rest)) == nodes_of(place(done(rest, place(rest))))
    for policy in situation.specs:
        if not policy.clone:
            state = rest.groups[policy.name]
            assert nodes_of(place(rest))[policy.name] == ((state.holder,) if state.holder else ())


@EXAMPLES
@given(SITUATIONS, st.randoms(use_true_random=False))
def test_the_order_of_what_is_given_does_not_matter(
    situation: PlacementInput, dice_: Random
) -> None:
    specs = list(situation.specs)
    dice_.shuffle(specs)
    mixed = replace(
        situation,
        specs=tuple(specs),
        nodes=dict(reversed(situation.nodes.items())),
        groups=dict(reversed(situation.groups.items())),
    )
    assert place(mixed).assignments == place(situation).assignments


def all_running(situation: PlacementInput) -> bool:
    return all(assignment.nodes for assignment in place(situation).assignments.values())


@EXAMPLES
@given(SITUATIONS, st.integers(0, 5))
def test_a_new_node_moves_nothing_unless_failback_lets_it(
    situation: PlacementInput, number: int
) -> None:
    """A group that could run nowhere may make others move: it is not for a wish then."""
    before = at_rest(
        replace(
            situation,
            specs=tuple(replace(policy, failback=None) for policy in situation.specs),
        )
    )
    specs = tuple(
        policy
        if policy.clone
        else replace(
            policy,
            nodes=(*policy.nodes[:number], "new", *policy.nodes[number:]),
            prefer={**policy.prefer, "new": 1000},
        )
        for policy in before.specs
    )
    after = replace(before, specs=specs, nodes={**before.nodes, "new": NodeState()})
    resorts = any(
        decision.candidates and decision.candidates[0].ban is not None
        for decision in place(before, [one.name for one in specs]).decisions.values()
    )
    if all_running(before) and not resorts:
        assert nodes_of(place(after)) == nodes_of(place(before))


@EXAMPLES
@given(SITUATIONS, st.integers(0, 4))
def test_a_lost_node_moves_only_who_is_concerned(situation: PlacementInput, number: int) -> None:
    """Concerned is who was there, and whoever is tied to it, directly or not."""
    before = at_rest(situation)
    lost = list(before.nodes)[number % len(before.nodes)]
    after = replace(before, nodes={**before.nodes, lost: NodeState(ban=dice.DOWN)})
    concerned = {policy.name for policy in before.specs if lost in before.groups[policy.name].up}
    for _ in before.specs:
        for policy in before.specs:
            tied = {tie.group for tie in (*policy.colocate_with, *policy.anti_colocate_with)}
            if policy.name in concerned or tied & concerned:
                concerned |= {policy.name, *tied}
    moved = {
        name
        for name, nodes in nodes_of(place(after)).items()
        if nodes != nodes_of(place(before))[name]
    }
    assert moved <= concerned


@EXAMPLES
@given(SITUATIONS)
def test_heirs_could_have_it_now(situation: PlacementInput) -> None:
    assignments = place(situation).assignments
    for policy in situation.specs:
        for successor in assignments[policy.name].successors:
            assert successor in policy.nodes and successor not in assignments[policy.name].nodes
            assert not barred(situation, policy, successor)
            assert not any(
                successor in assignments[tie.group].nodes
                for tie in policy.anti_colocate_with
                if tie.mandatory
            )
            for tie in policy.colocate_with:
                if tie.mandatory:
                    assert successor in (
                        *assignments[tie.group].successors,
                        *assignments[tie.group].nodes,
                    )


@EXAMPLES
@given(SITUATIONS)
def test_maintained_groups_never_move(situation: PlacementInput) -> None:
    kept = replace(
        situation,
        groups={name: replace(state, maintenance=True) for name, state in situation.groups.items()},
    )
    for name, assignment in place(kept).assignments.items():
        state = kept.groups[name]
        assert assignment.nodes == ((state.holder,) if state.holder else state.up)


@EXAMPLES
@given(SITUATIONS)
def test_accounts_change_no_answer_and_can_be_told(situation: PlacementInput) -> None:
    names = [policy.name for policy in situation.specs]
    told = place(situation, names)
    assert told.assignments == place(situation).assignments
    for policy in situation.specs:
        decision = told.decisions[policy.name]
        lines = explain(decision)
        assert all("\n" not in line and line for line in lines)
        assert len(lines) >= 1 + len(policy.nodes)
        assert all(why_not(decision, node) for node in (*policy.nodes, "elsewhere"))
        assert {one.node for one in decision.candidates} == set(policy.nodes)


@pytest.mark.parametrize(
    "policies",
    [
        (GroupSpec(name="a", nodes=("n1",), colocate_with=(dice.Tie("a"),)),),
        tuple(
            GroupSpec(
                name=f"g{number}",
                nodes=("n1",),
                colocate_with=(dice.Tie(f"g{(number + 1) % 5}"),),
                start_after=(f"g{(number + 1) % 5}",),
            )
            for number in range(5)
        ),
        (
            GroupSpec(
                name="a",
                nodes=(),
                colocate_with=(dice.Tie("b"),),
                anti_colocate_with=(dice.Tie("b"), dice.Tie("a")),
            ),
            GroupSpec(
                name="b",
                nodes=("n1", "n1"),
                anti_colocate_with=(dice.Tie("c"),),
                start_after=("c",),
            ),
        ),
    ],
    ids=["itself", "circle", "contradiction"],
)
def test_faulty_policies_get_an_answer_too(specs: tuple[GroupSpec, ...]) -> None:
    states = {policy.name: GroupState(holder="n1", up=("n1",)) for policy in specs}
    for groups in (
        {},
        states,
        {name: replace(state, maintenance=True) for name, state in states.items()},
    ):
        placement = place(
            PlacementInput(now=0, specs=specs, groups=groups), [policy.name for policy in specs]
        )
        assert all(explain(decision) for decision in placement.decisions.values())


def test_a_long_chain_is_placed() -> None:
    chain = tuple(
        GroupSpec(
            name=f"g{number}",
            nodes=("n1", "n2"),
            colocate_with=(dice.Tie(f"g{number - 1}"),) if number else (),
        )
        for number in range(100)
    )
    groups = {"g99": GroupState(bans={"n1": dice.BARRED})}
    assignments = place(PlacementInput(now=0, specs=chain, groups=groups)).assignments
    assert {assignment.node for assignment in assignments.values()} == {"n2"}


def test_a_thousand_groups_are_placed_in_time() -> None:
    """The leader places whenever something changes: 10 ms, measured, where the limit of all
    planning is 50 ms; here four times as much, since other tests run beside."""
    nodes = tuple(f"n{number}" for number in range(1, 8))
    specs = tuple(
        GroupSpec(name=f"g{number}", nodes=nodes, prefer={nodes[number % 7]: 100})
        for number in range(1000)
    )
    groups = {
        f"g{number}": GroupState(holder=nodes[number % 7], up=(nodes[number % 7],))
        for number in range(1000)
    }
    situation = PlacementInput(
        now=0, specs=specs, groups=groups, nodes={"n1": NodeState(ban=dice.DOWN)}
    )
    times = []
    for _ in range(5):
        start = time.process_time()
        place(situation)
        times.append(time.process_time() - start)
    assert min(times) < 0.2
