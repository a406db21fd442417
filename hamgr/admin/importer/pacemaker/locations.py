"""Translates location constraints into node lists, preferences and attribute rules.

Source: Pacemaker Explained 2.1, "Resource Constraints" and "Rules".
"""

import re
from collections.abc import Mapping, Sequence

from hamgr.admin.importer.notes import Kind
from hamgr.admin.importer.pacemaker.cib import Element
from hamgr.admin.importer.pacemaker.resources import Resource
from hamgr.model.spec import MANDATORY

PROMOTED = ("promoted", "master")
_NEGATIONS = {"lt": ">= ", "lte": "> ", "gt": "<= ", "gte": "< ", "ne": "", "eq": "!= "}
"""For each operation, the prefix of the attribute rule that accepts the opposite."""
Placement = tuple[list[str], dict[str, int | str]]
"""The values of `nodes` and `prefer`."""


class Locations:
    """The sum of the location constraints of each group."""

    def __init__(self, nodes: Sequence[str], *, is_symmetric: bool) -> None:
        self._nodes = nodes
        self._is_symmetric = is_symmetric
        self._scores: dict[tuple[Resource, bool], dict[str, int]] = {}
        """The scores by node, for all instances of a group (False) or its primary (True)."""
        self._rules: dict[Resource, dict[str, str]] = {}
        self._merged: dict[Resource, Placement] = {}

    def add(self, constraint: Element, targets: Sequence[Resource]) -> None:
        """Add an <rsc_location> for its resources. Raises InputError."""
        constraint.get("resource-discovery")  # hamgr probes only the nodes of a group.
        role = constraint.get("role")
        if constraint.id.startswith(("cli-prefer-", "cli-ban-")):
            text = "a manual move has left it, and it becomes permanent; run `pcs resource clear`"
            constraint.note(Kind.CHANGED, f"{text} and import again if you do not want that")
        if node := constraint.get("node"):
            score = constraint.score(constraint.get("score", "0"))
            if node not in self._nodes:
                constraint.note(Kind.UNNEEDED, f"{node} is not a node that can run groups")
            self._add_scores(constraint, targets, role, {node: score})
        for rule in constraint.take("rule"):
            self._add_rule(rule, targets, rule.get("role", role))

    def settings(self, resource: Resource) -> Placement:
        """Return the nodes on which a group may run, and the values of `prefer`."""
        if resource in self._merged:
            return self._merged[resource]
        scores = self._scores.get((resource, False), {})
        default = 0 if self._is_symmetric else -MANDATORY
        # Pacemaker never starts a resource on a node whose total is negative.
        nodes = [node for node in self._nodes if scores.get(node, default) >= 0]
        pair = resource.clone_max
        if pair and (limit := max(pair.score(pair.get("value")), 0)) < len(nodes):
            best = sorted(nodes, key=lambda node: -scores.get(node, 0))[:limit]
            nodes = [node for node in nodes if node in best]
            text = "an instance runs on each node of a group, so `nodes` is cut to this number"
            pair.note(Kind.DROPPED, text)
        if resource.is_promotable:
            scores = self._scores.get((resource, True), {})
        prefer: dict[str, int | str] = {
            node: "never" if score <= -MANDATORY else min(score, MANDATORY - 1)
            for node in nodes
            if (score := scores.get(node)) and not resource.is_clone
        }
        return nodes, prefer

    def merge(self, first: Resource, then: Resource) -> bool:
        """Apply the constraints of `then` to `first` too. Return False if they contradict."""
        nodes, prefer = self.settings(first)
        allowed, more = self.settings(then)
        rules = self.attribute_rules(first)
        more_rules = self.attribute_rules(then)
        merged: dict[str, int | str] = {}
        for node in nodes:
            own = prefer.get(node, 0)
            other = more.get(node, 0)
            if node not in allowed or isinstance(own, str) or isinstance(other, str):
                merged[node] = "never"
            elif own + other:
                merged[node] = min(own + other, MANDATORY - 1)
        usable = [node for node in nodes if merged.get(node) != "never"]
        if not usable or any(rules.get(name, rule) != rule for name, rule in more_rules.items()):
            return False
        nodes = nodes if first.is_promotable else usable  # Replicas stay on the other nodes.
        self._merged[first] = nodes, {node: merged[node] for node in nodes if node in merged}
        self._rules[first] = {**rules, **more_rules}
        return True

    def attribute_rules(self, resource: Resource) -> Mapping[str, str]:
        """Return the values of `node_attributes`."""
        return self._rules.get(resource, {})

    def _add_scores(
        self, element: Element, targets: Sequence[Resource], role: str, scores: Mapping[str, int]
    ) -> None:
        for resource in targets:
            if resource.is_promotable and role.lower() in ("unpromoted", "slave"):
                element.note(Kind.DROPPED, "hamgr has no preferences for replicas")
                continue
            for_primary = resource.is_promotable and role.lower() in PROMOTED
            totals = self._scores.setdefault((resource, for_primary), {})
            for node, score in scores.items():
                totals[node] = add_scores(totals.get(node, 0), score)
                if -MANDATORY < score < 0 and not for_primary:
                    element.note(
                        Kind.CHANGED, "a node with a negative total is left out of `nodes`"
                    )

    def _add_rule(self, rule: Element, targets: Sequence[Resource], role: str) -> None:
        is_or = rule.get("boolean-op", "and") == "or"
        tests = [
            (item.get("attribute"), item.get("operation"), item.get("value"))
            for item in rule.take("expression")
            if item.get("value-source", "literal") == "literal" and item.get("type") != "version"
        ]
        if rule.get("score-attribute") or not tests or len(tests) < len(rule.children):
            rule.discard(Kind.DROPPED, "hamgr has no equivalent of this kind of rule")
            return
        score = rule.score(rule.get("score", "0"))
        if all(name == "#uname" and operation in ("eq", "ne") for name, operation, _ in tests):
            combine = any if is_or else all
            nodes = [
                node
                for node in self._nodes
                if combine(
                    (node.lower() == value.lower()) == (op == "eq") for _, op, value in tests
                )
            ]
            self._add_scores(rule, targets, role, dict.fromkeys(nodes, score))
            return
        required = _required_attributes(tests) if is_or or len(tests) == 1 else {}
        known = [self._rules.setdefault(resource, {}) for resource in targets]
        if score > -MANDATORY or not required or any(required.keys() & rules for rules in known):
            rule.discard(Kind.DROPPED, "node_attributes can only exclude nodes, by one test each")
            return
        rule.note(Kind.CHANGED, "if no node has the attribute, a running group stays in place")
        for rules in known:
            rules.update(required)


def add_scores(first: int, second: int) -> int:
    """Add two scores. -INFINITY wins over INFINITY."""
    if -MANDATORY in (first, second):
        return -MANDATORY
    if MANDATORY in (first, second):
        return MANDATORY
    return max(-MANDATORY, min(first + second, MANDATORY))


def _required_attributes(tests: Sequence[tuple[str, str, str]]) -> dict[str, str]:
    """Return the attribute rules that hold if none of the tests does, or {} if there are none."""
    required: dict[str, str] = {}
    for name, operation, value in tests:
        if operation == "not_defined":
            continue
        is_comparable = operation in ("eq", "ne") or re.fullmatch(r"-?\d+(\.\d+)?", value)
        if name in required or name[:1] == "#" or operation not in _NEGATIONS or not is_comparable:
            return {}
        required[name] = _NEGATIONS[operation] + value
    # Every rule except != also excludes a node on which the attribute is not set.
    undefined = [name for name, operation, _ in tests if operation == "not_defined"]
    return {} if any(required.get(name, "!=").startswith("!=") for name in undefined) else required
