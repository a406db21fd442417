"""Translates colocation and ordering constraints, and writes the placement keys of the groups.

Source: Pacemaker Explained 2.1, "Resource Constraints".
"""

from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import combinations, pairwise, product
from typing import NamedTuple

from hamgr.admin.importer.draft import ConfigDraft
from hamgr.admin.importer.notes import Kind
from hamgr.admin.importer.pacemaker.cib import Element, is_true
from hamgr.admin.importer.pacemaker.locations import PROMOTED, Locations, add_scores
from hamgr.admin.importer.pacemaker.resources import Resource, Resources
from hamgr.model.spec import FORBIDDEN, MANDATORY, ConstraintSpec, GroupSpec
from hamgr.placement.validate import find_errors


class _Reference(NamedTuple):
    """A resource in a constraint, with its role or action in lower case."""

    id: str
    qualifier: str


class _Link(NamedTuple):
    """A constraint between two groups. The score of an ordering is None."""

    element: Element
    dependent: Resource
    target: Resource
    score: int | None


def _is_mandatory(score: int | None) -> bool:
    return score is None or score >= MANDATORY


class Constraints:
    """The constraints of a CIB. The constructor raises InputError."""

    def __init__(
        self,
        configuration: Element,
        resources: Resources,
        draft: ConfigDraft,
        *,
        is_symmetric: bool,
    ) -> None:
        self._draft = draft
        self._resources = resources
        self._locations = Locations(draft.hosts, is_symmetric=is_symmetric)
        self._links: list[_Link] = []
        self._held: dict[Resource, str] = {}
        """The groups that Pacemaker keeps stopped, each with the resource that it needs."""
        self._tags = {
            tag.id: [item.id for item in tag.take("obj_ref")]
            for tag in configuration.take_below("tags", "tag")
        }
        for constraint in configuration.take_below("constraints", "rsc_location"):
            self._add_location(constraint)
        self._groups = [group for group in resources.groups if self._can_run(group)]
        for constraint in configuration.take_below("constraints", "rsc_colocation"):
            self._add_colocation(constraint)
        for constraint in configuration.take_below("constraints", "rsc_order"):
            self._add_order(constraint)
        self._drop_held_groups()
        self._links = self._consistent_links()
        self._merge_chains()

    def write_groups(self) -> list[Resource]:
        """Add the groups with their placement keys to the draft, and return them."""
        specs = self._specs(self._links)
        has_scores = any(
            any(score > FORBIDDEN for score in spec.prefer.values())
            or not all(item.mandatory for item in (*spec.colocate_with, *spec.anti_colocate_with))
            for spec in specs
        )
        independent = 0
        for group, spec in zip(self._groups, specs, strict=True):
            table = group.table
            nodes = [*spec.nodes]
            if not (group.is_clone or any(item.mandatory for item in spec.colocate_with)):
                # Pacemaker spreads resources with equal scores. hamgr takes the first node.
                start = independent % len(nodes)
                independent = independent + 1
                nodes = nodes[start:] + nodes[:start]
            table.set("nodes", nodes)
            table.set("mode", "clone" if group.is_clone else None)
            table.set("vips", group.vips)
            table.set("prefer", self._locations.settings(group)[1], "location constraints")
            table.set("node_attributes", self._locations.attribute_rules(group), "location rules")
            if has_scores and not group.is_clone and group.stickiness < MANDATORY:
                table.set("failback", "after 0s", "the stickiness is not INFINITY")
                table.set("stickiness", max(group.stickiness, 0) or None, "resource-stickiness")
            table.set("priority", group.priority or None)
            table.set("colocate_with", [*map(_entry, spec.colocate_with)])
            table.set("anti_colocate_with", [*map(_entry, spec.anti_colocate_with)])
            table.set("start_after", [*spec.start_after])
            self._draft.groups[group.name] = table
        return self._groups

    def _merge_chains(self) -> None:
        """Merge colocated, ordered groups, which would stop in parallel when the lease expires."""
        while any(self._merge(link) for link in self._links if link.score is None):
            pass
        for constraint, _, _, score in self._links:
            if score is None:
                constraint.note(
                    Kind.CHANGED,
                    "start_after orders only the starts; merge the groups if one must stop before "
                    "the other, or together with it",
                )

    def _merge(self, order: _Link) -> bool:
        """Merge the two groups of an order if that keeps all constraints. Return whether it did."""
        first = order.target
        then = order.dependent
        inner = [link for link in self._links if {link.dependent, link.target} == {first, then}]
        total = reduce(add_scores, (link.score or 0 for link in inner))
        if total < MANDATORY or not first.can_append(then):
            return False
        links = [
            link._replace(
                dependent=first if link.dependent is then else link.dependent,
                target=first if link.target is then else link.target,
            )
            for link in self._links
            if link not in inner
        ]
        if find_errors(self._specs(links)) or not self._locations.merge(first, then):
            return False
        first.append(then)
        self._links = links
        self._groups.remove(then)
        then.element.note(
            Kind.CHANGED,
            f"it is colocated with {first.element.id} and starts after it, so they form one group, "
            "which runs only where both can run",
        )
        return True

    def _can_run(self, group: Resource) -> bool:
        if nodes := self._locations.settings(group)[0]:
            return bool(nodes)
        group.element.discard(Kind.DROPPED, "the location constraints allow no node for it")
        return False

    def _drop_held_groups(self) -> None:
        """Drop the groups that need a stopped resource, directly or through other groups."""
        pending = [*self._held]
        for target in pending:
            for _, dependent, other, score in self._links:
                if other is target and _is_mandatory(score) and dependent not in self._held:
                    self._held[dependent] = target.element.id
                    pending.append(dependent)
        for group, needed in self._held.items():
            text = f"it needs {needed}, which Pacemaker does not start, and hamgr would start it"
            group.element.discard(Kind.DROPPED, text)
            self._groups.remove(group)
        links, self._links = self._links, []
        for link in links:
            if link.dependent in self._held or link.target in self._held:
                link.element.note(Kind.DROPPED, "one of its groups is not imported")
            else:
                self._links.append(link)

    def _ids(self, name: str) -> list[str]:
        return self._tags.get(name, [name])

    def _add_location(self, constraint: Element) -> None:
        sets = constraint.take("resource_set")
        names = [item.id for block in sets for item in block.take("resource_ref")]
        ids = [item for name in names or [constraint.get("rsc")] for item in self._ids(name)]
        targets = [self._resources.by_id[item] for item in ids if item in self._resources.by_id]
        devices = {element.id for element, _, _ in self._resources.devices}
        if devices.issuperset(ids):
            constraint.discard(Kind.UNNEEDED, "every node can use every fence device")
        elif len(targets) < len(ids):
            constraint.discard(
                Kind.DROPPED, "it names a pattern or a resource that is not imported"
            )
        else:
            self._locations.add(constraint, targets)

    def _sets(self, constraint: Element, qualifier: str) -> list[tuple[list[_Reference], bool]]:
        """Return the members of each resource set, and whether the set is sequential."""
        sets = []
        for block in constraint.take("resource_set"):
            if not is_true(block.get("require-all", "true")):
                block.note(Kind.DROPPED, "hamgr waits for all resources of the set")
            ids = [item for ref in block.take("resource_ref") for item in self._ids(ref.id)]
            members = [_Reference(item, block.get(qualifier).lower()) for item in ids]
            if members:
                sets.append((members, is_true(block.get("sequential", "true"))))
        return sets

    def _pairs(
        self, constraint: Element, first: str, second: str, qualifier: str
    ) -> Iterator[tuple[_Reference, ...]]:
        """Yield the pairs of a constraint without sets."""
        return product(
            *(
                [
                    _Reference(item, constraint.get(f"{key}-{qualifier}").lower())
                    for item in self._ids(constraint.get(key))
                ]
                for key in (first, second)
            )
        )

    def _add_colocation(self, constraint: Element) -> None:
        score = constraint.score(constraint.get("score", "0"))
        sets = self._sets(constraint, "role")
        if constraint.get("node-attribute", "#uname") != "#uname":
            constraint.discard(Kind.DROPPED, "hamgr colocates by node, not by attribute")
            return
        pairs = [] if sets else [*self._pairs(constraint, "rsc", "with-rsc", "role")]
        for members, is_sequential in sets:
            if is_sequential:
                within = pairwise(members) if score > 0 else combinations(members, 2)
                pairs += [(later, earlier) for earlier, later in within]
        for (first_set, is_first_sequential), (second_set, is_second_sequential) in pairwise(sets):
            dependents = first_set[:1] if is_first_sequential else first_set
            pairs += product(dependents, second_set[-1:] if is_second_sequential else second_set)
        for dependent, target in pairs:
            if score and (link := self._link(constraint, dependent, target, score)):
                sides = ((dependent, link.dependent), (target, link.target))
                roles = [ref.qualifier for ref, group in sides if group.is_promotable]
                self._add_with_roles(link, roles)

    def _add_with_roles(self, link: _Link, roles: Sequence[str]) -> None:
        """Add a colocation. `roles` are those of its promotable groups."""
        if any(role not in PROMOTED for role in roles):
            if link.dependent.is_promotable or link.dependent.is_clone or (link.score or 0) < 0:
                link.element.note(Kind.DROPPED, "hamgr has no constraints on replicas")
                return
            link.element.note(Kind.CHANGED, "the group follows the primary, not any instance")
        self._links.append(link)

    def _add_order(self, constraint: Element) -> None:
        sets = self._sets(constraint, "action")
        pairs = [] if sets else [*self._pairs(constraint, "first", "then", "action")]
        for members, is_sequential in sets:
            pairs += pairwise(members) if is_sequential else ()
        for (first_set, is_first_sequential), (second_set, is_second_sequential) in pairwise(sets):
            firsts = first_set[-1:] if is_first_sequential else first_set
            pairs += product(firsts, second_set[:1] if is_second_sequential else second_set)
        default = "Mandatory" if constraint.score(constraint.get("score", "1")) else "Optional"
        constraint.get("symmetrical")
        if constraint.get("kind", default) != "Mandatory":
            constraint.discard(Kind.DROPPED, "hamgr has no optional or serializing order")
            return
        for first, then in pairs:
            if {first.qualifier, then.qualifier} - {"", "start", "promote"}:
                constraint.note(Kind.DROPPED, "hamgr orders only starts and promotions")
            elif link := self._link(constraint, then, first, None):
                self._links.append(link)

    def _link(
        self, constraint: Element, dependent: _Reference, target: _Reference, score: int | None
    ) -> _Link | None:
        """Return a link between two groups, or None after noting why there is none."""
        groups = [self._resources.by_id.get(item.id) for item in (dependent, target)]
        first, second = (group if group in self._groups else None for group in groups)
        is_stopped = target.id in self._resources.disabled or (groups[1] and second is None)
        if first and first is not second and is_stopped and _is_mandatory(score):
            self._held.setdefault(first, target.id)
        if first is None or second is None:
            missing = target.id if first else dependent.id
            constraint.note(Kind.DROPPED, f"{missing} is not part of an imported group")
        elif first is not second:
            return _Link(constraint, first, second, score)
        elif (score or 0) > 0 or (score is None and _precedes(first, target.id, dependent.id)):
            constraint.note(Kind.UNNEEDED, "both resources are in one group")
        else:
            constraint.note(Kind.DROPPED, "it contradicts the group that contains both resources")
        return None

    def _consistent_links(self) -> list[_Link]:
        """Return the links, except each one that placement rejects together with earlier ones."""
        if not find_errors(self._specs(self._links)):
            return self._links
        accepted: list[_Link] = []
        for link in self._links:
            if errors := find_errors(self._specs([*accepted, link])):
                link.element.note(Kind.DROPPED, errors[0].text)
            else:
                accepted.append(link)
        return accepted

    def _specs(self, links: Sequence[_Link]) -> list[GroupSpec]:
        scores: dict[Resource, dict[str, int]] = {group: {} for group in self._groups}
        orders: dict[Resource, dict[str, None]] = {group: {} for group in self._groups}
        for _, dependent, target, score in links:
            if score is None:
                orders[dependent][target.name] = None
            else:
                totals = scores[dependent]
                totals[target.name] = add_scores(totals.get(target.name, 0), score)
        specs = []
        for group in self._groups:
            nodes, prefer = self._locations.settings(group)
            pairs = scores[group].items()
            spec = GroupSpec(
                name=group.name,
                nodes=tuple(nodes),
                clone=group.is_clone,
                has_addresses=bool(group.vips),
                prefer={n: FORBIDDEN if isinstance(s, str) else s for n, s in prefer.items()},
                colocate_with=tuple(
                    ConstraintSpec(name, score) for name, score in pairs if score > 0
                ),
                anti_colocate_with=tuple(ConstraintSpec(name, -s) for name, s in pairs if s < 0),
                start_after=tuple(orders[group]),
            )
            specs.append(spec)
        return specs


def _precedes(group: Resource, first: str, then: str) -> bool:
    members = group.members
    return first in members and then in members and members.index(first) < members.index(then)


def _entry(constraint: ConstraintSpec) -> str | dict[str, object]:
    if constraint.mandatory:
        return constraint.group
    return {"group": constraint.group, "score": constraint.score}
