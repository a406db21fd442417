"""Finds why the clients of MySQL or MariaDB cannot log in, or wait."""

import re
from collections.abc import Iterable

from hamgr.databases.runtime import schema_change
from hamgr.model.database.summary import BLOCKED, WARNING

SERVER_FAULTS = frozenset({1037, 1041, 2002, 2003, 2006, 2013})
"""The numbers of the errors that a restart can end: lack of memory, no socket, and no answer."""
BLOCKING_STATEMENTS = f"""
SELECT id, LEFT(info, 100) FROM performance_schema.processlist
WHERE time >= {schema_change.WAIT_S} AND info IS NOT NULL AND EXISTS (
    SELECT 1 FROM performance_schema.processlist
    WHERE state = 'Waiting for table metadata lock' AND time >= {schema_change.WAIT_S}
) ORDER BY time DESC
"""
"""For MySQL: the slow statements, while one of them waits for the lock of a table."""
_SCHEMA_CHANGE = re.compile(
    r"(?i)\s*(ALTER|CREATE|DROP|OPTIMIZE|TRUNCATE)\b(?!(\s+OR\s+REPLACE)?\s+TEMP)"
)


def is_schema_change(statement: str) -> bool:
    """Return whether a statement changes a schema, other than that of a temporary table."""
    return bool(_SCHEMA_CHANGE.match(statement))


def schema_change_details(statements: Iterable[tuple[int, str]]) -> dict[str, str]:
    """Return the details of a primary whose clients wait for a schema change, or none.

    `statements` are those for which clients may wait, with their sessions' IDs, the oldest first.
    """
    for session, statement in statements:
        if is_schema_change(statement):
            return {WARNING: schema_change.describe(session, statement), BLOCKED: "yes"}
    return {}
