"""The worker's part of the backups: the rounds of archiving, and the operators' tasks.

Everything that touches a disk or the repository runs outside the worker's event loop.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cached_property
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.adapters.restic import MissingRepository
from hamgr.databases.backup.monitor import NO_BACKUP, AccessCheck, ArchiveMonitor, require_writable
from hamgr.databases.backup.scratch import claim_directory, remove_tree
from hamgr.databases.bootstrap import transactions
from hamgr.databases.bootstrap.membership import (
    AWAITS_COPY,
    WORKING,
    Action,
    SelfElectingMember,
    ServerPhase,
)
from hamgr.databases.mariadb.backup.archive import (
    RESTORED,
    Ancestry,
    LogArchive,
    free_space,
    scratch,
)
from hamgr.databases.mariadb.backup.catalog import ArchiveEntry, SnapshotCatalog
from hamgr.databases.mariadb.backup.recovery import DATA, LogRecovery, require_space
from hamgr.databases.mariadb.server import MariadbServer, Staged
from hamgr.databases.mariadb.session import MariadbSession
from hamgr.databases.runtime.backup_tasks import (
    FOREIGN,
    LISTED_MAX,
    OLD_SITE_RUNS,
    BackupTasks,
    Progress,
)
from hamgr.databases.runtime.server_thread import ServerThread
from hamgr.databases.runtime.system import ServerError
from hamgr.files import sync_tree
from hamgr.model.database.backups import Period, Task, TaskKind, TaskResult, TaskState
from hamgr.model.database.state import Ballot
from hamgr.model.database.summary import ARCHIVE_ERROR
from hamgr.options.times import format_time

log = logging.getLogger(__name__)

FREE_SPACE_S = 10.0
_KEPT_TABLES = (
    *("mysql.global_priv", "mysql.db", "mysql.tables_priv", "mysql.columns_priv"),
    *("mysql.procs_priv", "mysql.proxies_priv", "mysql.roles_mapping", "hamgr.writer"),
)
"""The present rows of these tables replace the restored ones."""
_READING = (TaskKind.LIST, TaskKind.CHECK, TaskKind.COPY)
_ACCESS_CHECK_EVERY = 10
"""Each command of restic spends half a second on its key."""
_POLL_S = 0.05
_COPY_POLL_S = 0.5


class LogMonitor(ArchiveMonitor):
    """Archives the writer's logs, and verifies that a backup reaches them."""

    def __init__(self, server: MariadbServer) -> None:
        self._server = server
        directory = server.settings.run_directory
        super().__init__(server.config.name, directory, lambda: server.settings.backup)

    async def _verify(self, note: str) -> None:
        archive = LogArchive(self._server.config)
        archive.publish()
        try:
            catalog, entry = await archive.store_logs()
        except MissingRepository:
            self._period = None
            self._last_backup = 0
            await archive.create()
            catalog, entry = await archive.store_logs()
        self._set_period(next(reversed(catalog.of_era(entry.era).periods), None))
        self._last_backup = catalog.backups[-1].time if catalog.backups else 0
        self._needs_backup = entry.end not in catalog.bases
        self._error = ""
        if not catalog.backups:
            self._error = NO_BACKUP
        elif self._needs_backup:
            self._error = (
                "no backup reaches the latest commits, because of a restore, a clock that was set "
                "back, or a gap before this member's logs; hamgr takes a new backup"
            )


