"""Restores a backup into a new directory, and recovers it with a private server.

That server reads none of the database's configuration files. It has no TCP port, archives nothing,
and starts no background worker, so it cannot act in the name of the real database.
"""

import asyncio
import os
import re
import shlex
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.drivers.postgresql import volumes
from hamgr.drivers.postgresql.backup.catalog import Catalog, Chain
from hamgr.drivers.postgresql.configuration import Configuration, parameter_lines
from hamgr.drivers.postgresql.pgbackrest.repository import (
    ProgramError,
    Progress,
    execute,
    percentage,
)
from hamgr.drivers.postgresql.programs import LIMITS, ControlData, format_lsn
from hamgr.drivers.postgresql.session import SUPERUSER_OPTIONS, Session
from hamgr.drivers.postgresql.timelines import Lineage, history_name, timeline_of
from hamgr.drivers.postgresql.volumes import MB, WAL
from hamgr.drivers.replicated.system import ServerError, run
from hamgr.drivers.units.processes import children, send_signal
from hamgr.options.times import format_time

WAL_BYTES = 256 * MB
"""The space that a recovery is expected to need for WAL."""
FREE_BYTES_MIN = 2 * volumes.RESERVE
"""A recovery ends if a disk has less space, because the database may be using the same disk."""
COPY_RESERVE_MAX = 4096 * MB
"""A copy beside the working database leaves a tenth of the disk free, up to this size."""
AUTO_FILE, SAVED_AUTO_FILE = "postgresql.auto.conf", "postgresql.auto.conf.restored"
ISOLATED = {
    "listen_addresses": "",
    "archive_mode": "off",
    "max_wal_senders": 0,
    "max_logical_replication_workers": 0,
    "max_worker_processes": 0,
    "autovacuum": "off",
    "huge_pages": "off",  # The reserved pages are meant for the real server.
}
_POLL_S = 0.05
_OUTCOME = (
    "SELECT pg_walfile_name(pg_current_wal_insert_lsn()), pg_last_xact_replay_timestamp()::text, "
    "EXISTS (SELECT FROM pg_database WHERE datconnlimit = -2)"
)


class _Outcome(NamedTuple):
    """The state of a recovered server."""

    timeline: int
    last_transaction: str | None
    """The time of the last replayed commit or abort."""
    has_invalid_database: bool
    """A DROP DATABASE has begun, but not committed."""


