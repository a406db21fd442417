"""Check the placement settings of groups before a configuration is applied."""

from collections.abc import Iterable, Iterator
from graphlib import CycleError, TopologicalSorter
from typing import NamedTuple

from hamgr.model.spec import FORBIDDEN, GroupSpec
from hamgr.model.types import GroupName, NodeName

CHAIN_MAX = 100
"""The maximum number of groups in a colocation chain. Placement recurses once per group."""

_Specs = dict[GroupName, GroupSpec]
_Edges = dict[GroupName, list[GroupName]]


class PlacementIssue(NamedTuple):
    """An error in the configuration key `group.<group>.<key>`."""

    group: GroupName
    key: str
    text: str


def find_errors(specs: Iterable[GroupSpec]) -> list[PlacementIssue]:
    """Return the errors in the placement settings of the given groups.

    Contradictory constraints are reported only if there are no other errors, because that check
    requires valid references without cycles.
    """
    by_name = {spec.name: spec for spec in sorted(specs, key=lambda spec: spec.name)}
    errors: list[PlacementIssue] = []
    for spec in by_name.values():
        errors += _value_errors(spec)
        errors += _reference_errors(spec, by_name)
        errors += _clone_errors(spec)
    errors += _cycle_errors(by_name)
    if not errors:
        for spec in by_name.values():
            errors += _impossible_colocations(spec, by_name)
            errors += _impossible_anti_colocations(spec, by_name)
    return errors


def find_reference_errors(specs: Iterable[GroupSpec]) -> list[PlacementIssue]:
    """Return only the errors in references to other groups. The node lists need not be valid."""
    by_name = {spec.name: spec for spec in specs}
    return [error for spec in by_name.values() for error in _reference_errors(spec, by_name)]


def _value_errors(spec: GroupSpec) -> Iterator[PlacementIssue]:
    if spec.stickiness < 0:
        yield PlacementIssue(spec.name, "stickiness", f"must be 0 or more, not {spec.stickiness}")
    if spec.failback is not None and spec.failback < 0:
        yield PlacementIssue(spec.name, "failback", "the delay must not be negative")
    for key, opposite, constraints in (
        ("colocate_with", "anti_colocate_with", spec.colocate_with),
        ("anti_colocate_with", "colocate_with", spec.anti_colocate_with),
    ):
        for constraint in constraints:
            if constraint.score <= 0:
                yield PlacementIssue(
                    spec.name,
                    key,
                    f"the score for {constraint.group} must be positive, not {constraint.score}; "
                    f"use {opposite} for the opposite effect",
                )
    for node in spec.prefer:
        if node not in spec.nodes:
            yield PlacementIssue(spec.name, "prefer", f"{node} is not in the group's node list")


def _reference_errors(spec: GroupSpec, specs: _Specs) -> Iterator[PlacementIssue]:
    for key, names in (
        ("colocate_with", [constraint.group for constraint in spec.colocate_with]),
        ("anti_colocate_with", [constraint.group for constraint in spec.anti_colocate_with]),
        ("start_after", list(spec.start_after)),
    ):
        for index, name in enumerate(names):
            if name in names[:index]:
                yield PlacementIssue(spec.name, key, f"group {name} is listed twice")
            elif name == spec.name:
                yield PlacementIssue(spec.name, key, "a group cannot refer to itself")
            elif name not in specs:
                yield PlacementIssue(spec.name, key, f"group {name} is not configured")


def _clone_errors(spec: GroupSpec) -> Iterator[PlacementIssue]:
    if not spec.clone:
        return
    if spec.has_addresses:
        yield PlacementIssue(
            spec.name,
            "vips",
            "a clone cannot have VIPs; move them to a separate group with "
            f'colocate_with = ["{spec.name}"]',
        )
    if spec.failback is not None or spec.stickiness:
        key = "failback" if spec.failback is not None else "stickiness"
        yield PlacementIssue(spec.name, key, "a clone never moves; remove this key")


