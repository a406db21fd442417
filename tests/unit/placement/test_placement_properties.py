"""What holds wherever groups are placed: rules are kept, and nothing moves that need not."""

import time
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from hamgr.model.spec import FORBIDDEN
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.explain import explain, why_not
from hamgr.placement.model import NOWHERE, GroupState, NodeState, Placement, Policy, Situation
from hamgr.placement.scheduler import place
from tests.unit.placement import dice

SITUATIONS = st.integers(0, 2**32).map(lambda seed: dice.situation(Random(seed)))
EXAMPLES = settings(max_examples=300, deadline=None)
STEPS_MAX = 2
"""Placements until nothing moves: where priorities of groups that must be with or apart from each
other cross, a second may be needed (1 in 20,000 situations)."""


def done(situation: Situation, placement: Placement) -> Situation:
    """Return what is so when every group is where it shall be and has started."""
    return replace(
        situation,
        groups={
            policy.name: replace(
                situation.groups.get(policy.name, NOWHERE),
                up=placement.spots[policy.name].nodes,
                holder="" if policy.everywhere else placement.spots[policy.name].node,
            )
            for policy in situation.policies
        },
    )


def nodes_of(placement: Placement) -> dict[GroupName, tuple[NodeName, ...]]:
    return {name: spot.nodes for name, spot in placement.spots.items()}


def at_rest(situation: Situation) -> Situation:
    for _ in range(STEPS_MAX):
        situation = done(situation, place(situation))
    return situation


def barred(situation: Situation, policy: Policy, node: NodeName) -> bool:
    """Tell whether a node may certainly not have a group."""
    state = situation.groups.get(policy.name, NOWHERE)
    bars = [situation.nodes[node].bar, state.bars.get(node)]
    return (
        any(bar is not None and not bar.last_resort for bar in bars)
        or policy.prefer.get(node, 0) <= FORBIDDEN
        or state.scores.get(node, 0) < 0
    )


@EXAMPLES
@given(SITUATIONS)
def test_every_rule_is_kept(situation: Situation) -> None:
    spots = place(situation).spots
    for policy in situation.policies:
        spot = spots[policy.name].nodes
        assert len(spot) <= 1 or policy.everywhere
        for node in spot:
            assert node in policy.nodes and not barred(situation, policy, node)
            assert all(node in spots[tie.group].nodes for tie in policy.beside if tie.mandatory)
            assert not any(node in spots[tie.group].nodes for tie in policy.apart if tie.mandatory)


@EXAMPLES
@given(SITUATIONS)
def test_who_runs_nowhere_has_a_reason_on_every_node(situation: Situation) -> None:
    names = [policy.name for policy in situation.policies]
    for name, account in place(situation, names).accounts.items():
        assert account.group == name
        if not account.spot.nodes:
            assert all(
                one.bar is not None and not one.bar.last_resort for one in account.candidates
            )


@EXAMPLES
@given(SITUATIONS)
def test_a_last_resort_is_used_if_no_other_can(situation: Situation) -> None:
    for policy in situation.policies:
        account = place(situation, (policy.name,)).accounts[policy.name]
        chosen = [one for one in account.candidates if one.node in account.spot.nodes]
        if any(one.bar is not None for one in chosen):
            assert all(one.bar is not None for one in account.candidates)


@EXAMPLES
@given(SITUATIONS)
def test_what_is_placed_stays_where_it_is(situation: Situation) -> None:
    rest = at_rest(situation)
    assert nodes_of(place(rest)) == nodes_of(place(done(rest, place(rest))))
    for policy in situation.policies:
        if not policy.everywhere:
            state = rest.groups[policy.name]
            assert nodes_of(place(rest))[policy.name] == ((state.holder,) if state.holder else ())


@EXAMPLES
@given(SITUATIONS, st.randoms(use_true_random=False))
def test_the_order_of_what_is_given_does_not_matter(situation: Situation, dice_: Random) -> None:
    policies = list(situation.policies)
    dice_.shuffle(policies)
    mixed = replace(
        situation,
        policies=tuple(policies),
        nodes=dict(reversed(situation.nodes.items())),
        groups=dict(reversed(situation.groups.items())),
    )
    assert place(mixed).spots == place(situation).spots


def all_running(situation: Situation) -> bool:
    return all(spot.nodes for spot in place(situation).spots.values())


@EXAMPLES
@given(SITUATIONS, st.integers(0, 5))
def test_a_new_node_moves_nothing_unless_failback_lets_it(
    situation: Situation, number: int
) -> None:
    """A group that could run nowhere may make others move: it is not for a wish then."""
    before = at_rest(
        replace(
            situation,
            policies=tuple(replace(policy, failback=None) for policy in situation.policies),
        )
    )
    policies = tuple(
        policy
        if policy.everywhere
        else replace(
            policy,
            nodes=(*policy.nodes[:number], "new", *policy.nodes[number:]),
            prefer={**policy.prefer, "new": 1000},
        )
        for policy in before.policies
    )
    after = replace(before, policies=policies, nodes={**before.nodes, "new": NodeState()})
    resorts = any(
        account.candidates and account.candidates[0].bar is not None
        for account in place(before, [one.name for one in policies]).accounts.values()
    )
    if all_running(before) and not resorts:
        assert nodes_of(place(after)) == nodes_of(place(before))


