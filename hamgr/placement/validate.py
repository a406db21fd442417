"""What is wrong with policies, in words: asked before a configuration is applied."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from hamgr.model.spec import FORBIDDEN, GroupSpec
from hamgr.model.types import GroupName, NodeName

CHAIN_MAX = 100
"""Groups that must be beside each other one after another; beyond that it is certainly an error,
and each of them is a level of recursion for who decides."""


class Fault(NamedTuple):
    """One thing that is wrong, at a key of a group as configurations name it."""

    group: GroupName
    key: str
    text: str


def find_errors(specs: Iterable[GroupSpec]) -> list[Fault]:
    """Return everything that is wrong with the policies of a cluster, by the name of the group.

    `place` answers for policies with faults too, without raising; but the answer may surprise.
    """
    known = {policy.name: policy for policy in sorted(specs, key=lambda one: one.name)}
    found: list[Fault] = []
    for policy in known.values():
        found += _numbers(policy)
        found += [
            Fault(policy.name, "prefer", f"{node} is not among the nodes of the group")
            for node in policy.prefer
            if node not in policy.nodes
        ]
        found += _names(policy, known)
        found += _mode(policy)
    found += _circles(known)
    if not found:
        found = [
            fault
            for policy in known.values()
            for fault in (*_contradictions(policy, known), *_rivals(policy, known))
        ]
    return found


def find_reference_errors(specs: Iterable[GroupSpec]) -> list[Fault]:
    """Return what is wrong with the groups that policies name, whatever their nodes are."""
    known = {policy.name: policy for policy in specs}
    return [fault for policy in known.values() for fault in _names(policy, known)]


def _numbers(policy: GroupSpec) -> list[Fault]:
    found = []
    if policy.stickiness < 0:
        found.append(("stickiness", f"{policy.stickiness} is negative; write 0 or more"))
    if policy.failback is not None and policy.failback < 0:
        found.append(("failback", "is a negative time; write 0s or more"))
    for key, ties in (("with", policy.colocate_with), ("apart", policy.anti_colocate_with)):
        found += [
            (
                key,
                f"the score of {tie.group} is {tie.score}; write more than 0, and use "
                f"{'apart' if key == 'with' else 'with'} for the opposite",
            )
            for tie in ties
            if tie.score <= 0
        ]
    return [Fault(policy.name, key, text) for key, text in found]


def _names(policy: GroupSpec, known: dict[GroupName, GroupSpec]) -> list[Fault]:
    found = []
    for key, names in (
        ("with", [tie.group for tie in policy.colocate_with]),
        ("apart", [tie.group for tie in policy.anti_colocate_with]),
        ("requires", list(policy.start_after)),
    ):
        for number, name in enumerate(names):
            if name in names[:number]:
                found.append(Fault(policy.name, key, f"{name} is named twice"))
            elif name == policy.name:
                found.append(Fault(policy.name, key, "names the group itself"))
            elif name not in known:
                found.append(Fault(policy.name, key, f"{name} is not configured"))
    return found


def _mode(policy: GroupSpec) -> list[Fault]:
    if not policy.clone:
        return []
    found = []
    if policy.has_addresses:
        found.append(
            (
                "vips",
                "an address can be on one node only; give it to a group of its own "
                f'that has with = ["{policy.name}"]',
            )
        )
    if policy.failback is not None or policy.stickiness:
        found.append(
            (
                "failback" if policy.failback is not None else "stickiness",
                "a group that runs everywhere never moves",
            )
        )
    return [Fault(policy.name, key, text) for key, text in found]


def _circles(known: dict[GroupName, GroupSpec]) -> list[Fault]:
    beside = {name: [tie.group for tie in policy.colocate_with] for name, policy in known.items()}
    # What runs everywhere is to be up before who must be with it is started, as what is required.
    requires = {
        name: [
            *policy.start_after,
            *(
                tie.group
                for tie in policy.colocate_with
                if tie.mandatory and tie.group in known and known[tie.group].clone
            ),
        ]
        for name, policy in known.items()
    }
    found = []
    for key, edges in (("with", beside), ("requires", requires)):
        circle, depth = _circle(edges)
        if circle:
            found.append(Fault(circle[0], key, f"goes in a circle: {' -> '.join(circle)}"))
        elif key == "with" and depth and len(depth) > CHAIN_MAX:
            found.append(
                Fault(
                    depth[0],
                    key,
                    f"begins a chain of {len(depth)} groups; {CHAIN_MAX} is the limit",
                )
            )
    return found


def _circle(edges: dict[GroupName, list[GroupName]]) -> tuple[list[GroupName], list[GroupName]]:
    """Return the first circle, its first group twice, or nothing; and the longest chain."""
    longest: dict[GroupName, list[GroupName]] = {}
    for first in edges:
        path: list[GroupName] = [first]
        while path:
            group = path[-1]
            targets = [target for target in edges[group] if target in edges and target != group]
            open_ones = [target for target in targets if target not in longest]
            if not open_ones:
                longest[group] = [
                    group,
                    *max([longest[target] for target in targets], key=len, default=[]),
                ]
                path.pop()
            elif open_ones[0] in path:
                return [*path[path.index(open_ones[0]) :], open_ones[0]], []
            else:
                path.append(open_ones[0])
    return [], max(longest.values(), key=len, default=[])


def _contradictions(policy: GroupSpec, known: dict[GroupName, GroupSpec]) -> list[Fault]:
    """With whom a group must be, directly or not, and whether all of them can be on one node."""
    together = _together(policy.name, known)
    if len(together) < 2:
        return []
    found = []
    for name in together:
        for tie in known[name].anti_colocate_with:
            if tie.mandatory and tie.group in together:
                found.append(
                    Fault(
                        policy.name,
                        "with",
                        f"{name} and {tie.group} must be apart, "
                        f"and {policy.name} with {_both(policy.name, name, tie.group)}",
                    )
                )
    common = [node for node in policy.nodes if all(_may(known[name], node) for name in together)]
    if not common:
        others = " and ".join(name for name in together if name != policy.name)
        found.append(Fault(policy.name, "with", f"no node is among those of {others} too"))
    return found


def _rivals(policy: GroupSpec, known: dict[GroupName, GroupSpec]) -> list[Fault]:
    """Find who must be apart from a group though both must be with a third one, on one node."""
    ours, found = _together(policy.name, known), []
    for tie in policy.anti_colocate_with:
        theirs = _together(tie.group, known)
        common = [name for name in ours if name in theirs and not known[name].clone]
        if tie.mandatory and common and tie.group not in ours and policy.name not in theirs:
            found.append(
                Fault(
                    policy.name,
                    "apart",
                    f"{policy.name} and {tie.group} must both be "
                    f"with {common[0]}, which is on one node",
                )
            )
    return found


def _together(name: GroupName, known: dict[GroupName, GroupSpec]) -> Sequence[GroupName]:
    found = {name: True}
    queue = [name]
    while queue:
        for tie in known[queue.pop(0)].colocate_with:
            if tie.mandatory and tie.group not in found:
                found[tie.group] = True
                queue.append(tie.group)
    return list(found)


def _both(name: GroupName, one: GroupName, other: GroupName) -> str:
    return " and ".join(each for each in (one, other) if each != name)


def _may(policy: GroupSpec, node: NodeName) -> bool:
    return node in policy.nodes and policy.prefer.get(node, 0) > FORBIDDEN
