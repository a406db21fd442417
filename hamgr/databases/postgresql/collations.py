"""Rebuilds the indexes that another version of glibc or ICU has sorted.

A search in such an index can miss rows (PostgreSQL manual, "ALTER COLLATION", Notes).
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, suppress

from psycopg.conninfo import make_conninfo

from hamgr.databases.postgresql.configuration import EVERY_DATABASE, REPLICATION_USER, ServerFiles
from hamgr.databases.postgresql.programs import FIRST_USER_OID
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.runtime.runtime import exit_if_failed
from hamgr.databases.runtime.system import ServerError

log = logging.getLogger(__name__)

REBUILD_WAIT_S = 10.0
"""How long a promotion waits for the rebuild, so that clients find a small database open."""
ATTEMPTS = 3
"""A rebuild is not repeated for ever, because each attempt can write all indexes to the WAL."""
CHECK_S = 1.0
"""The time between two examinations while a database is closed."""
_EXAMINATION_S = 5.0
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
_IS_AFFECTED = "(indcollation::oid[] && %s::oid[] OR indexprs IS NOT NULL OR indpred IS NOT NULL)"
# An interrupted REINDEX CONCURRENTLY leaves an invalid index whose name has one of these suffixes.
_REPAIRS = f"""
SELECT CASE WHEN indisvalid THEN 'REINDEX INDEX ' ELSE 'DROP INDEX ' END
    || CASE WHEN %s AND NOT indisexclusion THEN 'CONCURRENTLY ' ELSE '' END || oid::regclass
