"""Where hamgr's answer is meant to differ from Pacemaker's (docs/explanation/placement.md has the table).

Each class says by which part of a situation it can be known, and how to take that part out. A
difference belongs to a class if both agree once the part is gone.
"""

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.model.spec import Constraint, GroupSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.constraints import decision_order
from hamgr.placement.model import UNPLACED, PlacementInput
from hamgr.placement.scheduler import place
from tests.integration.pacemaker.pacemaker import InvalidTransition, Places, is_promotable, simulate
from tests.unit.placement.dice import BARRED, settled, without

RUNS_MORE = "hamgr runs groups that Pacemaker leaves down"
REQUIRES = "requires: who runs is not stopped"
MOVES_FEWER = "hamgr moves fewer running groups"
KEEPS = "who runs does not stop for one that is as important"
FREE_CHOICE = "who is decided first chooses freely"
INVALID = "Pacemaker finds no valid transition"
UNEXPLAINED = "unexplained"


class Class(NamedTuple):
    """A kind of difference: its name, and a situation without what makes it."""

    name: str
    without: Callable[[PlacementInput], PlacementInput]


def ours(situation: PlacementInput) -> Places:
    """Return where hamgr has every group in the end."""
    groups = settled(situation).groups
    return {
        policy.name: tuple(sorted(groups.get(policy.name, UNPLACED).up))
        for policy in situation.specs
    }


def class_of(situation: PlacementInput) -> str:
    """Return the class of a difference: what hamgr does better, or the last part that has to go
    until nothing but that is left; nothing if both agree, `unexplained` if there is no class."""
    try:
        return _class_of(situation)
    except InvalidTransition:
        return INVALID


def _class_of(situation: PlacementInput) -> str:
    verdict = _verdict(situation)
    if verdict == RUNS_MORE and not _verdict(_running_requires_nothing(situation)):
        return REQUIRES
    if verdict is not None:
        return verdict
    for kind in CLASSES:
        smaller = kind.without(situation)
        if smaller != situation:
            if _verdict(smaller) is not None:
                return kind.name
            situation = smaller
    return UNEXPLAINED


def _verdict(situation: PlacementInput) -> str | None:
    """Return nothing if both agree, what hamgr does better, or None if it is another answer."""
    here, there = ours(situation), simulate(situation)
    if here == there:
        return ""
    more = {name for name in here if here[name]}
    fewer = {name for name in there if there[name]}
    if more > fewer:
        return RUNS_MORE
    if len(more) >= len(fewer) and _moved(situation, here) < _moved(situation, there):
        return MOVES_FEWER
    if _moved(situation, here) < _moved(situation, there) and any(
        here[name] and not there[name] for name in _moved(situation, there)
    ):
        return KEEPS
    return _chooses_freely(situation, here, there)


def _moved(situation: PlacementInput, places: Places) -> set[GroupName]:
    """Return the groups that run and shall be elsewhere, or run on fewer nodes."""
    return {name for name, state in situation.groups.items() if not {*state.up} <= {*places[name]}}


def _chooses_freely(situation: PlacementInput, here: Places, there: Places) -> str | None:
    """Tell whether Pacemaker would agree on the first group it has elsewhere if nobody were decided
    later and those before were bound to their places, and on all others if it were bound too."""
    specs = {policy.name: policy for policy in situation.specs}
    order = decision_order(specs)
    first = next(name for name in order if here[name] != there[name])
    kept = order[: order.index(first) + 1]
    kept += [name for name in order if name not in kept and _follows(specs[name], kept)]
    alone = situation
    for name in order:
        alone = alone if name in kept else without(alone, name)
    alone = _barred(alone, first, _left_for_others(situation, first))
    for name in order[: order.index(first)]:
        if not specs[name].clone:
            alone = _barred(
                alone, name, [node for node in specs[name].nodes if node not in here[name]]
            )
    if simulate(alone)[first] != here[first] or specs[first].clone:
        return None
    bound = _barred(
        situation, first, [node for node in specs[first].nodes if node not in here[first]]
    )
    return FREE_CHOICE if bound != situation and _verdict(bound) is not None else None


def _barred(situation: PlacementInput, name: GroupName, nodes: list[NodeName]) -> PlacementInput:
    state = situation.groups.get(name, UNPLACED)
    bans = {**state.bans, **dict.fromkeys(nodes, BARRED)}
    return replace(situation, groups={**situation.groups, name: replace(state, bans=bans)})


def _left_for_others(situation: PlacementInput, name: GroupName) -> list[NodeName]:
    """Return the nodes that a group leaves to those that are decided later and must be apart."""
    decision = place(situation, (name,)).decisions[name]
    return [one.node for one in decision.candidates if "which must be apart" in one.rejection]


def _follows(policy: GroupSpec, kept: list[GroupName]) -> bool:
    return any(tie.mandatory and tie.group in kept for tie in policy.colocate_with)


def _policies(
    situation: PlacementInput, change: Callable[[GroupSpec], GroupSpec]
) -> PlacementInput:
    return replace(situation, specs=tuple(change(one) for one in situation.specs))


def _running_requires_nothing(situation: PlacementInput) -> PlacementInput:
    return _policies(
        situation,
        lambda policy: (
            replace(policy, start_after=())
            if situation.groups.get(policy.name, UNPLACED).up
            else policy
        ),
    )