@EXAMPLES
@given(SITUATIONS, st.integers(0, 4))
def test_a_lost_node_moves_only_who_is_concerned(situation: Situation, number: int) -> None:
    """Concerned is who was there, and whoever is tied to it, directly or not."""
    before = at_rest(situation)
    lost = list(before.nodes)[number % len(before.nodes)]
    after = replace(before, nodes={**before.nodes, lost: NodeState(bar=dice.DOWN)})
    concerned = {policy.name for policy in before.policies if lost in before.groups[policy.name].up}
    for _ in before.policies:
        for policy in before.policies:
            tied = {tie.group for tie in (*policy.beside, *policy.apart)}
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
def test_heirs_could_have_it_now(situation: Situation) -> None:
    spots = place(situation).spots
    for policy in situation.policies:
        for heir in spots[policy.name].heirs:
            assert heir in policy.nodes and heir not in spots[policy.name].nodes
            assert not barred(situation, policy, heir)
            assert not any(heir in spots[tie.group].nodes for tie in policy.apart if tie.mandatory)
            for tie in policy.beside:
                if tie.mandatory:
                    assert heir in (*spots[tie.group].heirs, *spots[tie.group].nodes)


@EXAMPLES
@given(SITUATIONS)
def test_maintained_groups_never_move(situation: Situation) -> None:
    kept = replace(
        situation,
        groups={name: replace(state, maintenance=True) for name, state in situation.groups.items()},
    )
    for name, spot in place(kept).spots.items():
        state = kept.groups[name]
        assert spot.nodes == ((state.holder,) if state.holder else state.up)


@EXAMPLES
@given(SITUATIONS)
def test_accounts_change_no_answer_and_can_be_told(situation: Situation) -> None:
    names = [policy.name for policy in situation.policies]
    told = place(situation, names)
    assert told.spots == place(situation).spots
    for policy in situation.policies:
        account = told.accounts[policy.name]
        lines = explain(account)
        assert all("\n" not in line and line for line in lines)
        assert len(lines) >= 1 + len(policy.nodes)
        assert all(why_not(account, node) for node in (*policy.nodes, "elsewhere"))
        assert {one.node for one in account.candidates} == set(policy.nodes)


@pytest.mark.parametrize(
    "policies",
    [
        (Policy(name="a", nodes=("n1",), beside=(dice.Tie("a"),)),),
        tuple(
            Policy(
                name=f"g{number}",
                nodes=("n1",),
                beside=(dice.Tie(f"g{(number + 1) % 5}"),),
                requires=(f"g{(number + 1) % 5}",),
            )
            for number in range(5)
        ),
        (
            Policy(
                name="a", nodes=(), beside=(dice.Tie("b"),), apart=(dice.Tie("b"), dice.Tie("a"))
            ),
            Policy(name="b", nodes=("n1", "n1"), apart=(dice.Tie("c"),), requires=("c",)),
        ),
    ],
    ids=["itself", "circle", "contradiction"],
)
def test_faulty_policies_get_an_answer_too(policies: tuple[Policy, ...]) -> None:
    states = {policy.name: GroupState(holder="n1", up=("n1",)) for policy in policies}
    for groups in (
        {},
        states,
        {name: replace(state, maintenance=True) for name, state in states.items()},
    ):
        placement = place(
            Situation(now=0, policies=policies, groups=groups), [policy.name for policy in policies]
        )
        assert all(explain(account) for account in placement.accounts.values())


def test_a_long_chain_is_placed() -> None:
    chain = tuple(
        Policy(
            name=f"g{number}",
            nodes=("n1", "n2"),
            beside=(dice.Tie(f"g{number - 1}"),) if number else (),
        )
        for number in range(100)
    )
    groups = {"g99": GroupState(bars={"n1": dice.BARRED})}
    spots = place(Situation(now=0, policies=chain, groups=groups)).spots
    assert {spot.node for spot in spots.values()} == {"n2"}


def test_a_thousand_groups_are_placed_in_time() -> None:
    """The leader places whenever something changes: 10 ms, measured, where the limit of all
    planning is 50 ms; here four times as much, since other tests run beside."""
    nodes = tuple(f"n{number}" for number in range(1, 8))
    policies = tuple(
        Policy(name=f"g{number}", nodes=nodes, prefer={nodes[number % 7]: 100})
        for number in range(1000)
    )
    groups = {
        f"g{number}": GroupState(holder=nodes[number % 7], up=(nodes[number % 7],))
        for number in range(1000)
    }
    situation = Situation(
        now=0, policies=policies, groups=groups, nodes={"n1": NodeState(bar=dice.DOWN)}
    )
    times = []
    for _ in range(5):
        start = time.process_time()
        place(situation)
        times.append(time.process_time() - start)
    assert min(times) < 0.2
