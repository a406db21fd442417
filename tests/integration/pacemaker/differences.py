"""Classify the intended differences between the placements of hamgr and Pacemaker.

docs/developer/placement.md describes the classes. Most classes have a function that removes one
feature from the input. A difference belongs to the class if removing that feature resolves it.
"""

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.model.spec import ConstraintSpec, GroupSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.constraints import decision_order
from hamgr.placement.model import UNPLACED, PlacementInput
from hamgr.placement.scheduler import place
from tests.integration.pacemaker.pacemaker import (
    InvalidTransition,
    Locations,
    is_promotable,
    simulate,
)
from tests.unit.placement.generator import CONDITION_FAILED, settle, without_group

IDENTICAL = ""
RUNS_MORE = "More groups run"
START_ORDER = "Start order stops no group"
MOVES_FEWER = "Fewer groups move"
EQUAL_PRIORITY = "Equal priority stops no group"
FIRST_GROUP = "Scores of anti-colocated groups"
INVALID = "Invalid transition"
UNEXPLAINED = "unexplained"


class DifferenceClass(NamedTuple):
    """A class of differences and the function that removes its cause from an input."""

    name: str
    remove_cause: Callable[[PlacementInput], PlacementInput]


def hamgr_locations(inputs: PlacementInput) -> Locations:
    """Return the nodes on which each group runs after hamgr's placement has settled."""
    groups = settle(inputs).groups
    return {spec.name: tuple(sorted(groups.get(spec.name, UNPLACED).up)) for spec in inputs.specs}


def classify(inputs: PlacementInput) -> str:
    """Return the class of the difference, IDENTICAL if there is none, or UNEXPLAINED."""
    try:
        return _classify(inputs)
    except InvalidTransition:
        return INVALID


def _classify(inputs: PlacementInput) -> str:
    outcome = _compare(inputs)
    if outcome == RUNS_MORE and not _compare(_without_start_order_of_running(inputs)):
        return START_ORDER
    if outcome is not None:
        return outcome
    # Features are removed cumulatively. The removal that resolves the difference names the class.
    for difference in CLASSES:
        simpler = difference.remove_cause(inputs)
        if simpler != inputs:
            if _compare(simpler) is not None:
                return difference.name
            inputs = simpler
    return UNEXPLAINED


def _compare(inputs: PlacementInput) -> str | None:
    """Return IDENTICAL, a class that is evident from the two results, or None."""
    hamgr, pacemaker = hamgr_locations(inputs), simulate(inputs)
    if hamgr == pacemaker:
        return IDENTICAL
    running_in_hamgr = {name for name in hamgr if hamgr[name]}
    running_in_pacemaker = {name for name in pacemaker if pacemaker[name]}
    if running_in_hamgr > running_in_pacemaker:
        return RUNS_MORE
    if _moved(inputs, hamgr) < _moved(inputs, pacemaker):
        if len(running_in_hamgr) >= len(running_in_pacemaker):
            return MOVES_FEWER
        if any(hamgr[name] and not pacemaker[name] for name in _moved(inputs, pacemaker)):
            return EQUAL_PRIORITY
    return FIRST_GROUP if _is_caused_by_later_groups(inputs, hamgr, pacemaker) else None


def _moved(inputs: PlacementInput, locations: Locations) -> set[GroupName]:
    """Return the groups that have to stop on a node on which they are running."""
    return {name for name, state in inputs.groups.items() if not {*state.up} <= {*locations[name]}}


def _is_caused_by_later_groups(
    inputs: PlacementInput, hamgr: Locations, pacemaker: Locations
) -> bool:
    """Return whether the difference arises only because Pacemaker weighs groups placed later.

    Take the first group that is placed differently. Pacemaker must agree on that group once the
    later groups are removed and the earlier groups are fixed. It must also agree on the other
    groups once that group is fixed.
    """
    specs = {spec.name: spec for spec in inputs.specs}
    order = decision_order(specs)
    first = next(name for name in order if hamgr[name] != pacemaker[name])
    earlier = order[: order.index(first)]
    kept = [*earlier, first]
    kept += [name for name in order if name not in kept and _is_dependent_of(specs[name], kept)]

    def fixed(inputs: PlacementInput, name: GroupName) -> PlacementInput:
        others = [node for node in specs[name].nodes if node not in hamgr[name]]
        return _with_bans(inputs, name, others)

    reduced = inputs
    for name in order:
        if name not in kept:
            reduced = without_group(reduced, name)
    candidates = place(inputs, (first,)).decisions[first].candidates
    left_free = [candidate.node for candidate in candidates if candidate.left_to]
    reduced = _with_bans(reduced, first, left_free)
    for name in earlier:
        if not specs[name].clone:
            reduced = fixed(reduced, name)
    if simulate(reduced)[first] != hamgr[first] or specs[first].clone:
        return False
    first_fixed = fixed(inputs, first)
    return first_fixed != inputs and _compare(first_fixed) is not None


def _with_bans(inputs: PlacementInput, name: GroupName, nodes: list[NodeName]) -> PlacementInput:
    state = inputs.groups.get(name, UNPLACED)
    bans = {**state.bans, **dict.fromkeys(nodes, CONDITION_FAILED)}
    return replace(inputs, groups={**inputs.groups, name: replace(state, bans=bans)})


def _mandatory(constraints: tuple[ConstraintSpec, ...]) -> tuple[ConstraintSpec, ...]:
    return tuple(constraint for constraint in constraints if constraint.mandatory)


def _targets(spec: GroupSpec) -> list[GroupName]:
    return [constraint.group for constraint in _mandatory(spec.colocate_with)]