FROM pg_index JOIN pg_class ON oid = indexrelid
WHERE relkind = 'i' AND relpersistence <> 't' AND (indisvalid OR relname ~ '_cc(new|old)[0-9]*$')
AND {_IS_AFFECTED}
ORDER BY indisvalid, indisunique DESC, relpages
"""
# The rebuild of each index reads its whole table. Unlike pg_relation_size, this waits for no lock.
_REPAIR_BYTES = f"""
SELECT coalesce(sum(greatest(relpages, 0)), 0) * current_setting('block_size')::bigint
FROM pg_index JOIN pg_class ON oid = indrelid WHERE indisvalid AND {_IS_AFFECTED}
"""
_DATABASES = """
SELECT datname, datcollversion <> pg_database_collation_actual_version(oid) FROM pg_database
WHERE datallowconn AND datconnlimit > -2 ORDER BY oid DESC
"""
# Such sessions remain from the time as a replica. The port of a Unix socket is -1.
_END_SESSIONS = f"""
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE datname = ANY(%s::text[]) AND backend_type = 'client backend'
AND usename <> '{REPLICATION_USER}' AND (usename <> session_user OR client_port > 0)
"""


def _session_in(conninfo: str, database: str) -> closing[PostgresqlSession]:
    return closing(PostgresqlSession(make_conninfo(conninfo, dbname=database)))


async def each_database(conninfo: str) -> AsyncIterator[PostgresqlSession]:
    """Yield a session in each database that admits one. Raises ServerError."""
    with closing(PostgresqlSession(conninfo)) as session:
        databases = await session.query(_DATABASES)
    for name, _ in databases:
        with _session_in(conninfo, name) as session:
            yield session


async def reindex(session: PostgresqlSession, *, is_upgrading: bool) -> None:
    """Repair the session's database. Raises ServerError.

    Except during an upgrade, clients can go on writing.
    """
    plan = await _plan(session, is_upgrading=is_upgrading, is_concurrent=not is_upgrading)
    await _execute(session, *plan)


async def pending_rebuild(session: PostgresqlSession) -> tuple[int, list[str]]:
    """Return about how many bytes a repair of the session's database would read, or 0.

    Also return the statements that record the new versions afterwards. Raises ServerError.
    """
    if not (outdated := await session.query(_OUTDATED, [False])):
        return 0, []
    [(size,)] = await session.query(_REPAIR_BYTES, [[oid for oid, _ in outdated]])
    return size, [text for _, text in outdated]


async def _plan(
    session: PostgresqlSession, *, is_upgrading: bool = False, is_concurrent: bool = False
) -> tuple[list[str], list[str]]:
    """Return the statements that repair the indexes, and those that record the new versions."""
    if not (outdated := await session.query(_OUTDATED, [is_upgrading], None)):
        return [], []
    repairs = await session.query(_REPAIRS, [is_concurrent, [oid for oid, _ in outdated]], None)
    return [text for (text,) in repairs], [text for _, text in outdated]


async def _execute(session: PostgresqlSession, repairs: list[str], records: list[str]) -> None:
    for statement in (*repairs, *records):
        log.info("a collation has a new version, so hamgr runs %s", statement)
        await session.query(statement, timeout_s=None)


class IndexRebuild:
    """Keeps each database of a new primary closed to clients while it has an outdated index.

    Unlike a lock, that waits for no prepared transaction, and outlasts an error and the worker.
    """

    def __init__(
        self, files: ServerFiles, close: Callable[[tuple[str, ...]], Awaitable[None]]
    ) -> None:
        """`close` sets `RoleSettings.closed`, and returns when the server has reloaded."""
        self._files = files
        self._close = close
        self._task: asyncio.Task[None] | None = None
        self._error = ""

    @property
    def is_running(self) -> bool:
        """Whether a task works on the closed databases."""
        return self._task is not None and not self._task.done()

    @property
    def problem(self) -> str:
        """Why clients cannot connect, with the remedy, or ""."""
        if not self.is_running:
            return ""
        names = ", ".join(self._files.role.closed[:3]) or "every database"
        state = self._error or "hamgr rebuilds them, after any prepared transactions have ended"
        return (
            f"{names} is closed until its indexes match this node's collations ({state}); see "
            "docs/how-to/upgrade.md"
        )

    async def begin(self, session: PostgresqlSession) -> None:
        """Close the outdated databases, and begin to repair them. Raises ServerError, OSError."""
        await self._close_outdated(session)
        if self._files.role.closed:
            self._task = asyncio.create_task(self._run())
            self._task.add_done_callback(exit_if_failed)

    async def wait(self) -> None:
        """Return when all databases are open, or after REBUILD_WAIT_S."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=REBUILD_WAIT_S)

    def reset(self) -> None:
        """Forget a server that has stopped."""
        if self._task is not None:
            self._task.cancel()
        self._task = None
        self._error = ""

    async def _run(self) -> None:
        """After the last attempt, go on looking for a repair by the operator."""
        attempts = Counter({EVERY_DATABASE: ATTEMPTS})
        while True:
            for name in self._files.role.closed:
                attempts[name] += 1
                if attempts[name] <= ATTEMPTS:
                    await self._rebuild(name)
            connection = _session_in(self._files.local_conninfo, "postgres")
            with connection as session, suppress(ServerError, OSError):
                await self._close_outdated(session)
            if not self._files.role.closed:
                return
            await asyncio.sleep(CHECK_S)

    async def _rebuild(self, database: str) -> None:
        """Use one transaction, so that the next primary's indexes match the recorded versions."""
        try:
            with _session_in(self._files.local_conninfo, database) as session:
                await session.query("BEGIN; SET lock_timeout = 0")
                await _execute(session, *await _plan(session))
                await session.query("COMMIT", timeout_s=None)
        except ServerError as error:
            log.warning("cannot rebuild the indexes of the database %s: %s", database, error)
            self._error = f"the rebuild has failed: {error}"

    async def _close_outdated(self, session: PostgresqlSession) -> None:
        try:
            databases = await session.query(_DATABASES)
            names = [row[0] for row in databases if await self._is_outdated(*row)]
            await self._close(tuple(names))
            if names:
                await session.query(_END_SESSIONS, [names])
        except ServerError as error:
            self._error = f"they cannot be examined: {error}"
            await self._close(self._files.role.closed or (EVERY_DATABASE,))

    async def _is_outdated(self, database: str, has_other_default: bool | None) -> bool:
        conninfo = self._files.local_conninfo
        with _session_in(conninfo, database) as session, suppress(ServerError, TimeoutError):
            async with asyncio.timeout(_EXAMINATION_S):
                repairs, _ = await _plan(session)
            return bool(repairs)
        # A lack of free connections must not close a database that shows no sign of a change.
        return bool(has_other_default) or database in self._files.role.closed
