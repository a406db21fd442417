"""Applies `model.retention` to a stanza. The coroutines raise ServerError or OSError.

pgBackRest's retention by time trusts the clock, so it is told how many full backups to keep. It
cannot keep single times, so hamgr removes the backups and the WAL between the weekly points.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Container, Sequence
from contextlib import closing, suppress
from itertools import groupby, zip_longest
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
from hamgr.options import restore_points

CLOCK_REMEDY = "correct the clock, or if it is right, run `hamgr database backup --discard-future`"
_WAL_PATH = re.compile(r"(?m)^[0-9A-F]{16}/[0-9A-F]{24}\S*$")
_WAL_NAME = slice(17, 41)
_AFTER_ALL_WAL = "~"
_WAL_MARGIN = 8
"""A recovery must read a commit after its target, which can be some files after the next backup."""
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


def point_backups(
    backups: Sequence[BackupInfo], damaged: Container[str], start: float, days: int
) -> list[BackupInfo]:
    """Return the backups from which the weekly and monthly points are restored, oldest first."""
    intact = [each for each in backups if not any(label in damaged for label in _needed(each))]
    times = [each.timestamp.stop for each in intact]
    points = restore_points.kept_points(times, start, days)
    return [intact[index] for index in restore_points.last_before(times, points)]


def _needed(backup: BackupInfo) -> tuple[str, ...]:
    return backup.label, *(backup.reference or ())


async def thin_out(repository: Repository, start: float, now: float) -> None:
    """Of all that no restore from `start` on needs, keep only the weekly and monthly points."""
    if (stanza := await repository.read_stanza()) is None:
        return
    backups = stanza.backup
    damaged = await repository.incomplete_backups(backups)
    if (count := fulls_to_keep(backups, damaged, start, now)) == KEEP_ALL:
        return
    fulls = [each for each in backups if each.type == "full"]
    recent = backups[backups.index(fulls[-count]) :]
    replayed = [*point_backups(backups, damaged, start, repository.settings.point_days), *recent]
    kept = {label for each in replayed for label in _needed(each)}
    expired = [each for each in backups if each.label not in kept]
    # Remove the WAL first: the backups mark its ranges, which an interrupted run needs again.
    for version in {each.database.id for each in backups if each not in recent}:
        own = [each for each in backups if each.database.id == version]
        history = stanza.as_of(own[0])
        paths = sorted(_WAL_PATH.findall(await repository.list_archive(history, recurse=True)))
        for path in _expired_wal(paths, own, kept, {each.label for each in replayed}):
            await repository.remove_archived(history, path)
    for backup in reversed(expired):
        await execute(*repository.command, "expire", f"--set={backup.label}", timeout_s=None)


def _expired_wal(
    paths: Sequence[str],
    backups: Sequence[BackupInfo],
    kept: Container[str],
    replayed: Container[str],
) -> list[str]:
    """Return the files and whole directories to delete, of one major version's sorted `paths`.

    A backup in `kept` needs its own WAL. One in `replayed` needs all until the next backup's end.
    """
    names = [path[_WAL_NAME] for path in paths]
    needed = set[str]()
    for backup, following in zip_longest(backups, backups[1:]):
        if backup.label in kept:
            end = backup.archive.stop or _AFTER_ALL_WAL
            if backup.label in replayed:
                end = max(end, (following and following.archive.stop) or _AFTER_ALL_WAL)
            first = bisect_left(names, backup.archive.start or "")
            needed.update(paths[first : bisect_right(names, end) + _WAL_MARGIN])
    expired = []
    for directory, group in groupby(paths, lambda path: PurePosixPath(path).parent.name):
        files = {*group}
        expired += sorted(files - needed) if files & needed else [directory]
    return expired


async def discard_future(repository: Repository, backups: Sequence[BackupInfo], now: float) -> None:
    """Delete the backups with future times, and keep their WAL."""
    labels = [each.label for each in backups if is_future(each.timestamp.start, now)]
    history = f"backup/{repository.stanza}/backup.history"
    try:
        # Remove these backups from pgBackRest's history too: it also compares a new backup's time
        # with its records of deleted backups.
        for path in (await repository.list_names(history, recurse=True)).split():
            if PurePosixPath(path).name.partition(".")[0] in labels:
                await execute(*repository.command, "repo-rm", f"{history}/{path}")
        for label in reversed(labels):
            await execute(*repository.command, "expire", f"--set={label}", timeout_s=None)
    except PgbackrestError as error:
        raise ServerError("cannot delete a backup", f"set another backup.stanza: {error}") from None
