"""Lists, checks and restores backups for `replicated.backup_tasks`."""

import asyncio
import math
import time
from contextlib import AbstractContextManager, closing, suppress
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.backup.monitor import require_original
from hamgr.databases.backup.scratch import claim_directory
from hamgr.databases.postgresql import programs, rebuild, volumes
from hamgr.databases.postgresql.archive_state import HAS_COPIED, ArchiveState
from hamgr.databases.postgresql.backup import recovery as recoveries
from hamgr.databases.postgresql.backup.catalog import Catalog, describe, merge_periods
from hamgr.databases.postgresql.backup.monitor import ARCHIVE_WAIT_S, BackupMonitor, archive_commit
from hamgr.databases.postgresql.backup.recovery import AUTO_FILE, SAVED_AUTO_FILE, BackupRecovery
from hamgr.databases.postgresql.backup.upgrade import Conversion
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.layout import PREDECESSOR_FILE
from hamgr.databases.postgresql.repairs import Repairs
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.postgresql.timelines import Lineage, timeline_of
from hamgr.databases.postgresql.volumes import WAL, Inventory
from hamgr.databases.promotion.model import Convert
from hamgr.databases.runtime.backup_tasks import (
    FOREIGN,
    LISTED_MAX,
    OLD_SITE_RUNS,
    Progress,
    Release,
)
from hamgr.databases.runtime.server_thread import ServerThread
from hamgr.databases.runtime.system import ServerError
from hamgr.files import make_directory, sync_directory, write_file
from hamgr.model.database.backups import Task, TaskKind, TaskResult

_CONFIG_FILES = ("postgresql.conf", "pg_hba.conf", "pg_ident.conf", AUTO_FILE)