class Recovery:
    """One restore. All coroutines raise ServerError or OSError."""

    def __init__(
        self, files: Configuration, catalog: Catalog, chain: Chain, target: float | None
    ) -> None:
        self.catalog, self.chain = catalog, chain
        self.parameters: dict[str, object] = dict(ISOLATED)
        """What any server for the restored data needs."""
        self._files, self._target = files, target

    @property
    def needed_bytes(self) -> int:
        """The expected size of the restored data."""
        return self.chain.backup.info.size + WAL_BYTES

    async def tablespaces(self) -> dict[str, Path]:
        """Return the location that each "pg_tblspc/OID" had. Check the major version as well."""
        version = self.catalog.stanza.db[-1].version
        if f" {version}." not in await run(self._files.layout.bin / "postgres", "--version"):
            raise ServerError(f"the backups need PostgreSQL {version}; install that version")
        stanza = await self.catalog.repository.read_stanza(self.chain.backup.label)
        found = (
            each for backup in (stanza.backup if stanza else ()) for each in backup.tablespace or ()
        )
        return {f"pg_tblspc/{each.oid}": Path(each.destination) for each in found}

    async def run_within(
        self,
        directory: Path,
        progress: Progress,
        examine: Callable[[Session], Awaitable[None]] | None = None,
    ) -> Path:
        """Restore with all tablespaces below one directory. Return the data directory."""
        links = {link: directory / link.replace("/", "-") for link in await self.tablespaces()}
        disk = await run_blocking(lambda: shutil.disk_usage(directory))
        reserve = max(FREE_BYTES_MIN, min(disk.total // 10, COPY_RESERVE_MAX))
        needs = [(directory, self.needed_bytes + reserve - FREE_BYTES_MIN)]
        await run_blocking(lambda: volumes.require_space("the restore", needs))
        await self.run(directory / "data", links, progress, examine=examine, reserve=reserve)
        return directory / "data"

    async def run(
        self,
        data: Path,
        links: Mapping[str, Path],
        progress: Progress,
        *,
        used_timeline: int = 0,
        reserve: int = FREE_BYTES_MIN,
        examine: Callable[[Session], Awaitable[None]] | None = None,
    ) -> None:
        """Leave a cleanly stopped database in `data`, on a timeline above `used_timeline`.

        `links` has a new directory for each tablespace, and may have one for WAL. `examine` gets
        a session on the recovered server. The settings of ALTER SYSTEM are in SAVED_AUTO_FILE.
        The recovery ends if a disk has fewer than `reserve` free bytes.
        """

        async def work() -> None:
            recover = partial(self._recover, data, links, progress, used_timeline, examine)
            first = await recover(self._target_parameters())
            if self._target is None or not first.has_invalid_database:
                return
            # PostgreSQL replays everything up to the first commit after the target, and
            # DROP DATABASE removes the files before it commits.
            progress("a database was dropped just after the target; restoring again")
            end = Lineage.read(data / WAL, first.timeline).starts[-1]
            offset = await self.catalog.after_last_transaction(self.chain, end)
            for directory in (data, *links.values()):
                await run_blocking(partial(shutil.rmtree, directory))
            stop = {"recovery_target_lsn": format_lsn(offset), "recovery_target_inclusive": "off"}
            if (await recover(stop)).last_transaction != first.last_transaction:
                raise ServerError(
                    "the recovery cannot stop before DROP DATABASE; choose an earlier time"
                )

        task = asyncio.create_task(work())
        try:
            while not (await asyncio.wait([task], timeout=2 * _POLL_S))[0]:
                for path in filter(Path.exists, (data, *links.values())):
                    if shutil.disk_usage(path).free < reserve:
                        raise ServerError(f"the disk of {path} is almost full; free some space")
            task.result()
        finally:
            if task.cancel():
                await asyncio.wait([task])

    async def _recover(
        self,
        data: Path,
        links: Mapping[str, Path],
        progress: Progress,
        used_timeline: int,
        examine: Callable[[Session], Awaitable[None]] | None,
        target: Mapping[str, object],
    ) -> _Outcome:
        await self._restore_files(data, links, progress)
        # PostgreSQL chooses the first timeline for which it finds no history file.
        taken = range(self.chain.lineage.timeline + 1, used_timeline + 1)
        placeholders = [data / WAL / history_name(timeline) for timeline in taken]
        for file in placeholders:
            file.touch()
        # A replay of CREATE TABLESPACE would write to the real database's files.
        (data / "pg_tblspc").chmod(0o500)
        try:
            async with self._server(data, target, progress) as session:
                [(name, last, has_invalid)] = await session.query(_OUTCOME, timeout_s=60)
                if examine is not None:
                    await examine(session)
        finally:
            (data / "pg_tblspc").chmod(0o700)
        dropped = [each for each in (data / "pg_tblspc").iterdir() if not any(each.glob("PG_*"))]
        for file in (*placeholders, *dropped):
            file.unlink()
        return _Outcome(timeline_of(name), last, has_invalid)

    async def _restore_files(
        self, data: Path, links: Mapping[str, Path], progress: Progress
    ) -> None:
        label = self.chain.backup.label
        options = [
            f"--link-map={link}={path}"
            if link == WAL
            else f"--tablespace-map={Path(link).name}={path}"
            for link, path in links.items()
        ]
        try:
            await execute(
                *self.catalog.repository.command,
                *("restore", f"--set={label}", f"--pg1-path={data}", "--type=preserve", *options),
                "--log-level-console=detail",
                timeout_s=None,
                on_line=percentage(f"restoring backup {label}", progress),
            )
        except ProgramError as error:
            raise ServerError(
                f"backup {label} is damaged or unreadable; choose an earlier one with --backup, "
                f"and take a full backup: {error}"
            ) from None
        (data / AUTO_FILE).touch()
        (data / AUTO_FILE).rename(data / SAVED_AUTO_FILE)
        (data / "standby.signal").unlink(missing_ok=True)
        (data / "recovery.signal").touch()
        control = await ControlData.read(self._files.layout.bin, data)
        prepared, name = 0, "max_prepared_transactions"
        with suppress(ServerError, ValueError):  # It may have been raised since the backup.
            prepared = int(await self._files.read(name))
        self.parameters[name] = max(prepared, control.number(LIMITS[name]))
        self.parameters["track_commit_timestamp"] = control.tracks_commit_times

    def _recovery_parameters(self, data: Path) -> dict[str, object]:
        get = shlex.join([*self.catalog.repository.command, f"--pg1-path={data}", "archive-get"])
        return {
            # PostgreSQL takes any status up to 125 for a missing file, and tries older timelines.
            "restore_command": f"{get.replace('%', '%%')} %f %p || exit $(($? == 1 ? 1 : 200))",
            "recovery_target_timeline": self.chain.lineage.timeline,
            "recovery_target_action": "promote",
            "hot_standby": "off",
            "recovery_prefetch": "off",  # It would fail on a damaged file after the target.
            "wal_log_hints": "on",
            "max_wal_size": f"{WAL_BYTES // MB}MB",
            "wal_keep_size": "64MB",  # The primary archives the new timeline's first files.
            "max_connections": 10,  # The next start takes this as a minimum.
            "restart_after_crash": "off",
        }

    def _target_parameters(self) -> dict[str, object]:
        if self._target is not None:
            return {"recovery_target_time": format_time(self._target).replace("Z", "+00")}
        assert self.chain.last_commit is not None
        return {"recovery_target_lsn": format_lsn(self.chain.last_commit.offset)}

    @asynccontextmanager
    async def _server(
        self, data: Path, target: Mapping[str, object], progress: Progress
    ) -> AsyncIterator[Session]:
        """Run the recovery, yield a session, and shut the server down."""
        files, count = self._files, 0

        def on_line(line: str) -> None:
            nonlocal count
            if re.search(r'restored log file "\w{24}"', line):
                count += 1
                if count % 20 == 0:
                    progress(f"replaying WAL: {count} files")

        progress("replaying WAL")
        with tempfile.TemporaryDirectory(dir=files.directory) as name:
            parameters = {**self.parameters, **self._recovery_parameters(data), **target}
            parameters |= {"unix_socket_directories": name, "port": files.settings.port}
            argv = configure_server(files, Path(name), data, parameters)
            server = asyncio.create_task(execute(*argv, timeout_s=None, on_line=on_line))
            try:
                # Without hot standby, a server in recovery has the status "standby".
                while (status := _postmaster(data))[1] != "ready":
                    if (await asyncio.wait([server], timeout=_POLL_S))[0]:
                        raise ServerError(_explain(server.exception()))
                conninfo = f"host={name} port={files.settings.port} dbname=postgres"
                with closing(Session(f"{conninfo} options='{SUPERUSER_OPTIONS}'")) as session:
                    yield session
                os.kill(status[0], signal.SIGINT)
                await asyncio.shield(server)
            finally:
                if not server.done():
                    if pid := _postmaster(data)[0]:  # Each child has its own process group.
                        send_signal(children(pid), signal.SIGKILL)
                    server.cancel()
                    await asyncio.wait([server])


def configure_server(
    files: Configuration, directory: Path, data: Path, parameters: Mapping[str, object]
) -> tuple[str, ...]:
    """Write a configuration that admits only the server's user. Return the server's command."""
    (directory / "pg_hba.conf").write_text(f"local all {files.settings.user} peer\n")
    (directory / "pg_ident.conf").touch()
    text = parameter_lines({**parameters, "data_directory": data})
    (directory / "postgresql.conf").write_text(text)
    return str(files.layout.bin / "postgres"), "-D", str(directory)


def remove_tree(directory: Path) -> None:
    """Remove what `Recovery.run_within` has created, even if it was killed. Blocks."""
    with suppress(OSError):
        (directory / "data/pg_tblspc").chmod(0o700)
    shutil.rmtree(directory, ignore_errors=True)


def _postmaster(data: Path) -> tuple[int, str]:
    with suppress(FileNotFoundError, IndexError, ValueError):
        lines = (data / "postmaster.pid").read_text().split("\n")
        return int(lines[0]), lines[7].strip()
    return 0, ""


def _explain(error: BaseException | None) -> str:
    if 'symbolic link "pg_tblspc/' in str(error):  # This only selects the text to show.
        return (
            "a tablespace was created between the backup and the target; choose a time before "
            "that, or after the next backup"
        )
    return f"the recovery has failed: {error}"
