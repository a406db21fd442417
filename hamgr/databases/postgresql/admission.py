"""Finds why a working server refuses clients. hamgr's own sessions are exempt from these causes."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec import DecodeError, json

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.runtime import schema_change
from hamgr.files import write_file
from hamgr.model.database.summary import CONNECTIONS_EXHAUSTED

# The query reports whether a primary is read-only by default, whether its connections are used up,
# whether a session waits for a table lock, the server's own read-only default, and the time. A
# role's setting overrides a database's, which overrides the server's. The first value is false if
# only some databases are read-only, or if an override allows writes: both are usually intended.
_QUERY = """
WITH overrides AS (
    SELECT setrole, setdatabase, split_part(item, '=', 2) ~* '^(on|[ty1])' AS is_on
    FROM pg_db_role_setting, unnest(setconfig) AS item
    WHERE starts_with(item, 'default_transaction_read_only=')
), server AS (
    SELECT current_setting('default_transaction_read_only')::bool AND NOT EXISTS (
        SELECT FROM overrides LEFT JOIN pg_database ON oid = setdatabase
        WHERE pg_get_userbyid(setrole) = session_user OR (setrole = 0 AND datname = 'postgres')
    ) AS is_on
)
SELECT NOT pg_is_in_recovery() AND NOT EXISTS (SELECT FROM overrides WHERE NOT is_on) AND (
        server.is_on OR (
            SELECT bool_and(oid IN (SELECT setdatabase FROM overrides WHERE setrole = 0))
            FROM pg_database WHERE NOT datistemplate AND datname <> 'postgres'
        ) IS TRUE
    ),
    (SELECT count(*) FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend')
        >= current_setting('max_connections')::int
        - current_setting('superuser_reserved_connections')::int
        - coalesce(current_setting('reserved_connections', true)::int, 0),
    EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE wait_event = 'relation'),
    server.is_on, extract(epoch FROM now())::float8
FROM server
"""
_BLOCKER = f"""
SELECT holder.pid, holder.query FROM pg_stat_get_activity(NULL) AS holder
WHERE NOT pg_is_in_recovery() AND holder.pid IN (
    SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_get_activity(NULL)
    WHERE wait_event = 'relation' AND query_start < now() - interval '{schema_change.WAIT_S} s'
) AND holder.pid IN (
    SELECT pid FROM pg_lock_status() WHERE locktype = 'relation' AND mode = 'AccessExclusiveLock'
) ORDER BY holder.xact_start LIMIT 1
"""
_SESSIONS = """
SELECT count(*) FROM pg_stat_activity JOIN pg_roles ON pg_roles.oid = usesysid
WHERE backend_type = 'client backend' AND datname <> 'postgres' AND NOT rolsuper
    AND backend_start BETWEEN to_timestamp(%s) AND to_timestamp(%s)
"""
_STILL_READ_ONLY = (
    "sessions that began while default_transaction_read_only was on may still refuse writes; "
    "end them with `hamgr group restart --database`"
)
_READ_ONLY = (
    "default_transaction_read_only is on; remove it from `parameters` or postgresql.conf, or "
    "reset it with ALTER SYSTEM or ALTER DATABASE"
)


class Refusals(NamedTuple):
    """Why the server refuses the writes and the new connections of ordinary roles, or ""."""

    writes: str = ""
    connections: str = ""
    schema_change: str = ""
    sessions: str = ""


class _Period(NamedTuple):
    """The Unix times between which a session may have inherited the setting."""

    began: float
    ended: float | None = None


class RefusalFinder:
    """Examines one server repeatedly.

    A session keeps the setting that its database had when it began, and a pooler keeps sessions for
    an hour. Writes thus go on failing after `ALTER DATABASE ... RESET`, and no view shows that. The
    period of the setting is kept in a file, because the sessions outlast a restart of the worker.
    """

    def __init__(self) -> None:
        self._checked_at = 0.0
        self._period: _Period | None = None

    async def find(self, session: PostgresqlSession, file: Path) -> Refusals:
        """Ask the server through a session without the option READ_WRITE. Raises ServerError."""
        if not self._checked_at:
            self._period = await run_blocking(lambda: _read(file))
        [(is_read_only, is_full, has_waiters, is_default, now)] = await session.query(_QUERY)
        period = self._period
        if is_read_only and not is_default:
            period = _Period(period.began if period else self._checked_at)
        elif period and period.ended is None:
            period = _Period(period.began, now)
        if period and not is_read_only and await session.query(_SESSIONS, period) == [(0,)]:
            period = None
        if period != self._period:
            await run_blocking(lambda: _write(file, period))
        self._checked_at = now
        self._period = period
        blockers = await session.query(_BLOCKER) if has_waiters else []
        return Refusals(
            _READ_ONLY if is_read_only else "",
            CONNECTIONS_EXHAUSTED if is_full else "",
            next((schema_change.describe(pid, text or "") for pid, text in blockers), ""),
            _STILL_READ_ONLY if period and not is_read_only else "",
        )


def _read(file: Path) -> _Period | None:
    with suppress(OSError, DecodeError):
        return json.decode(file.read_bytes(), type=_Period)
    return None


def _write(file: Path, period: _Period | None) -> None:
    with suppress(OSError):  # A full disk must not hide the refusals.
        if period is None:
            file.unlink()
        else:
            write_file(file, json.encode(period), durable=False)
