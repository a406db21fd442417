"""Finds why the clients of MySQL or MariaDB cannot log in, or wait."""

from collections.abc import Callable
from typing import Any

from hamgr.databases.runtime import schema_change
from hamgr.model.database.summary import BLOCKED, WARNING

SERVER_FAULTS = frozenset({1037, 1041, 2002, 2003, 2006, 2013})
"""The numbers of the errors that a restart can end: lack of memory, no socket, and no answer."""
_BLOCKER = f"""
SELECT id, info FROM {{processes}}
WHERE time >= {schema_change.WAIT_S}
  AND info RLIKE '^[[:space:]]*(ALTER|CREATE|DROP|OPTIMIZE|TRUNCATE)'
  AND info NOT RLIKE '^[[:space:]]*[[:alpha:]]+([[:space:]]+OR[[:space:]]+REPLACE)?[[:space:]]+TEMP'
  AND ({{blocks_all}} OR EXISTS (
    SELECT 1 FROM {{processes}}
    WHERE state = 'Waiting for table metadata lock' AND time >= {schema_change.WAIT_S}
  )) ORDER BY time DESC LIMIT 1
"""


def schema_change_details(
    query: Callable[[str], list[tuple[Any, ...]]], processes: str, *, blocks_all: bool
) -> dict[str, str]:
    """Return the details of a primary whose clients wait for a schema change, or none.

    `processes` names the table of the sessions. With `blocks_all`, all commits wait for a change.
    """
    for session, statement in query(_BLOCKER.format(processes=processes, blocks_all=blocks_all)):
        return {WARNING: schema_change.describe(session, statement), BLOCKED: "yes"}
    return {}
