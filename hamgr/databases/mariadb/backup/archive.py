"""Stores a member's backups and logs with restic. Methods raise ServerError or OSError."""

import asyncio
import fcntl
import math
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import ValidationError, convert, json
from msgspec.structs import asdict, replace

from hamgr.adapters import restic
from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.backup.monitor import DISAPPEARED, describe_foreign, require_original
from hamgr.databases.backup.programs import TIMEOUT_S, execute
from hamgr.databases.backup.scratch import scratch_directory
from hamgr.databases.bootstrap import transactions
from hamgr.databases.mariadb import binlog, checks, state
from hamgr.databases.mariadb.backup.catalog import ArchiveEntry, SnapshotCatalog
from hamgr.databases.mariadb.directory import WORK
from hamgr.databases.mariadb.options import BINARY_LOG
from hamgr.databases.mariadb.session import MariadbSession
from hamgr.databases.mariadb.settings import MariadbSettings, parse
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError
from hamgr.files import write_file

KEPT_S = 600
"""How long archived logs are kept. This covers the difference of the members' clocks."""
RESTORED = "restored-"
"""Each restore adds a transaction whose source has this prefix."""
SERVICE_FILE = "service.json"
_SLOWEST_BYTES_PER_S = 100_000
_POLL_S = 0.2
_MARKER = (
    "BEGIN NOT ATOMIC START TRANSACTION; INSERT hamgr.archive VALUES (%s, 0); "
    "DELETE FROM hamgr.archive WHERE id = %s; COMMIT; END"
)
"""It leaves no row, because a dump would repeat the marker."""


class Ancestry(NamedTuple):
    """What the local member's data descends from."""

    history: str
    ancestors: str

    @property
    def restores(self) -> tuple[str, ...]:
        """The sources that restores have added."""
        return tuple(
            each for each in transactions.sources(self.ancestors) if each.startswith(RESTORED)
        )

    def foreign_histories(self, catalog: SnapshotCatalog) -> set[str]:
        """Return the histories in a repository that another cluster has written."""
        found = {each.history for each in catalog.entries} - {self.history}
        return {each for each in found if each not in self.ancestors}


