"""Converts a copy of the data to a new major version, in the staging directory (rule R15).

pg_upgrade starts the old server and so changes its data. It therefore gets a copy, whose files it
links. The servers are private like those of a restore. The coroutines raise ServerError or OSError.
"""

import re
import shutil
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.backup.programs import execute
from hamgr.databases.backup.scratch import copy_reserve, keeping_free
from hamgr.databases.postgresql import collations, rebuild, segments, volumes
from hamgr.databases.postgresql.backup import user_code
from hamgr.databases.postgresql.backup.recovery import AUTO_FILE, ISOLATED, configure_server
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.layout import ANALYZE_FILE, DEBIAN_PROGRAMS
from hamgr.databases.postgresql.pgbackrest.settings import PROGRAM
from hamgr.databases.postgresql.programs import ControlData, wal_file_offset
from hamgr.databases.postgresql.session import SUPERUSER_OPTIONS
from hamgr.databases.postgresql.timelines import history_name
from hamgr.databases.postgresql.volumes import WAL, Inventory
from hamgr.databases.runtime.backup_tasks import Progress
from hamgr.databases.runtime.system import ServerError, last_lines, run
from hamgr.files import make_directory, write_file
from hamgr.model.operation import StepProgress

_INHERITED = (
    *("shared_preload_libraries", "dynamic_library_path", "maintenance_work_mem"),
    # These three determine the size of the lock table, and pg_dump locks all tables at once.
    *("max_connections", "max_locks_per_transaction", "max_prepared_transactions"),
    "track_commit_timestamp",
)
_OWN_FILES = ("pg_", "postmaster.", "backup_", "hamgr.", "current_logfiles", "log", "lost+found")
"""The beginnings of the names in a data directory that are not the operator's."""
_WAIT = ("--wait", "--timeout=86400")


