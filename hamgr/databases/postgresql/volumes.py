"""The directories that make up a database, and the space on their file systems.

The functions that are not coroutines block, and raise OSError.
"""

import os
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamgr.databases.postgresql import segments
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.runtime.system import ServerError

WAL = "pg_wal"
MB = 1 << 20
RESERVE = 64 * MB
"""The space that a rewind or copy must leave free on each file system."""
RETENTION_MIN = 128 * MB
RETENTION_MAX = 10240 * MB
CHECK_FILE = "pgsql_tmp.hamgr"
"""pg_basebackup, pg_rewind and pg_checksums skip files with this prefix."""
_LISTING_TIMEOUT_S = 120.0
_FILES = """
WITH RECURSIVE files (path, size, isdir) AS (
    SELECT '.' COLLATE "C", 0::bigint, true
    UNION ALL
    SELECT path || '/' || name, file.size, file.isdir
    FROM (SELECT path FROM files WHERE isdir OFFSET 0) AS parent,
        pg_ls_dir(path, true, false) AS name, pg_stat_file(path || '/' || name, true) AS file
    WHERE name NOT IN ('lost+found', 'pgsql_tmp')
)
"""
_SIZES = f"""{_FILES}
SELECT coalesce(substring(path FROM '^./(pg_wal/[^/]+|pg_tblspc/[^/]+)'), ''), sum(size)::bigint
FROM files WHERE NOT isdir GROUP BY 1
"""
# pg_rewind reads neither these paths nor empty files, which include sockets and pipes.
_OPEN_ALL = f"""{_FILES}
SELECT count(pg_read_binary_file(path, 0, 0, true)) FROM files WHERE NOT isdir AND size > 0
AND path !~ '/pgsql_tmp|^./pg_(dynshmem|notify|replslot|serial|snapshots|stat_tmp|subtrans)/'
"""


class Inventory(NamedTuple):
    """What a source has."""

    sizes: dict[str, int]
    """The bytes in each "pg_tblspc/OID" and "pg_wal/FILE", and under "" those of all the rest."""
    tablespaces: dict[str, Path]
    """The location of each "pg_tblspc/OID"."""
    version: int


async def read_inventory(conninfo: str, *, open_files: bool = False) -> Inventory:
    """Ask a source for its inventory, with the privileges of pg_rewind.

    Raises ServerError; with `open_files` also if the source cannot read one of its files.
    """
    session = PostgresqlSession(f"{conninfo} options='-c statement_timeout=0 -c jit=off'")
    try:
        [(version,)] = await session.query("SHOW server_version_num")
        sizes = await session.query(_SIZES, timeout_s=_LISTING_TIMEOUT_S)
        if open_files:
            await session.query(_OPEN_ALL, timeout_s=_LISTING_TIMEOUT_S)
        rows = await session.query("SELECT oid, pg_tablespace_location(oid) FROM pg_tablespace")
    finally:
        session.close()
    tablespaces = {f"pg_tblspc/{oid}": Path(path) for oid, path in rows if path.startswith("/")}
    return Inventory({part: size for part, size in sizes}, tablespaces, int(version) // 10000)


def linked(data: Path) -> dict[str, Path]:
    """Return the targets of the links "pg_wal" and "pg_tblspc/OID" that leave a data directory."""
    links = (data / WAL, *data.glob("pg_tblspc/*"))
    targets = {str(link.relative_to(data)): link.resolve() for link in links if link.is_symlink()}
    return {link: path for link, path in targets.items() if not path.is_relative_to(data)}


def check_files(data: Path) -> Iterator[Path]:
    """Yield the files for the disk test, first that of the WAL. This raises no error.

    A tablespace has its file beside the version's directory, where DROP TABLESPACE ignores it.
    """
    yield from (data / directory / CHECK_FILE for directory in (WAL, "global"))
    with suppress(OSError):
        yield from (link / CHECK_FILE for link in sorted((data / "pg_tblspc").iterdir()))


def contents(link: str, location: Path, version: object) -> list[Path]:
    """Return the entries of a linked directory that belong to a database of a major version."""
    if link != WAL:
        return list(location.glob(f"PG_{version}_" + "[0-9]" * 9))
    directories = (location / "archive_status", location / "summaries")
    return [*segments.archivable(location), *filter(Path.exists, directories)]


def walk(directory: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the path and status of everything below a directory, without following links."""
    try:
        entries = list(os.scandir(directory))
    except (FileNotFoundError, PermissionError):
        return
    for entry in entries:
        try:
            yield entry.path, entry.stat(follow_symlinks=False)
        except FileNotFoundError:
            continue
        if entry.is_dir(follow_symlinks=False):
            yield from walk(Path(entry.path))


def size(path: Path) -> int:
    """Return the bytes in a file or directory, or 0 if it is missing."""
    return path.stat().st_size if path.is_file() else sum(each.st_size for _, each in walk(path))


def require_space(purpose: str, needs: Iterable[tuple[Path, int]]) -> None:
    """Raise ServerError unless all the directories can grow by their numbers of bytes."""
    first: dict[int, Path] = {}
    totals: Counter[Path] = Counter()
    for path, needed in needs:
        existing = next(each for each in (path, *path.parents) if each.is_dir())
        totals[first.setdefault(existing.stat().st_dev, existing)] += max(0, needed)
    for path, needed in totals.items():
        if (free := shutil.disk_usage(path).free) < needed + RESERVE:
            raise ServerError(
                f"{purpose} needs {(needed + RESERVE) // MB} MB on the disk of {path}, but only "
                f"{free // MB} MB are free",
                "free some space",
            )


def archive_budget(room: int, max_wal_size: int) -> int:
    """Return the bytes of unarchived WAL that fit if WAL can grow to `room` bytes."""
    return max(RETENTION_MIN, min(room // 2, room - max_wal_size - RESERVE))


def wal_retention(room: int, max_wal_size: int) -> int:
    """Return the bytes that slots may retain, if pg_wal can grow to `room` bytes.

    PostgreSQL applies the limit only at checkpoints, so pg_wal can exceed it by `max_wal_size`.
    """
    return min(archive_budget(room, max_wal_size), RETENTION_MAX)
