"""Rebuilds the indexes that another version of glibc or ICU has sorted.

A search in such an index can miss rows (PostgreSQL manual, "ALTER COLLATION", Notes).
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing, suppress

from psycopg.conninfo import make_conninfo

from hamgr.databases.postgresql.programs import FIRST_USER_OID
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.runtime.system import ServerError

log = logging.getLogger(__name__)

LOCK_WAIT_S = 10.0
"""How long a promotion waits for the locks, which a prepared transaction can delay."""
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
SELECT indrelid, CASE WHEN indisvalid THEN 'REINDEX INDEX ' ELSE 'DROP INDEX ' END
    || CASE WHEN %s AND NOT indisexclusion THEN 'CONCURRENTLY ' ELSE '' END || oid::regclass
FROM pg_index JOIN pg_class ON oid = indexrelid
WHERE relkind = 'i' AND relpersistence <> 't' AND (indisvalid OR relname ~ '_cc(new|old)[0-9]*$')
AND (indcollation::oid[] && %s::oid[] OR indexprs IS NOT NULL OR indpred IS NOT NULL)
ORDER BY indisvalid, indisunique DESC, relpages
"""
# LOCK refuses a materialized view. A change to its present owner takes the same lock.
_LOCKS = """
SELECT CASE relkind
    WHEN 'm' THEN 'ALTER TABLE ' || oid::regclass || ' OWNER TO ' || relowner::regrole
    ELSE 'LOCK ONLY ' || oid::regclass END FROM pg_class WHERE oid = ANY(%s::oid[])
"""
_END_READERS = """
SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_database ON oid = database
WHERE datname = current_database() AND relation = ANY(%s::oid[]) AND pid <> pg_backend_pid()
"""


async def _sessions(conninfo: str) -> list[PostgresqlSession]:
    with closing(PostgresqlSession(conninfo)) as session:
        names = await session.query(
            "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit > -2 "
            "ORDER BY oid DESC"
        )
    return [PostgresqlSession(make_conninfo(conninfo, dbname=name)) for (name,) in names]


async def each_database(conninfo: str) -> AsyncIterator[PostgresqlSession]:
    """Yield a session in each database that admits one. Raises ServerError."""
    for session in await _sessions(conninfo):
        with closing(session):
            yield session


async def reindex(session: PostgresqlSession, *, is_upgrading: bool) -> None:
    """Repair the session's database. Raises ServerError.

    Except during an upgrade, clients can go on writing.
    """
    _, statements = await _plan(session, is_upgrading=is_upgrading, is_concurrent=not is_upgrading)
    await _execute(session, statements)


async def _plan(
    session: PostgresqlSession, *, is_upgrading: bool = False, is_concurrent: bool = False
) -> tuple[list[int], list[str]]:
    """Return the tables with an outdated index, and the statements that repair the database."""
    if not (outdated := await session.query(_OUTDATED, [is_upgrading], None)):
        return [], []
    repairs = await session.query(_REPAIRS, [is_concurrent, [oid for oid, _ in outdated]], None)
    return [table for table, _ in repairs], [text for _, text in (*repairs, *outdated)]


async def _execute(session: PostgresqlSession, statements: list[str]) -> None:
    for statement in statements:
        log.info("a collation has a new version, so hamgr runs %s", statement)
        await session.query(statement, timeout_s=None)


class LockedRebuild:
    """Repairs a new primary, whose clients wait for the affected tables meanwhile.

    Each database changes in one transaction. If the primary fails, the next one therefore finds
    indexes that match the recorded versions.
    """

    def __init__(self, conninfo: str) -> None:
        self._locked = asyncio.Event()
        self.task = asyncio.create_task(self._run(conninfo))
        """After an error, it leaves the database to `reindex`."""
        self.task.add_done_callback(lambda _: self._locked.set())

    async def wait_locked(self) -> None:
        """Return when no client can use an outdated index, or after LOCK_WAIT_S."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LOCK_WAIT_S):
                await self._locked.wait()

    async def _run(self, conninfo: str) -> None:
        with ExitStack() as stack, suppress(ServerError):
            begun = {}
            for session in await _sessions(conninfo):
                stack.callback(session.close)
                with suppress(ServerError):
                    begun[session] = await _lock(session)
                if not begun.get(session):
                    session.close()
            self._locked.set()
            for session, statements in begun.items():
                with closing(session), suppress(ServerError):
                    await _execute(session, statements)


async def _lock(session: PostgresqlSession) -> list[str]:
    """Begin a transaction if a table needs a repair, and return its remaining statements."""
    tables, statements = await _plan(session)
    if not tables:
        return []
    locks = [text for (text,) in await session.query(_LOCKS, [tables])]
    await session.query(_END_READERS, [tables])  # They have remained from the time as a replica.
    await session.query("; ".join(("BEGIN", "SET lock_timeout = 0", *locks)), timeout_s=None)
    return [*statements, "COMMIT"]
