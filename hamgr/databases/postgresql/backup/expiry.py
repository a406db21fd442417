"""Applies `model.retention` to a stanza. The coroutines raise ServerError or OSError.

pgBackRest's retention by time trusts the clock, so it is told how many full backups to keep.
"""

from collections.abc import Container, Sequence
from contextlib import closing, suppress
from pathlib import PurePosixPath

from msgspec import DecodeError, Struct, json
from psycopg.conninfo import make_conninfo

from hamgr.databases.postgresql.pgbackrest.repository import (
    BackupInfo,
    PgbackrestError,
    Repository,
    execute,
)
from hamgr.databases.postgresql.pgbackrest.settings import KEEP_ALL
from hamgr.databases.postgresql.programs import FIRST_USER_OID
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.runtime.system import ServerError
from hamgr.model.retention import ContentCount, expired_count, is_future

CLOCK_REMEDY = "correct the clock, or if it is right, run `hamgr database backup --discard-future`"
_QUERY_S = 60.0
_ANALYZE_S = 1800
_DATABASES = (
    "SELECT datname FROM pg_database "
    "WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2"
)
_ROWS = (
    "SELECT coalesce(sum(greatest(reltuples, 0)::bigint), 0) FROM pg_class "
    f"WHERE relkind = 'r' AND relpersistence = 'p' AND oid >= {FIRST_USER_OID}"
)
"""It omits unlogged tables, because each failover empties them."""


class DatedCount(Struct, frozen=True):
    """The rows at the Unix time of a backup."""

    time: float
    content: ContentCount


async def count_rows(conninfo: str) -> dict[str, int]:
    """Return the approximate number of rows in each database.

    The size of the files would not show a DELETE. A query of a table could run its owner's
    functions as the superuser, whereas ANALYZE runs them as the owner, and reads only a sample.
    """
    with closing(PostgresqlSession(conninfo)) as session:
        databases = await session.query(_DATABASES, timeout_s=_QUERY_S)
    counts = {}
    for (name,) in databases:
        with closing(PostgresqlSession(make_conninfo(conninfo, dbname=name))) as session:
            # If ANALYZE fails or takes too long, use the estimates that autovacuum has left.
            with suppress(ServerError):
                await session.query(f"SET statement_timeout = '{_ANALYZE_S}s'")
                await session.query("ANALYZE (SKIP_LOCKED)", timeout_s=None)
            [(rows,)] = await session.query(_ROWS, timeout_s=_QUERY_S)
        counts[name] = int(rows)
    return counts


async def read_counts(repository: Repository) -> list[DatedCount]:
    """Return the stored counts, in order of writing."""
    text = await repository.read_plain(_path(repository))
    try:
        return json.decode(text or "[]", type=list[DatedCount])
    except DecodeError:
        raise ServerError(
            f"{_path(repository)} in the repository is damaged", "delete it"
        ) from None


async def write_counts(repository: Repository, counts: Sequence[DatedCount]) -> None:
    """Replace the stored counts."""
    await repository.write_plain(_path(repository), json.encode(counts))


def _path(repository: Repository) -> str:
    return f"hamgr/{repository.stanza}.rows"


def fulls_to_keep(
    backups: Sequence[BackupInfo], damaged: Container[str], start: float, now: float
) -> int:
    """Return how many of the newest full backups the restores from `start` on need, or KEEP_ALL."""
    fulls = [each for each in backups if each.type == "full"]
    intact = [each for each in fulls if each.label not in damaged]
    if not intact or intact[0].timestamp.stop >= start:
        return KEEP_ALL
    oldest = intact[expired_count([each.timestamp.stop for each in intact], start, now)]
    return len(fulls) - fulls.index(oldest)


async def discard_future(repository: Repository, backups: Sequence[BackupInfo], now: float) -> None:
    """Delete the backups with future times, and keep their WAL."""
    labels = [each.label for each in backups if is_future(each.timestamp.start, now)]
    history = f"backup/{repository.stanza}/backup.history"
    try:
        # Remove these backups from pgBackRest's history too: it also compares a new backup's time
        # with its records of deleted backups.
        for path in (await execute(*repository.command, "repo-ls", "--recurse", history)).split():
            if PurePosixPath(path).name.partition(".")[0] in labels:
                await execute(*repository.command, "repo-rm", f"{history}/{path}")
        for label in reversed(labels):
            await execute(*repository.command, "expire", f"--set={label}", timeout_s=None)
    except PgbackrestError as error:
        raise ServerError("cannot delete a backup", f"set another backup.stanza: {error}") from None