class LogArchive:
    """The repository of a service with a `backup` table."""

    def __init__(self, configure: Configure) -> None:
        self.settings = parse(configure.settings)
        self._configure = configure
        self.data = Path(self.settings.data_directory)
        if (table := self.settings.backup) is None:
            raise ServerError("the service has no `backup` table", "add one to the configuration")
        for key, path in table.secret_files.items():
            if key not in configure.secrets:
                raise ServerError(f"cannot read {path} (backup.{key})", "see `hamgr doctor`")
        name = f"mariadb/{table.stanza_name(configure.cluster, configure.name)}"
        self.table = table
        self.restic = restic.Restic(table, configure.secrets, name, self.data / WORK / "cache")

    @classmethod
    def load(cls, directory: Path) -> "LogArchive":
        """Return the archive that `publish` has described."""
        return cls(json.decode((directory / SERVICE_FILE).read_bytes(), type=Configure))

    def publish(self) -> None:
        """Describe the archive for the jobs."""
        content = json.encode(replace(self._configure, keys=(b"",)))
        write_file(self.settings.run_directory / SERVICE_FILE, content, durable=False)

    async def run(self, *arguments: object, directory: Path | str = "/", **options: Any) -> str:
        """Run restic in a directory, and return its output. The options are those of `execute`."""
        argv = ("env", "-C", directory, *self.restic.command(*arguments))
        options |= {"environment": self.restic.environment}
        options |= {"error": lambda output, _: self.restic.error(output)}
        try:
            return await execute(*argv, **options)
        except restic.LockedRepository:
            await run_blocking(self.restic.remove_stale_locks)
            return await execute(*argv, **options)

    async def read(self) -> SnapshotCatalog:
        """List the repository without changing it. Raises MissingRepository."""
        text = await self.run("snapshots", "--no-lock", "--json")
        entries = []
        for snapshot in restic.decoded(text, list[restic.ResticSnapshot]):
            tags = {
                name: value
                for name in ArchiveEntry.__struct_fields__
                if (value := snapshot.value(name))
            }
            # Skip a snapshot with other tags: hamgr has not written it.
            with suppress(ValidationError):
                entries.append(convert(tags | {"id": snapshot.id}, ArchiveEntry, strict=False))
        return SnapshotCatalog(entries)

    async def store(self, entry: ArchiveEntry, directory: Path) -> None:
        """Store the contents of a directory."""
        # A recovery compares the site with that of the application's files (rule 28.7).
        values = asdict(entry) | {"site": self.table.site}
        tags = restic.tag_options(**{k: v for k, v in values.items() if v})
        limit_s = TIMEOUT_S + entry.size / _SLOWEST_BYTES_PER_S
        await self.run(
            "backup", "-q", "--force", *tags, ".", directory=directory, timeout_s=limit_s
        )

    async def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        """Run a statement in the cluster. It waits for schema changes."""

        def query() -> list[tuple[Any, ...]]:
            with closing(MariadbSession(self.settings, None, is_local=False)) as session:
                return state.write(session, statement, *values)

        return await run_blocking(query)

    def ancestry(self) -> Ancestry:
        """Return the ancestry of the member's data. Blocks."""
        with closing(MariadbSession(self.settings)) as session:
            if not (member := state.read(session)).is_ready:
                raise ServerError("the member is not in a primary component")
            return Ancestry(member.history, state.ancestors(session, member.history))

    def was_used(self) -> bool:
        """Return whether the cluster has archived to this location. Blocks."""
        with closing(MariadbSession(self.settings)) as session:
            return str(self.table.checksum) in state.archived(session)

    def require_logs(self) -> None:
        """Raise ServerError unless the server writes the binary log. Blocks."""
        with closing(MariadbSession(self.settings)) as session:
            if not session.query("SELECT 1 WHERE @@log_bin_basename LIKE %s", f"%/{BINARY_LOG}"):
                raise ServerError(
                    "archiving needs a restart", "run `hamgr group restart GROUP --database`"
                )

    @asynccontextmanager
    async def locked(self, *, after_others: bool = False) -> AsyncIterator[None]:
        """Exclude this node's other writers of logs. `after_others` lets a waiting one pass."""
        if after_others:
            await asyncio.sleep(2 * _POLL_S)
        with open(self.settings.run_directory / "archive-lock", "w") as lock:  # noqa: ASYNC230
            while True:
                with suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                await asyncio.sleep(_POLL_S)
            yield

    async def read_own(self) -> SnapshotCatalog:
        """Like `read`, but refuse the repository of another cluster. Each writer calls this."""
        require_original(self._configure, self.table)
        catalog = await self.read()
        if (await run_blocking(self.ancestry)).foreign_histories(catalog):
            has_data = await self.query(checks.HAS_DATA, self.settings.user)
            raise ServerError(describe_foreign(is_served=bool(has_data)))
        return catalog

    async def create(self) -> None:
        """Create the repository, unless the cluster has used one at its location."""
        if await run_blocking(self.was_used):
            raise ServerError(DISAPPEARED.format(self.table.repository))
        await run_blocking(self.restic.create)

    async def store_logs(self, *, is_final: bool = False) -> tuple[SnapshotCatalog, ArchiveEntry]:
        """Commit a marker on the writer, and archive the logs that lead to it from the repository.

        Return the resulting catalog and the new entry. That has no `start`, and is not stored, if
        this member's logs do not reach back to the repository's.
        """
        await run_blocking(self.require_logs)
        async with self.locked():
            catalog = await self.read_own()
            history = (await run_blocking(self.ancestry)).history
            now = int(time.time())
            entry = ArchiveEntry(
                end=binlog.new_marker(), time=now, history=history, era=catalog.era_at(now, history)
            )
            await self.query(_MARKER, entry.end, entry.end)
            if (end := await run_blocking(lambda: binlog.locate(self.data, entry.end))) is None:
                raise ServerError("cannot read the binary log", "remove the option encrypt_binlog")
            if start := await run_blocking(lambda: self._start(catalog, history, end)):
                with scratch(self.settings, "logs") as directory:
                    size = await run_blocking(lambda: binlog.collect(start[1], end.file, directory))
                    entry = replace(entry, start=start[0], size=size, is_final=is_final)
                    await self.store(entry, directory)
                catalog = SnapshotCatalog([*catalog.entries, entry])
            # Record up to when the logs are archived. If none were stored, record 0 to keep them
            # all: a running backup may need any of them.
            until = entry.time if start else 0
            await self.query("REPLACE hamgr.archive VALUES (%s, %s)", self.table.checksum, until)
        return catalog, entry

    def _start(
        self, catalog: SnapshotCatalog, history: str, end: binlog.LogPosition
    ) -> tuple[str, Path] | None:
        """Return the marker at which the next logs begin, and its file."""
        # Continue only the logs of the same history. A new history follows each standalone run of
        # the server, whose changes are in no log.
        stored = {each.end for each in catalog.entries if each.history == history}
        for name, at in binlog.markers(self.data) if stored else ():
            if name in stored:
                # Within one log file, begin where the last snapshot began. The new snapshot then
                # replaces it, and a restore needs only one for each file.
                last = catalog.logs.get(name)
                first = binlog.locate(self.data, last.start) if last and not last.is_final else None
                return (last.start if last and first and first.file == end.file else name), at.file
        return None


def scratch(settings: MariadbSettings, purpose: str) -> AbstractContextManager[Path]:
    """Yield an empty directory for "logs", "restore", "backup" or "drill". Blocks."""
    path = Path(settings.data_directory, WORK, purpose)
    path.parent.mkdir(0o700, exist_ok=True)
    if purpose in ("backup", "drill") and settings.backup and settings.backup.drill_directory:
        path = Path(settings.backup.drill_directory, f"hamgr-{purpose}-{settings.port}")
    return scratch_directory(path, settings.run_directory / f"{purpose}-lock")


def free_space(settings: MariadbSettings) -> None:
    """Remove what killed jobs have left, and purge the logs that are archived. Blocks.

    Other logs are purged while they are larger than the free space, so they cannot fill the disk.
    """
    data = Path(settings.data_directory)
    for purpose in ("logs", "restore", "backup", "drill"):
        if (path := data / WORK / purpose).exists():
            lock = settings.run_directory / f"{purpose}-lock"
            with suppress(BlockingIOError), scratch_directory(path, lock, wait=False):
                pass
    logs = binlog.files(data)
    if len(logs) < 2:
        return
    with closing(MariadbSession(settings)) as session:
        until = math.inf
        if settings.backup:
            until = state.archived(session).get(str(settings.backup.checksum), 0)
        statuses = [each.stat() for each in logs]
        count = 0
        excess = (sum(each.st_size for each in statuses) - shutil.disk_usage(data).free) / 2
        while count < len(logs) - 1 and (excess > 0 or statuses[count].st_mtime < until - KEPT_S):
            excess -= statuses[count].st_size
            count += 1
        if count:
            session.query("PURGE BINARY LOGS TO %s", logs[count].name)
