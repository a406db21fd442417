"""Rebuilds the indexes that another version of glibc or ICU has sorted.

A search in such an index can miss rows (PostgreSQL manual, "ALTER COLLATION", Notes).
"""

import logging
from collections.abc import AsyncIterator
from contextlib import closing

from psycopg.conninfo import make_conninfo

from hamgr.databases.postgresql.programs import FIRST_USER_OID
from hamgr.databases.postgresql.session import PostgresqlSession

log = logging.getLogger(__name__)

_DEFAULT_OID = 100
# pg_upgrade gives the built-in collations the new versions, so their former ones are unknown.
_OUTDATED = f"""
WITH used AS MATERIALIZED (SELECT oid, collversion FROM pg_collation WHERE collversion IS NOT NULL
    AND oid IN (SELECT unnest(indcollation::oid[]) FROM pg_index))
SELECT oid, 'ALTER COLLATION ' || oid::regcollation || ' REFRESH VERSION' FROM used
WHERE collversion <> pg_collation_actual_version(oid) OR (%s AND oid < {FIRST_USER_OID})
UNION ALL
SELECT {_DEFAULT_OID}, 'ALTER DATABASE ' || quote_ident(datname) || ' REFRESH COLLATION VERSION'
FROM pg_database WHERE datname = current_database()
AND datcollversion <> pg_database_collation_actual_version(oid)
"""
# An interrupted REINDEX CONCURRENTLY leaves an invalid index whose name has one of these suffixes.
_REPAIRS = """
SELECT CASE WHEN indisvalid THEN 'REINDEX INDEX ' ELSE 'DROP INDEX ' END
    || CASE WHEN %s AND NOT indisexclusion THEN 'CONCURRENTLY ' ELSE '' END || oid::regclass
FROM pg_index JOIN pg_class ON oid = indexrelid
WHERE relkind = 'i' AND relpersistence <> 't' AND (indisvalid OR relname ~ '_cc(new|old)[0-9]*$')
AND (indcollation::oid[] && %s::oid[] OR indexprs IS NOT NULL OR indpred IS NOT NULL)
ORDER BY indisvalid, indisunique DESC, relpages
"""


async def each_database(conninfo: str) -> AsyncIterator[PostgresqlSession]:
    """Yield a session in each database that admits one. Raises ServerError."""
    with closing(PostgresqlSession(conninfo)) as session:
        names = await session.query(
            "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit > -2 "
            "ORDER BY oid DESC"
        )
    for (name,) in names:
        with closing(PostgresqlSession(make_conninfo(conninfo, dbname=name))) as session:
            yield session


async def reindex(session: PostgresqlSession, *, is_upgrading: bool) -> int:
    """Repair the session's database, and return the number of indexes. Raises ServerError.

    Except during an upgrade, clients can go on writing.
    """
    if not (outdated := await session.query(_OUTDATED, [is_upgrading], None)):
        return 0
    repairs = await session.query(_REPAIRS, [not is_upgrading, [oid for oid, _ in outdated]], None)
    for statement in (row[-1] for row in (*repairs, *outdated)):
        log.info("a collation has a new version, so hamgr runs %s", statement)
        await session.query(statement, timeout_s=None)
    return len(repairs)
