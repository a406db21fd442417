"""Counts the rows for `model.retention`. The size of the files would not show a DELETE."""

from collections import Counter
from contextlib import closing, suppress

from hamgr.databases.mariadb.session import MariadbSession, MariadbStatementError
from hamgr.databases.mariadb.settings import MariadbSettings

_COUNTED_MAX = 5_000_000
_COUNT_S = 5
"""InnoDB's estimate can be wrong by half, so it is used only for a table beyond these limits."""
_TABLES = """
SELECT table_schema, table_name, COALESCE(table_rows, 0) FROM information_schema.tables
WHERE table_schema NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema', 'hamgr')
  AND engine <> 'MEMORY'
"""


def count_rows(settings: MariadbSettings) -> dict[str, int]:
    """Return the approximate number of rows in each database. Blocks, and raises ServerError."""
    counts: Counter[str] = Counter()
    with closing(MariadbSession(settings, None, is_local=False)) as session:
        for database, table, estimate in session.query(_TABLES):
            rows = estimate
            if estimate <= _COUNTED_MAX:
                with suppress(MariadbStatementError):
                    rows = count_table(session, database, table)
            counts[database] += int(rows)
    return dict(counts)


def count_table(session: MariadbSession, database: str, table: str) -> int:
    """Count the rows of a table that has a primary key. Raises MariadbStatementError.

    The application could replace the table with a view, whose functions would run as the
    superuser. The index hint prevents that, because the server refuses it for a view.
    """
    name = ".".join(f"`{each.replace('`', '``')}`" for each in (database, table))
    [(rows,)] = session.query(
        f"SET STATEMENT max_statement_time = {_COUNT_S} FOR "
        f"SELECT COUNT(*) FROM {name} IGNORE INDEX FOR ORDER BY (PRIMARY)"
    )
    return int(rows)