class PostgresBackups:
    """Implements `replicated.backup_tasks.Backups`."""

    def __init__(
        self, files: ServerFiles, state: ArchiveState, monitor: BackupMonitor, repairs: Repairs
    ) -> None:
        self._files = files
        self._layout = files.layout
        self._state = state
        self._monitor = monitor
        self._repairs = repairs
        self._copy_thread: ServerThread | None = None
        self._conversion: Conversion | None = None
        self._predecessor = b""
        """The stanza's current entry, as the last task has found it."""

    def staging_reserved(self) -> AbstractContextManager[None]:
        """Keep repairs from using the staging area."""
        return self._repairs.staging_reserved()

    async def execute(self, task: Task, progress: Progress) -> TaskResult:
        """Execute a task that leaves the database alone. Raises ServerError or OSError."""
        if task.kind is TaskKind.COPY:
            # Use a separate thread: the copy's disk may hang, which must not delay the observation
            # of the database.
            self._copy_thread = self._copy_thread or ServerThread()
            return await self._copy_thread.run(self._copy(task, progress))
        if task.kind is TaskKind.IGNORE:
            await self._ignore(task)
            return TaskResult()
        catalog = await self._read_catalog(task)
        chains = []
        listed = []
        if task.kind is TaskKind.CHECK:
            recovery = await self._prepare(task, catalog)
            await self._plan(recovery)
            chains = [recovery.chain]
            listed = [recovery.chain.backup]
        else:
            for backup in {each.database.id: each for each in catalog.stanza.backup}.values():
                history = await catalog.as_of(backup)
                if history.programs.exists():
                    chains += await history.chains(self._state)
                listed += history.backups
        return TaskResult(
            backups=tuple(map(describe, listed[-LISTED_MAX:])),
            periods=merge_periods(chains)[-LISTED_MAX:],
            is_foreign=await self._is_foreign(catalog),
        )

    async def stage(
        self, task: Task, used_timeline: int, progress: Progress, release: Release
    ) -> int:
        """Prepare data for `Install`, and return its timeline. Raises ServerError or OSError."""
        layout = self._layout
        catalog = await self._read_catalog(task)
        recovery = await self._prepare(task, catalog)
        is_foreign = await self._is_foreign(catalog)
        if is_foreign and not task.is_old_site_down:
            raise ServerError(FOREIGN)
        async with self._repairs.lock:
            locations = await self._plan(recovery)
            links = {link: path / rebuild.STAGED for link, path in locations.items()}
            used_timeline = max(
                used_timeline, catalog.newest_timeline, recovery.catalog.newest_timeline
            )
            await run_blocking(lambda: rebuild.discard_staging(layout, locations.values()))
            try:
                await run_blocking(lambda: make_directory(layout.staging))
                await recovery.run(layout.staging, links, progress, used_timeline=used_timeline)
                await run_blocking(lambda: self._complete_staging(is_foreign))
                write_file(layout.staging / PREDECESSOR_FILE, catalog.stanza.key)
                await release()
                if is_foreign:
                    await self._require_unchanged(catalog)
                # Archive the last commits first, so that a later restore can undo this one.
                await self._archive_latest()
                control = await programs.ControlData.read(recovery.catalog.programs, layout.staging)
                return control.timeline
            except BaseException:
                with suppress(OSError):
                    await run_blocking(lambda: rebuild.discard_staging(layout, locations.values()))
                raise

    async def rehearse_upgrade(self, task: Task, progress: Progress) -> TaskResult:
        """Upgrade a copy of the running server. Raises ServerError or OSError."""
        if self._layout.version == task.version:
            return TaskResult()
        conversion = Conversion(self._files, task.version, progress)
        async with self._repairs.lock:
            await conversion.check()
            return TaskResult(pause_s=await conversion.rehearse())

    async def prepare_upgrade(self, task: Task, progress: Progress, release: Release) -> None:
        """Do what can precede the primary's stop. Raises ServerError or OSError."""
        files = self._files
        self._conversion = Conversion(files, task.version, progress)
        await self._conversion.check()
        stanza = files.settings.backup and await files.repository().read_stanza()
        self._predecessor = stanza.key if stanza else b""
        with closing(PostgresqlSession(files.local_conninfo)) as session:
            await session.query("CHECKPOINT", timeout_s=None)
        await release()
        await self._archive_latest()

    async def convert(self, action: Convert) -> None:
        """Perform the action that follows `prepare_upgrade`. Raises ServerError or OSError."""
        assert self._conversion is not None
        async with self._repairs.lock:
            await self._conversion.stage(action.timeline)
            write_file(self._layout.staging / PREDECESSOR_FILE, self._predecessor)

    async def _ignore(self, task: Task) -> None:
        require_original(self._files.service, self._files.repository().settings)
        catalog = await self._read_catalog(task)
        number = task.timeline
        if number not in catalog.timelines:
            raise ServerError(f"timeline {number} is not in the repository, or is already ignored")
        lineage = await catalog.lineage(number)
        local = await run_blocking(lambda: Lineage.read(self._layout.data / WAL, number))
        # Only a cluster that has used the repository may ignore the newest timeline against its
        # recorded owner: no other can know that the site which wrote it was a test.
        may_overrule = self._monitor.has_used(catalog.repository) and number == max(
            catalog.timelines
        )
        if lineage == local or (catalog.owners.get(lineage.key) and not may_overrule):
            raise ServerError(f"timeline {number} is the database's own", "see `hamgr status`")
        await catalog.record_owner(lineage, is_own=False)

    async def _archive_latest(self) -> None:
        if self._state.own.get(HAS_COPIED):
            with (
                suppress(ServerError),
                closing(PostgresqlSession(self._files.local_conninfo)) as session,
            ):
                await archive_commit(session, self._layout.data / WAL, ARCHIVE_WAIT_S)
                await self._monitor.tablespaces.check(session)

    async def _read_catalog(self, task: Task) -> Catalog:
        repository = self._files.repository()
        if task.target is not None and 0 < (early_s := int(task.target) + 1 - time.time()) <= 1:
            # Wait until the target's second is over: a recoverable period ends at a whole second,
            # and would not contain the target yet.
            await asyncio.sleep(early_s)
        is_recent = task.kind is TaskKind.RESTORE and not self._monitor.has_archived(task.target)
        if is_recent or task.kind in (TaskKind.LIST, TaskKind.CHECK):
            await self._archive_latest()
        return await Catalog.read(repository, self._layout.bin)

    async def _prepare(self, task: Task, catalog: Catalog | None = None) -> BackupRecovery:
        """Choose the backup. One from before an upgrade brings the former version back."""
        catalog = catalog or await self._read_catalog(task)
        earlier = [b for b in catalog.stanza.backup if b.timestamp.stop < (task.target or math.inf)]
        for backup in [each for each in earlier if task.backup in ("", each.label)][-1:]:
            catalog = await catalog.as_of(backup)
        if not (catalog.programs / "postgres").exists():
            version = catalog.stanza.db[-1].version
            raise ServerError(
                f"the backups of that time need PostgreSQL {version}",
                f"install postgresql-{version} on all nodes, or choose a time after the upgrade",
            )
        restored = await run_blocking(self._last_restore)
        chain = await catalog.choose(self._state, task.target, task.backup, restored)
        return BackupRecovery(self._files, catalog, chain, task.target)

    def _last_restore(self) -> int:
        """The local data may come from a restore that has not reached the repository yet."""
        wal = self._layout.data / WAL
        with suppress(OSError, ValueError):
            return Lineage.read(wal, timeline_of(max(wal.glob("*.history")).name)).last_restore
        return 0

    async def _is_foreign(self, catalog: Catalog) -> bool:
        try:
            with closing(PostgresqlSession(self._files.local_conninfo)) as session:
                primary = await self._monitor.read_primary(session)
        except ServerError:
            return not self._monitor.has_used(catalog.repository)
        return await self._monitor.is_foreign(catalog, primary)

    async def _require_unchanged(self, catalog: Catalog) -> None:
        before = catalog.segments
        await catalog.refresh()
        if catalog.segments.keys() - before.keys():
            raise ServerError(OLD_SITE_RUNS)

    async def _plan(self, recovery: BackupRecovery) -> dict[str, Path]:
        """Return the location of each link, and check the space."""
        layout = self._layout
        tablespaces = await recovery.tablespaces()
        version = int(recovery.catalog.stanza.db[-1].version)

        def plan() -> dict[str, Path]:
            # Estimate each tablespace by its present size: pgBackRest reports only a backup's
            # total.
            own = volumes.linked(layout.data)
            sizes = {link: volumes.size(own[link]) for link in tablespaces if link in own}
            is_known = len(sizes) == len(tablespaces)
            sizes[""] = recovery.needed_bytes - sum(sizes.values()) if is_known else 0
            inventory = Inventory(sizes, tablespaces, version)
            return rebuild.plan(layout, inventory, keep=True, purpose="the restore")

        return await run_blocking(plan)

    def _complete_staging(self, is_foreign: bool) -> None:
        """Give the staged data the present configuration, and mark it as a replica's."""
        data = self._layout.data
        staging = self._layout.staging
        (staging / SAVED_AUTO_FILE).rename(staging / AUTO_FILE)
        for name in _CONFIG_FILES:
            if (data / name).exists() and not (is_foreign and (staging / name).exists()):
                write_file(staging / name, (data / name).read_bytes())
        write_file(staging / "standby.signal", b"")
        for directory in (WAL, "pg_tblspc"):
            sync_directory((staging / directory).resolve())

    async def _copy(self, task: Task, progress: Progress) -> TaskResult:
        files = self._files
        layout = self._layout
        directory = await run_blocking(Path(task.directory).resolve)
        user = files.settings.user
        if task.port == files.settings.port:
            raise ServerError(f"the database itself uses port {task.port}", "choose another")
        used = (layout.data, *volumes.linked(layout.data).values())
        if any(map(directory.is_relative_to, used)) or str(directory).startswith(f"{layout.data}."):
            raise ServerError(f"{directory} belongs to the database", "choose another directory")
        recovery = await self._prepare(task)
        claim_directory(directory, user)
        try:
            data = await recovery.run_within(directory, progress)
        except BaseException:
            await run_blocking(lambda: recoveries.remove_tree(directory))
            raise
        # Set production's configuration aside: with it, a copy that is started by hand might
        # archive into production's repository.
        with suppress(FileNotFoundError):
            (data / "postgresql.conf").rename(data / "postgresql.conf.restored")
        sockets = directory if task.serves_app else layout.sockets
        address = {"port": task.port, "unix_socket_directories": sockets}
        address |= {"listen_addresses": "127.0.0.1"} if task.serves_app else {}
        parameters = {**recovery.parameters, **recovery.lock_limits, **address}
        recoveries.configure_server(files, directory, data, parameters)
        return TaskResult(
            start_command=(str(recovery.catalog.programs / "postgres"), "-D", str(directory)),
            ready_command=("grep", "-q", "^ready", str(data / "postmaster.pid")),
            client_command=("psql", "-h", str(sockets), "-p", str(task.port)),
        )
