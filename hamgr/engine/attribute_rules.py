"""Evaluates a node's attributes against the `node_attributes` rules of a group, and its health.

Attributes whose names begin with `#health` describe the node's health, as in Pacemaker (Pacemaker
Explained, "Tracking Node Health"). The value `red` makes the node ineligible for all groups. A
numeric value is added to the node's score for every group.
"""

import math
import operator
from collections.abc import Callable, Mapping

from hamgr.model.reasons import Code, Reason
from hamgr.model.spec import FORBIDDEN, MANDATORY

HEALTH_PREFIX = "#health"
RED = "red"
COMPARISONS: dict[str, Callable[[float, float], bool]] = {
    ">=": operator.ge,
    "<=": operator.le,
    ">": operator.gt,
    "<": operator.lt,
}
"""The numeric operators of a rule. Longer ones come first, because they are matched as prefixes."""


def unmet_attribute_rule(rules: Mapping[str, str], attributes: Mapping[str, str]) -> Reason | None:
    """Return a reason that names the first rule the attributes violate, or None.

    A rule is the required value, `!=` followed by a forbidden value, or one of `>=`, `<=`, `>` and
    `<` followed by a number. An attribute that is not set satisfies only `!=`.
    """
    for name, rule in rules.items():
        value = attributes.get(name)
        if _satisfies(value, rule):
            continue
        if value is None:
            return Code.ATTRIBUTE_UNSET(attribute=name, required=rule)
        return Code.ATTRIBUTE(attribute=name, value=value, required=rule)
    return None


def _satisfies(value: str | None, rule: str) -> bool:
    if rule.startswith("!="):
        return value != rule.removeprefix("!=").strip()
    for sign, compare in COMPARISONS.items():
        if rule.startswith(sign):
            actual = parse_number(value or "")
            bound = parse_number(rule.removeprefix(sign))
            return actual is not None and bound is not None and compare(actual, bound)
    return value == rule


def parse_number(text: str) -> float | None:
    """Return `text` as a float, or None if it is not a number or is NaN."""
    try:
        number = float(text)
    except ValueError:
        return None
    return None if math.isnan(number) else number


def red_health_attribute(attributes: Mapping[str, str]) -> Reason | None:
    """Return a reason that names the first health attribute with the value `red`, or None."""
    for name, value in attributes.items():
        if name.startswith(HEALTH_PREFIX) and value == RED:
            return Code.UNHEALTHY(attribute=name)
    return None


def health_score(attributes: Mapping[str, str]) -> int:
    """Return the sum of the numeric health attributes, each limited to FORBIDDEN..MANDATORY."""
    total = 0
    for name, value in attributes.items():
        if name.startswith(HEALTH_PREFIX) and (number := parse_number(value)) is not None:
            total += int(max(FORBIDDEN, min(number, MANDATORY)))
    return total
