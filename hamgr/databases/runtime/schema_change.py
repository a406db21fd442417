"""Describes a statement for which the clients of an SQL database wait."""

import re

WAIT_S = 3
"""The time after which such a statement is reported."""
_HEAD = re.compile(r'(?i)\s*((?:ALTER|CREATE|DROP|LOCK|OPTIMIZE|TRUNCATE)(?:\s+[\w.`"]+){1,2})')
"""The rest of a statement can contain a password or personal data."""


def describe(session: int, statement: str, remedy: str = "wait until it has ended") -> str:
    """Return the problem, given the ID and the current statement of the blocking session."""
    head = _HEAD.match(statement)
    name = f"the schema change {' '.join(head[1].split())}" if head else "a schema change"
    return f"clients wait for {name} in session {session}; {remedy}"