class Conversion:
    """One run of pg_upgrade. The caller has reserved the staging directory."""

    def __init__(self, files: ServerFiles, version: int, progress: Progress) -> None:
        self._files = files
        self._layout = files.layout
        self._progress = progress
        self._version = version
        self._programs = DEBIAN_PROGRAMS / str(version) / "bin"
        self._old = files.layout.sibling(rebuild.UNCONVERTED)
        self._new = files.layout.staging
        self._parameters: dict[str, object] = {**ISOLATED, "wal_log_hints": "on", "fsync": "off"}
        self._wal_directory: Path | None = None

    async def check(self) -> None:
        """Refuse if the running server could not be converted, or not start afterwards."""
        files = self._files
        layout = self._layout
        if not 0 < layout.version < self._version:
            raise ServerError(
                f"hamgr upgrades only from an older version in {DEBIAN_PROGRAMS}, but the server "
                f"uses {layout.bin}"
            )
        found = await volumes.read_inventory(files.local_conninfo)
        for path in found.tablespaces.values():
            raise ServerError(f"move the contents of the tablespace in {path} away, and drop it")
        inventory = Inventory(found.sizes, {}, self._version)
        await run_blocking(
            lambda: rebuild.plan(layout, inventory, keep=True, purpose="the upgrade")
        )
        try:
            options = ("-D", layout.data, f"--config-file={files.file}", "-C", "port")
            await run(self._programs / "postgres", *options)
        except ServerError as error:
            raise ServerError(f"correct the settings for the new version: {error}") from None

    async def rehearse(self) -> float:
        """Convert a backup of the running server, and discard it. Predict the pause in seconds."""
        files = self._files
        layout = self._layout
        began = time.monotonic()
        copy_s = 0.0

        def show(text: str, measured: StepProgress | None = None) -> None:
            self._progress(f"copying: {text}", measured)

        async def work() -> None:
            nonlocal copy_s
            files.write_passfile()
            source = files.conninfo(files.service.node, "hamgr copy")
            await rebuild.fetch(layout, source, keep=True, on_progress=show)
            copy_s = time.monotonic() - began
            self._new.rename(self._old)
            await self._convert(timeline=2)

        try:
            reserve = await run_blocking(lambda: copy_reserve(layout.data))
            await keeping_free(reserve, [layout.data], work())
            took_s = time.monotonic() - began
            # Commits also wait for the first replica, which copies the data once more (rule R14).
            if len(files.service.policy.members) > 1:
                took_s += copy_s
            if files.settings.backup is not None:
                await self._check_pgbackrest()
            return took_s
        finally:
            await run_blocking(lambda: rebuild.discard_staging(layout))

    async def stage(self, timeline: int) -> None:
        """Convert the data of the stopped server, and leave it for `Install` on `timeline`."""
        layout = self._layout
        try:
            self._progress("copying the data")
            await run_blocking(lambda: rebuild.discard_staging(layout))
            await self._copy()
            if location := volumes.linked(layout.data).get(WAL):
                self._wal_directory = location / rebuild.STAGED
            await self._convert(timeline)
        except BaseException:
            with suppress(OSError):
                await run_blocking(lambda: rebuild.discard_staging(layout))
            raise

    async def _copy(self) -> None:
        """Copy everything but the slots, and the WAL before the last checkpoint."""
        layout = self._layout
        old = self._old
        control = await ControlData.read(layout.bin, layout.data)
        size = control.segment_bytes
        first = control.location("Latest checkpoint's REDO location") // size * size
        names = await run_blocking(lambda: segments.written(layout.data / WAL))
        wal = [layout.data / WAL / each for each in names if wal_file_offset(each, size) >= first]
        # Copy the history files too, because a WAL file can begin on an earlier timeline.
        wal += (layout.data / WAL).glob("*.history")
        omitted = (WAL, "pg_replslot", "log", "lost+found")
        entries = [each for each in layout.data.iterdir() if each.name not in omitted]
        for directory in (old, old / WAL, old / "pg_replslot"):
            make_directory(directory)
        # Copy the targets of links (-L): through a link, the servers would change the original.
        for sources, target in ((entries, old), (wal, old / WAL)):
            await run("cp", "-RL", "--reflink=auto", "--preserve=mode", *sources, target)

    async def _convert(self, timeline: int) -> None:
        layout = self._layout
        old = self._old
        new = self._new
        user = self._files.settings.user
        for name in _INHERITED:
            self._parameters[name] = await self._files.read(name)
        for name in ("standby.signal", "postmaster.pid", AUTO_FILE):
            (old / name).unlink(missing_ok=True)
        control = await ControlData.read(layout.bin, old)
        # This start also recovers a copy of the running server.
        async with self._server(layout.bin, old) as conninfo:
            async for session in collations.each_database(conninfo):
                await user_code.block(session)
        self._progress("running pg_upgrade")
        options = [f"--wal-segsize={control.segment_bytes >> 20}", "--no-sync", "--no-locale"]
        options += [f"--waldir={self._wal_directory}"] if self._wal_directory else []
        if control.number("Data page checksum version"):
            options.append("--data-checksums")
        elif self._version >= 18:
            options.append("--no-data-checksums")
        await run(self._programs / "initdb", "-D", new, "-U", user, "-E", "UTF8", *options)
        with tempfile.TemporaryDirectory(dir=self._files.directory) as sockets:
            for data in (old, new):
                configure_server(self._files, data, data, self._parameters)
            try:
                await execute(
                    *("env", "-C", new, self._programs / "pg_upgrade", "--link", "--no-sync"),
                    *("-b", layout.bin, "-d", old, "-D", new, "-U", user, "-s", sockets),
                    timeout_s=None,
                    environment={"PGOPTIONS": "-c default_transaction_read_only=off"},
                    error=lambda output, _: ServerError(_explain(output, new)),
                )
            finally:
                await self._abort(layout.bin, old)
                await self._abort(self._programs, new)
        # Move to a new timeline. pg_upgrade returns to timeline 1, whose file names the archive and
        # the members have already used.
        await run(self._programs / "pg_resetwal", "-l", f"{timeline:08X}{1:016X}", new)
        write_file(new / WAL / history_name(timeline), b"1\t0/1\tpg_upgrade\n")
        self._progress("rebuilding indexes and statistics")
        # This start also restores the wal_level that pg_resetwal has reset.
        async with self._server(self._programs, new) as conninfo:
            async for session in collations.each_database(conninfo):
                await user_code.unblock(session)
                # These commands run the code of each table as its owner.
                await collations.reindex(session, is_upgrading=True)
                await session.query("SET default_statistics_target = 1; ANALYZE", timeout_s=None)
        await run_blocking(self._complete)
        await run("sync", "--file-system", new, new / WAL)

    def _complete(self) -> None:
        """Give the new data the operator's files."""
        new = self._new
        shutil.rmtree(self._old)
        for name in ("delete_old_cluster.sh", "postgresql.conf", "pg_hba.conf", "pg_ident.conf"):
            (new / name).unlink(missing_ok=True)
        for entry in self._layout.data.iterdir():
            is_added = not (entry.name.startswith(_OWN_FILES) or (new / entry.name).exists())
            if entry.is_dir() and is_added:
                shutil.copytree(entry, new / entry.name, symlinks=True)
            elif is_added or entry.suffix == ".conf":
                (new / entry.name).unlink(missing_ok=True)
                shutil.copy(entry, new / entry.name, follow_symlinks=False)
        for name in ("standby.signal", ANALYZE_FILE):
            (new / name).touch()

    @asynccontextmanager
    async def _server(self, programs: Path, data: Path) -> AsyncIterator[str]:
        """Run a server, yield its connection string, and shut it down."""
        files = self._files
        with tempfile.TemporaryDirectory(dir=files.directory) as name:
            parameters = {**self._parameters, "unix_socket_directories": name, "port": 5432}
            configure_server(files, data, data, parameters)
            pg_ctl = (programs / "pg_ctl", "-D", data, *_WAIT)
            log = Path(name, "log")
            try:
                await execute(
                    *(*pg_ctl, "--log", log, "start"),
                    timeout_s=None,
                    error=lambda *_: ServerError(last_lines(log.read_text(errors="replace"))),
                )
                yield f"host={name} port=5432 dbname=postgres options='{SUPERUSER_OPTIONS}'"
                await run(*pg_ctl, "stop")
            finally:
                await self._abort(programs, data)

    async def _abort(self, programs: Path, data: Path) -> None:
        """End a server of pg_ctl. If this process dies, the server ends with its directory."""
        if (data / "postmaster.pid").exists():
            with suppress(ServerError):
                await run(programs / "pg_ctl", "-D", data, "--mode=immediate", "stop")

    async def _check_pgbackrest(self) -> None:
        with tempfile.TemporaryDirectory(dir=self._files.directory) as name:
            paths = (f"--pg1-path={self._new}", f"--repo1-path={name}", f"--lock-path={name}")
            options = ("--no-config", "--no-online", "--log-level-file=off", "--stanza=test")
            try:
                await execute(PROGRAM, "stanza-create", *options, *paths)
            except ServerError as error:
                message = f"pgBackRest cannot back up the new version; upgrade it first: {error}"
                raise ServerError(message) from None


def _explain(output: str, data: Path) -> str:
    """Return pg_upgrade's complaint, with the objects that it has listed in a file."""
    details = [
        each.read_text(errors="replace") for each in data.glob("pg_upgrade_output.d/*/*.txt")
    ]
    for file in () if details else data.glob("pg_upgrade_output.d/*/log/*.log"):
        text = file.read_text(errors="replace")
        details += re.findall(r"(?:ERROR|FATAL): .*", text)[:1]
    # This only selects the text to show.
    if blocked := user_code.explain(" ".join(details)):
        return blocked
    complaint = output.rpartition(" ok\n")[2]
    complaint = re.split("A list of|Consult the", complaint)[0]
    return " ".join(
        f"pg_upgrade has failed: {complaint[:400]} {' '.join(dict.fromkeys(details))}".split()
    )[:700]