def _cycle_errors(specs: _Specs) -> Iterator[PlacementIssue]:
    """Report cycles in colocations and in the start order, and an overlong colocation chain."""
    colocations: _Edges = {}
    start_order: _Edges = {}
    for name, spec in specs.items():
        # `_reference_errors` reports unknown groups and references to the group itself.
        constraints = [
            constraint
            for constraint in spec.colocate_with
            if constraint.group in specs and constraint.group != name
        ]
        colocations[name] = [constraint.group for constraint in constraints]
        start_order[name] = [
            other for other in spec.start_after if other in specs and other != name
        ]
        # A dependent of a clone also waits until the clone is active.
        start_order[name] += [
            constraint.group
            for constraint in constraints
            if constraint.mandatory and specs[constraint.group].clone
        ]
    if cycle := _find_cycle(colocations):
        yield _cycle_error("colocate_with", cycle)
    else:
        yield from _chain_errors(colocations)
    if cycle := _find_cycle(start_order):
        yield _cycle_error("start_after", cycle)


def _find_cycle(edges: _Edges) -> list[GroupName]:
    """Return the groups of a cycle, beginning with the smallest name, or [] if there is none."""
    try:
        TopologicalSorter(edges).prepare()
    except CycleError as error:
        # graphlib lists the cycle against the direction of the edges and repeats the first group.
        cycle: list[GroupName] = error.args[1][:0:-1]
        start = cycle.index(min(cycle))
        return cycle[start:] + cycle[:start]
    return []


def _cycle_error(key: str, cycle: list[GroupName]) -> PlacementIssue:
    path = " -> ".join([*cycle, cycle[0]])
    return PlacementIssue(cycle[0], key, f"the constraints form a cycle: {path}")


def _chain_errors(colocations: _Edges) -> Iterator[PlacementIssue]:
    lengths: dict[GroupName, int] = {}
    for name in TopologicalSorter(colocations).static_order():
        lengths[name] = 1 + max((lengths[target] for target in colocations[name]), default=0)
    head = max(colocations, key=lengths.__getitem__, default=None)
    if head is not None and lengths[head] > CHAIN_MAX:
        yield PlacementIssue(
            head,
            "colocate_with",
            f"the colocation chain has {lengths[head]} groups; the limit is {CHAIN_MAX}",
        )


def _impossible_colocations(spec: GroupSpec, specs: _Specs) -> Iterator[PlacementIssue]:
    """Yield errors if the group and those it must be colocated with can never share a node."""
    colocated = _group_and_targets(spec.name, specs)
    if len(colocated) < 2:
        return
    for name in colocated:
        for constraint in specs[name].anti_colocate_with:
            if constraint.mandatory and constraint.group in colocated:
                targets = [group for group in (name, constraint.group) if group != spec.name]
                yield PlacementIssue(
                    spec.name,
                    "colocate_with",
                    f"{spec.name} must be colocated with {' and '.join(targets)}, but {name} and "
                    f"{constraint.group} are anti-colocated",
                )
    if not any(all(_is_allowed(specs[name], node) for name in colocated) for node in spec.nodes):
        yield PlacementIssue(
            spec.name,
            "colocate_with",
            f"{' and '.join(colocated)} have no allowed node in common; check nodes and prefer",
        )


def _impossible_anti_colocations(spec: GroupSpec, specs: _Specs) -> Iterator[PlacementIssue]:
    """Report anti-colocated groups that must both be colocated with the same non-clone group."""
    own = _group_and_targets(spec.name, specs)
    for constraint in spec.anti_colocate_with:
        other = _group_and_targets(constraint.group, specs)
        shared = [name for name in own if name in other and not specs[name].clone]
        if (
            constraint.mandatory
            and shared
            and constraint.group not in own
            and spec.name not in other
        ):
            yield PlacementIssue(
                spec.name,
                "anti_colocate_with",
                f"{spec.name} and {constraint.group} cannot run on different nodes, because both "
                f"must be colocated with {shared[0]}",
            )


def _group_and_targets(name: GroupName, specs: _Specs) -> list[GroupName]:
    """Return the group, then all groups that it must be colocated with, directly or indirectly."""
    groups = [name]
    for group in groups:  # The list grows during this breadth-first search.
        for constraint in specs[group].colocate_with:
            if constraint.mandatory and constraint.group not in groups:
                groups.append(constraint.group)
    return groups


def _is_allowed(spec: GroupSpec, node: NodeName) -> bool:
    return node in spec.nodes and spec.prefer.get(node, 0) > FORBIDDEN