def _anti_colocated(inputs: PlacementInput, spec: GroupSpec) -> list[GroupName]:
    return [
        *(constraint.group for constraint in _mandatory(spec.anti_colocate_with)),
        *(
            other.name
            for other in inputs.specs
            if ConstraintSpec(spec.name) in other.anti_colocate_with
        ),
    ]


def _is_dependent_of(spec: GroupSpec, names: list[GroupName]) -> bool:
    return any(target in names for target in _targets(spec))


def _map_specs(inputs: PlacementInput, change: Callable[[GroupSpec], GroupSpec]) -> PlacementInput:
    return replace(inputs, specs=tuple(change(spec) for spec in inputs.specs))


def _without_start_order_of_running(inputs: PlacementInput) -> PlacementInput:
    return _map_specs(
        inputs,
        lambda spec: (
            replace(spec, start_after=()) if inputs.groups.get(spec.name, UNPLACED).up else spec
        ),
    )


def _without_violations(inputs: PlacementInput) -> PlacementInput:
    """Stop each group whose current node violates a mandatory constraint, in decision order."""
    specs = {spec.name: spec for spec in inputs.specs}
    groups = dict(inputs.groups)

    def runs_on(name: GroupName, node: NodeName) -> bool:
        return node in groups.get(name, UNPLACED).up

    for name in decision_order(specs):
        node = groups.get(name, UNPLACED).holder
        if node and (
            not all(runs_on(target, node) for target in _targets(specs[name]))
            or any(runs_on(other, node) for other in _anti_colocated(inputs, specs[name]))
        ):
            groups[name] = replace(groups[name], holder="", up=())
    return replace(inputs, groups=groups)


def _without_optional_constraints(inputs: PlacementInput) -> PlacementInput:
    return _map_specs(
        inputs,
        lambda spec: replace(
            spec,
            colocate_with=_mandatory(spec.colocate_with),
            anti_colocate_with=_mandatory(spec.anti_colocate_with),
        ),
    )


def _with_single_targets(inputs: PlacementInput) -> PlacementInput:
    return _map_specs(inputs, lambda spec: replace(spec, colocate_with=spec.colocate_with[:1]))


def _without_constrained_promotion_scores(inputs: PlacementInput) -> PlacementInput:
    constrained = {
        name
        for spec in inputs.specs
        for constraint in (*spec.colocate_with, *spec.anti_colocate_with)
        for name in (spec.name, constraint.group)
    }
    return replace(
        inputs,
        groups={
            name: replace(state, scores={})
            if name in constrained and is_promotable(inputs, name)
            else state
            for name, state in inputs.groups.items()
        },
    )


def _with_explicit_bans_for_dependents(inputs: PlacementInput) -> PlacementInput:
    """Ban each dependent from the nodes that hamgr gives to its anti-colocated groups."""
    locations, groups = hamgr_locations(inputs), dict(inputs.groups)
    for spec in inputs.specs:
        if _targets(spec):
            occupied = {
                node: CONDITION_FAILED
                for other in _anti_colocated(inputs, spec)
                for node in locations[other]
            }
            state = groups.get(spec.name, UNPLACED)
            groups[spec.name] = replace(state, bans={**occupied, **state.bans})
    return replace(inputs, groups=groups)


def _without_anti_colocated_clones(inputs: PlacementInput) -> PlacementInput:
    clones = [spec.name for spec in inputs.specs if spec.clone]

    def change(spec: GroupSpec) -> GroupSpec:
        kept = [
            constraint for constraint in spec.anti_colocate_with if constraint.group not in clones
        ]
        return replace(spec, anti_colocate_with=tuple(kept)) if spec.clone else spec

    return _map_specs(inputs, change)


def _with_priorities_of_targets(inputs: PlacementInput) -> PlacementInput:
    """Raise the priority of each dependent to that of its targets."""
    specs = {spec.name: spec for spec in inputs.specs}
    priorities = {spec.name: spec.priority for spec in inputs.specs}
    for name in decision_order(specs):
        priorities[name] = max(priorities[group] for group in (name, *_targets(specs[name])))
    return _map_specs(inputs, lambda spec: replace(spec, priority=priorities[spec.name]))


def _without_stopped_dependents(inputs: PlacementInput) -> PlacementInput:
    """Remove the dependents that hamgr leaves stopped although a target of theirs is running."""
    locations, reduced = hamgr_locations(inputs), inputs
    for spec in inputs.specs:
        if not locations[spec.name] and any(locations[target] for target in _targets(spec)):
            reduced = without_group(reduced, spec.name)
    return reduced


def _with_clones_stopped(inputs: PlacementInput) -> PlacementInput:
    """Stop all clone instances, so that a dependent would have to wait on every node."""
    clones = {spec.name for spec in inputs.specs if spec.clone}
    return replace(
        inputs,
        groups={
            name: replace(state, up=()) if name in clones else state
            for name, state in inputs.groups.items()
        },
    )


CLASSES = (
    DifferenceClass(START_ORDER, _without_start_order_of_running),
    DifferenceClass("Anti-colocated clones", _without_anti_colocated_clones),
    DifferenceClass("Optional constraints", _without_optional_constraints),
    DifferenceClass("Promotion scores under constraints", _without_constrained_promotion_scores),
    DifferenceClass("Lower-priority dependent", _with_priorities_of_targets),
    DifferenceClass("Two colocation targets", _with_single_targets),
    DifferenceClass("Conflicting dependents", _without_stopped_dependents),
    DifferenceClass("Anti-colocation of a dependent", _with_explicit_bans_for_dependents),
    DifferenceClass("Initially violated constraint", _without_violations),
    DifferenceClass("Active clone instance", _with_clones_stopped),
)
CLASS_NAMES = (
    RUNS_MORE,
    MOVES_FEWER,
    EQUAL_PRIORITY,
    FIRST_GROUP,
    INVALID,
    *(difference.name for difference in CLASSES),
)