def _nothing_broken(situation: PlacementInput) -> PlacementInput:
    """Stop the one that is decided later of each two that break a rule where they are."""
    specs = {policy.name: policy for policy in situation.specs}
    groups = dict(situation.groups)
    for name in decision_order(specs):
        state = groups.get(name, UNPLACED)
        if state.holder and _breaks(name, specs, replace(situation, groups=groups)):
            groups[name] = replace(state, holder="", up=())
    return replace(situation, groups=groups)


def _breaks(name: GroupName, specs: dict[GroupName, GroupSpec], now: PlacementInput) -> bool:
    def up(group: GroupName) -> tuple[str, ...]:
        return now.groups.get(group, UNPLACED).up

    node = now.groups[name].holder
    rivals = [tie.group for tie in specs[name].anti_colocate_with if tie.mandatory]
    rivals += [one.name for one in specs.values() if Constraint(name) in one.anti_colocate_with]
    return any(
        node not in up(tie.group) for tie in specs[name].colocate_with if tie.mandatory
    ) or any(node in up(rival) for rival in rivals)


def _no_advice(situation: PlacementInput) -> PlacementInput:
    def rules(ties: tuple[Constraint, ...]) -> tuple[Constraint, ...]:
        return tuple(tie for tie in ties if tie.mandatory)

    return _policies(
        situation,
        lambda policy: replace(
            policy,
            colocate_with=rules(policy.colocate_with),
            anti_colocate_with=rules(policy.anti_colocate_with),
        ),
    )


def _one_target(situation: PlacementInput) -> PlacementInput:
    return _policies(
        situation, lambda policy: replace(policy, colocate_with=policy.colocate_with[:1])
    )


def _not_promotable(situation: PlacementInput) -> PlacementInput:
    tied = {
        name
        for policy in situation.specs
        for tie in (*policy.colocate_with, *policy.anti_colocate_with)
        for name in (policy.name, tie.group)
    }
    return replace(
        situation,
        groups={
            name: replace(state, scores={})
            if name in tied and is_promotable(situation, name)
            else state
            for name, state in situation.groups.items()
        },
    )


def _followers_barred(situation: PlacementInput) -> PlacementInput:
    """Bar groups that must be with others from where groups that they must be apart from go."""
    places, groups = ours(situation), dict(situation.groups)
    for policy in situation.specs:
        rivals = [tie.group for tie in policy.anti_colocate_with if tie.mandatory]
        rivals += [
            one.name for one in situation.specs if Constraint(policy.name) in one.anti_colocate_with
        ]
        taken = {node: BARRED for rival in rivals for node in places[rival]}
        if any(tie.mandatory for tie in policy.colocate_with):
            state = groups.get(policy.name, UNPLACED)
            groups[policy.name] = replace(state, bans={**taken, **state.bans})
    return replace(situation, groups=groups)


def _clones_not_apart(situation: PlacementInput) -> PlacementInput:
    everywhere = [policy.name for policy in situation.specs if policy.clone]
    return _policies(
        situation,
        lambda policy: (
            policy
            if not policy.clone
            else replace(
                policy,
                anti_colocate_with=tuple(
                    tie for tie in policy.anti_colocate_with if tie.group not in everywhere
                ),
            )
        ),
    )


def _followers_as_important(situation: PlacementInput) -> PlacementInput:
    priorities = {policy.name: policy.priority for policy in situation.specs}
    for name in decision_order({policy.name: policy for policy in situation.specs}):
        for policy in situation.specs:
            if policy.name == name:
                priorities[name] = max(
                    [
                        policy.priority,
                        *(priorities[tie.group] for tie in policy.colocate_with if tie.mandatory),
                    ]
                )
    return _policies(situation, lambda one: replace(one, priority=priorities[one.name]))


def _followers_that_meet(situation: PlacementInput) -> PlacementInput:
    """Leave out who must be with groups that are elsewhere for the sake of others."""
    places, smaller = ours(situation), situation
    for policy in situation.specs:
        if not places[policy.name] and any(
            tie.mandatory and places[tie.group] for tie in policy.colocate_with
        ):
            smaller = without(smaller, policy.name)
    return smaller


def _nowhere_yet(situation: PlacementInput) -> PlacementInput:
    """Have what runs everywhere up nowhere: then whoever goes with it waits on each node."""
    everywhere = {policy.name for policy in situation.specs if policy.clone}
    return replace(
        situation,
        groups={
            name: replace(state, up=()) if name in everywhere else state
            for name, state in situation.groups.items()
        },
    )


CLASSES = (
    Class(REQUIRES, _running_requires_nothing),
    Class("two that run everywhere are kept apart", _clones_not_apart),
    Class("advice: wishes of those decided later", _no_advice),
    Class("promotable and tied", _not_promotable),
    Class("a less important follower moves nobody", _followers_as_important),
    Class("two targets", _one_target),
    Class("of followers that cannot meet, the more important", _followers_that_meet),
    Class("what keeps a follower away counts", _followers_barred),
    Class("broken at the start", _nothing_broken),
    Class("beside what is up already", _nowhere_yet),
)
CLASS_NAMES = (
    RUNS_MORE,
    MOVES_FEWER,
    KEEPS,
    FREE_CHOICE,
    INVALID,
    *(kind.name for kind in CLASSES),
)