class MariadbBackups(BackupTasks):
    """The backups of one member."""

    def __init__(
        self, server: MariadbServer, member: SelfElectingMember, acting: asyncio.Lock
    ) -> None:
        """The member's steps hold `acting`."""
        super().__init__()
        self._server = server
        self._member = member
        self._acting = acting
        self._monitor = LogMonitor(server)
        self._access = AccessCheck(
            lambda: server.settings.backup, self._check_access, _ACCESS_CHECK_EVERY
        )
        self._transactions = ""
        """The last that are known. A restarting server has none."""

    @cached_property
    def _monitor_thread(self) -> ServerThread:
        return ServerThread()

    @cached_property
    def _task_thread(self) -> ServerThread:
        return ServerThread()

    def details(self) -> dict[str, str]:
        """Return the values for `hamgr status`."""
        details = self._monitor.details() | {ARCHIVE_ERROR: self._access.warning}
        return {name: value for name, value in details.items() if value}

    def role(self) -> tuple[object, bool, bool]:
        """Return the values at whose change `update` is due."""
        report = self._member.report
        table = self._server.settings.backup
        is_replica = report.server.phase is ServerPhase.REPLICA
        return table, bool(table and report.is_valid_primary), bool(table and is_replica)

    async def update(self, is_primary: bool, is_replica: bool) -> None:
        """Start or stop the rounds and the checks."""

        async def update() -> None:
            self._monitor.update(is_primary=is_primary)
            self._access.update(is_replica=is_replica)

        await self._monitor_thread.run(update())

    async def keep_space_free(self) -> None:
        """Purge logs until cancelled, also in maintenance."""
        while True:
            await asyncio.sleep(FREE_SPACE_S)
            if self._member.report.server.phase in WORKING:
                try:
                    await run_blocking(lambda: free_space(self._server.settings))
                except (ServerError, OSError) as error:
                    log.warning("%s: cannot purge the logs: %s", self._server.config.name, error)

    async def _check_access(self) -> None:
        archive = LogArchive(self._server.config)
        await run_blocking(archive.require_logs)
        # Read only a repository that has been used. Before that, the writer reports what is
        # missing.
        if await run_blocking(archive.was_used):
            await archive.read()
            if not archive.table.url.scheme:
                await require_writable(f"{archive.restic.location}/snapshots")

    def handle(self, task: Task) -> TaskState:
        """Start or cancel a task, and return its state. A restore needs the true origin."""
        is_known = self._transactions or self._member.report.server.transactions
        if is_known or task.id in self._states or task.kind in _READING:
            return super().handle(task)
        return TaskState(error="the member is starting; repeat the command")

    @property
    def _origin(self) -> Ballot:
        report = self._member.report
        # Ignore the report during a bootstrap: a new history gets its ancestors only at the end.
        if report.server.transactions and report.action is not Action.BOOTSTRAP:
            self._transactions = report.server.transactions
        return Ballot(self._transactions.count(RESTORED), 0)

    async def _execute(self, task: Task, progress: Progress) -> TaskResult:
        if task.kind is TaskKind.IGNORE:
            raise ServerError("MariaDB has no timelines, and no copy can archive its logs")
        return await self._task_thread.run(self._inspect(task, progress))

    async def _inspect(self, task: Task, progress: Progress) -> TaskResult:
        archive = LogArchive(self._server.config)
        catalog = await self._read_catalog(archive, task)
        ancestry = None
        # Go on without the ancestry if the server is down: a copy needs no running server.
        with suppress(ServerError):
            ancestry = await run_blocking(archive.ancestry)
        listed = catalog.backups[-LISTED_MAX:]
        if task.kind is TaskKind.COPY:
            return await self._copy(archive, task, _choose(catalog, task, ancestry), progress)
        periods = catalog.periods
        if task.kind is TaskKind.CHECK:
            chain = _choose(catalog, task, ancestry)
            listed = chain[:1]
            # Report only the chosen chain's period, because the command shows its end as the time
            # to which it restores.
            if task.target is None:
                periods = (Period(min(chain[0].time, chain[-1].time), chain[-1].time),)
            await run_blocking(lambda: require_space(archive.data, listed[0].size))
        return TaskResult(
            backups=tuple(each.describe() for each in listed),
            periods=periods[-LISTED_MAX:],
            is_foreign=bool(ancestry and ancestry.foreign_histories(catalog)),
        )

    async def _read_catalog(self, archive: LogArchive, task: Task) -> SnapshotCatalog:
        if task.target is not None and 0 < (early_s := task.target - time.time()) <= 1:
            await asyncio.sleep(early_s + 0.01)
        is_recent = task.kind is TaskKind.RESTORE and not self._monitor.has_archived(task.target)
        if is_recent or task.kind in (TaskKind.LIST, TaskKind.CHECK):
            await self._archive_latest(archive)
        return await archive.read()

    async def _archive_latest(self, archive: LogArchive) -> None:
        if self._member.report.is_valid_primary:
            with suppress(ServerError, OSError):  # A full repository must not prevent a restore.
                await archive.store_logs()

    async def _copy(
        self, archive: LogArchive, task: Task, chain: list[ArchiveEntry], progress: Progress
    ) -> TaskResult:
        directory = await run_blocking(Path(task.directory).resolve)
        if directory.is_relative_to(archive.data.resolve()):
            raise ServerError(f"{directory} belongs to the database", "choose another directory")
        claim_directory(directory, archive.settings.user)
        try:
            server = await LogRecovery(archive, chain, _target(task)).run(directory, progress)
        except BaseException:
            await run_blocking(lambda: remove_tree(directory))
            raise
        network = ("--skip_networking=OFF", "--bind_address=127.0.0.1", f"--port={task.port}")
        # Run the server under a shell, because it ignores SIGINT. That signal ends the shell, and
        # the kernel then kills the server.
        shell = ("/bin/sh", "-c", 'setpriv --pdeathsig KILL -- "$@" & wait $!', "sh")
        return TaskResult(
            start_command=(*shell, *server.command, *(network if task.serves_app else ())),
            ready_command=(*server.client, "--execute=DO 0"),
            client_command=server.client,
        )

    async def _restore(self, task: Task, progress: Progress) -> None:
        # If the origin has changed, the data is restored already, and the operation only repeats
        # its task for a restarted worker. Wait until that data has been copied.
        if self._origin != task.origin:
            await self._await_copy(progress)
        self._require_ready(task)
        loop = asyncio.get_running_loop()

        def install(staged: Staged) -> "asyncio.Future[None]":
            work = self._install(task, staged, progress)
            return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))

        await self._task_thread.run(self._stage(task, progress, install))

    def _require_ready(self, task: Task) -> None:
        if self._origin != task.origin:
            raise ServerError("another restore has replaced the data meanwhile")
        if refusal := self._member.restore_obstacle(time.monotonic_ns()):
            raise ServerError(refusal)

    async def _stage(
        self, task: Task, progress: Progress, install: Callable[[Staged], "asyncio.Future[None]"]
    ) -> None:
        archive = LogArchive(self._server.config)
        catalog = await self._read_catalog(archive, task)
        ancestry = await run_blocking(archive.ancestry)
        if (foreign := ancestry.foreign_histories(catalog)) and not task.is_old_site_down:
            raise ServerError(FOREIGN)
        recovery = LogRecovery(archive, _choose(catalog, task, ancestry), _target(task))
        with scratch(archive.settings, "restore") as directory:
            await recovery.run(directory, progress, self._keep_accounts)
            await run_blocking(lambda: sync_tree(directory))
            await self._release(task)
            if foreign and {*(await archive.read()).logs} - {*catalog.logs}:
                raise ServerError(OLD_SITE_RUNS)
            # Archive the last commits first, so that a later restore can undo this one.
            await self._archive_latest(archive)
            # List the foreign histories as ancestors of the restored data, so that it counts as the
            # repository's owner.
            sources = (*foreign, f"{RESTORED}{secrets.token_hex(4)}")
            await install(Staged(directory / DATA, ",".join(f"{each}:1" for each in sources)))

    def _keep_accounts(self, restored: MariadbSession) -> None:
        with closing(MariadbSession(self._server.settings)) as present:
            for table in _KEPT_TABLES:
                # Copy only the columns that the restored table has: a backup from before an upgrade
                # has fewer.
                names = [name for name, *_ in restored.query(f"SHOW COLUMNS FROM {table}")]
                # Select all columns, and choose among them here: a name from the sandbox is
                # untrusted, and must not become part of a statement for the real server.
                for row in present.query(f"SELECT * FROM {table}"):
                    values = dict(zip(map(str.lower, present.columns), row, strict=True))
                    kept = tuple(values[name.lower()] for name in names)
                    restored.query(f"REPLACE {table} VALUES %s", kept)

    async def _install(self, task: Task, staged: Staged, progress: Progress) -> None:
        """Have the member bootstrap the cluster with the staged data (rule M27)."""
        member = self._member
        server = self._server
        self._require_ready(task)
        # Do not install the data of a cancelled task: the other thread is about to remove it.
        if self._running[task.id].cancelling():
            raise ServerError("the command was cancelled")
        log.warning("replacing the database with a backup, at an operator's request")
        self._installing = task.id
        server.staged = staged
        member.restore(time.monotonic_ns())
        progress("restarting the cluster with the restored data")
        while member.report.is_restoring or member.report.action is Action.BOOTSTRAP:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        # Take the lock before reading the result: an interrupted step may still be moving the
        # files.
        async with self._acting:
            is_installed = server.staged is None
            server.staged = None
        if not is_installed:
            raise ServerError(
                "the cluster has not restarted from this member, so the data was not replaced",
                "see `hamgr database status`, and repeat the command",
            )
        self._transactions = transactions.union((self._transactions, staged.transactions))
        self._installing = ""
        await self._await_copy(progress)

    async def _await_copy(self, progress: Progress) -> None:
        """A copy can take hours, and the operation would give up waiting for a writer (M29)."""
        while await run_blocking(self._server.awaits_copy):
            progress(AWAITS_COPY)
            await asyncio.sleep(_COPY_POLL_S)


def _target(task: Task) -> int | None:
    if task.target is not None and task.target % 1:
        at = int(task.target)
        raise ServerError(
            "MariaDB's logs have whole seconds",
            f"choose {format_time(at)} or {format_time(at + 1)}",
        )
    return None if task.target is None else int(task.target)


def _choose(catalog: SnapshotCatalog, task: Task, ancestry: Ancestry | None) -> list[ArchiveEntry]:
    chain = catalog.choose(_target(task), task.backup)
    if task.target is None and ancestry and chain[-1].history in ancestry.ancestors:
        raise ServerError(
            "the repository has no commit since the last restore",
            "wait for the next backup, or "
            f"for the replaced data give a time up to {format_time(chain[-1].time)}",
        )
    return chain
