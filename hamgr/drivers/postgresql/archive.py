"""Preserves and archives the WAL files that a server completed as a primary.

A replica does not archive such files, and removes them at a restartpoint. Before the server starts
as a replica, hamgr therefore links them into a spool directory, and marks them as done for the
server. A hard link needs neither time nor space, but the server must not recycle WAL files while
one exists.
"""

import asyncio
import errno
import os
import re
import shlex
import shutil
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.drivers.postgresql import segments
from hamgr.drivers.postgresql.configuration import Configuration
from hamgr.drivers.postgresql.layout import Layout
from hamgr.drivers.postgresql.programs import WAL_FILE
from hamgr.drivers.postgresql.session import Session
from hamgr.drivers.replicated.system import ServerError, run
from hamgr.files import make_directory, sync_directory, write_file
from hamgr.model.retry import RetryPolicy
from hamgr.model.types import SECOND

COMMAND_TIMEOUT_S = 300.0
STALL_S = 60.0
"""The time without an archived file after which waiting files are reported."""
RETRY = RetryPolicy(SECOND, 30 * SECOND)
_LOST = ".lost"


class Spool:
    """The files that hamgr has yet to archive. All methods block, and raise OSError."""

    def __init__(self, layout: Layout) -> None:
        self._layout, self._wal = layout, layout.data / "pg_wal"
        self._status = self._wal / "archive_status"
        self._outer = layout.beside("unarchived")
        self._inner = self._wal / "hamgr-unarchived"
        """The spool on a separate WAL volume, where hamgr may own no other directory."""
        self._timeline = layout.beside("hamgr-timeline")

    def files(self) -> list[Path]:
        """Return the spooled files, and the markers of lost ones, oldest first."""
        is_intact = not self._layout.rewind_marker.exists()
        directories = (self._outer, self._inner) if is_intact else (self._outer,)
        files = (file for each in directories for file in segments.archivable(each))
        return sorted(files, key=lambda file: file.name)

    def note_timeline(self, timeline: str) -> None:
        """Record the timeline, in eight hexadecimal digits, that this node archives as primary."""
        write_file(self._timeline, timeline.encode())

    def unarchived(self) -> list[Path]:
        """Return the files in pg_wal that the stopped server has yet to archive."""
        if self._layout.rewind_marker.exists():
            return []  # The markers may be those of the rewind's source.
        names = {marker.stem for marker in self._status.glob("*.ready")}
        with suppress(FileNotFoundError):
            # PostgreSQL does not flush a .ready marker, so a power cut can remove it.
            timeline = self._timeline.read_text()
            own = [name for name in segments.written(self._wal) if name[:8] == timeline]
            complete = [*own[:-1], f"{timeline}.history"]
            names |= {name for name in complete if not (self._status / f"{name}.done").exists()}
        return [file for name in sorted(names) if (file := self._wal / name).exists()]

    def take(self, files: list[Path]) -> None:
        """Take over the result of `unarchived` from the stopped server."""
        if files:
            try:
                _link(files, self._outer)
            except OSError as error:
                if error.errno != errno.EXDEV:
                    raise
                _link(files, self._inner)
            self._mark_done([file.name for file in files])
        self._timeline.unlink(missing_ok=True)

    def hand_back(self) -> None:
        """Leave the files that are still in pg_wal to the archiver of the running primary."""
        for file in self.files():
            if self._is_shared(file):
                with suppress(FileNotFoundError):
                    (self._status / f"{file.name}.done").rename(self._status / f"{file.name}.ready")
                sync_directory(self._status)
                if self._is_shared(file):  # A checkpoint may have removed it meanwhile.
                    self.remove(file.name)

    def remove(self, name: str) -> None:
        """Forget a file durably. Most archive commands fail for a file that they already have."""
        for directory in (self._outer, self._inner):
            with suppress(FileNotFoundError):
                (directory / name).unlink()
                sync_directory(directory)

    def before_rewind(self, overwritten: Collection[str]) -> None:
        """Protect the files from pg_rewind, which overwrites some in place and removes the rest."""
        for file in self.files():
            if file.parent == self._inner:
                make_directory(self._outer)
                write_file(self._outer / file.name, file.read_bytes())
                file.unlink()
            elif file.name in overwritten and self._is_shared(file):
                write_file(self._wal.resolve() / file.name, file.read_bytes())

    def after_rewind(self) -> None:
        """Discard what pg_rewind has copied of the source's backlog, which the source archives."""
        with suppress(FileNotFoundError):
            shutil.rmtree(self._inner)
        self._mark_done([marker.stem for marker in self._status.glob("*.ready")])

    def _mark_done(self, names: list[str]) -> None:
        for name in names:
            (self._status / f"{name}.done").touch()
            (self._status / f"{name}.ready").unlink(missing_ok=True)
        if names:
            sync_directory(self._status)

    def _is_shared(self, file: Path) -> bool:
        with suppress(FileNotFoundError):
            return file.samefile(self._wal / file.name)
        return False


def _link(files: list[Path], directory: Path) -> None:
    make_directory(directory)
    for file in files:
        with suppress(FileExistsError):
            os.link(file, directory / file.name)
    sync_directory(directory)


def _script(command: str, data: Path, file: Path) -> str:
    values = {"%p": os.path.relpath(file, data), "%f": file.name, "%%": "%"}
    command = re.sub("%[pf%]", lambda match: values[match[0]], command)
    return f"cd {shlex.quote(str(data))} || exit; {command}"


class Archiver:
    """Runs `archive_command` for the spool, and watches the archiver of a primary."""

    def __init__(self, configuration: Configuration) -> None:
        self.spool = Spool(configuration.layout)
        self.lock = asyncio.Lock()
        """Held while the spool is read or changed."""
        self._configuration = configuration
        self._files: list[Path] = []
        self._error = self._server_error = self._timeline = ""
        self._progress_at = time.monotonic()
        self._server_progress: tuple[object, float] = None, 0.0

    @property
    def problem(self) -> str:
        """Why the archive is incomplete, or ""."""
        files = self._files  # Another thread replaces the list.
        if lost := [file for file in files if file.suffix == _LOST]:
            return (
                f"the WAL archive has a gap, because {lost[0].stem} was overwritten; take a base "
                f"backup, and remove {lost[0].parent}/*{_LOST}"
            )
        if files and (self._error or time.monotonic() - self._progress_at > STALL_S):
            return (
                f"the WAL archive lacks {len(files)} files, which are kept in "
                f"{files[0].parent}; check archive_command: {self._error or 'no progress'}"
            )
        return self._server_error

    async def preserve(self, *, is_rebuild: bool) -> None:
        """Spool the unarchived files of the stopped server. Raises ServerError or OSError."""
        configuration = self._configuration
        async with self.lock:
            self._server_error = self._timeline = ""
            if files := await run_blocking(self.spool.unarchived):
                with suppress(ServerError, OSError):  # If the mode is unknown, the files are kept.
                    configuration.write()
                    mode = await configuration.read("archive_mode")
                    if mode == "off" or (mode == "always" and not is_rebuild):
                        files = []
            configuration.has_linked_wal |= bool(files)
            await run_blocking(lambda: self.spool.take(files))

    async def run(self, is_primary: Callable[[], bool]) -> None:
        """Archive spooled files until cancelled, whether or not the server runs."""
        failures = 0
        while True:
            try:
                # A file that the archive rejects must not hold up the others.
                while await self._archive_one(is_primary, skip=failures):
                    failures = 0
                failures, self._error = 0, ""
            except (ServerError, OSError) as error:
                failures, self._error = failures + 1, str(error) or "timed out"
            await asyncio.sleep(RETRY.pause_s(max(1, failures)))

    async def _archive_one(self, is_primary: Callable[[], bool], skip: int) -> bool:
        configuration, data = self._configuration, self._configuration.layout.data
        async with self.lock:
            if is_primary():
                await run_blocking(self.spool.hand_back)
            self._files = await run_blocking(self.spool.files)
            files = [file for file in self._files if file.suffix != _LOST]
            configuration.has_linked_wal = bool(files)
        self._progress_at = time.monotonic()
        if not files:
            return False
        file = files[skip % len(files)]
        if WAL_FILE.fullmatch(file.name) and not await run_blocking(
            lambda: segments.is_written(file)
        ):
            await run_blocking(lambda: file.rename(file.with_suffix(_LOST)))
            return True
        if not (command := await configuration.read("archive_command")):
            raise ServerError("it is not set, so move the files to the archive by hand")
        async with asyncio.timeout(COMMAND_TIMEOUT_S):
            await run("sh", "-c", _script(command, data, file))
        async with self.lock:
            await run_blocking(lambda: self.spool.remove(file.name))
        return True

    async def check_primary(self, session: Session) -> None:
        """Find out whether the primary's archiver fails or hangs. Raises ServerError or OSError."""
        rows = await session.query(
            "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8), archived_count, "
            "last_failed_time > coalesce(last_archived_time, '-infinity'), "
            "(SELECT count(*) FROM pg_ls_dir('pg_wal/archive_status') AS name "
            "WHERE name LIKE '%.ready') "
            "FROM pg_stat_archiver WHERE current_setting('archive_mode') <> 'off'"
        )
        self._server_error = ""
        if not rows:
            return
        [(timeline, archived, has_failed, waiting)] = rows
        progress = timeline, archived, bool(waiting)
        if progress != self._server_progress[0]:
            self._server_progress = progress, time.monotonic()
        if waiting and (has_failed or time.monotonic() - self._server_progress[1] > STALL_S):
            self._server_error = (
                "the WAL archive is incomplete and pg_wal grows, because archiving "
                f"{'fails' if has_failed else 'makes no progress'}; check archive_command "
                f"(see {self._configuration.log})"
            )
        if timeline != self._timeline:
            await run_blocking(lambda: self.spool.note_timeline(timeline))
            self._timeline = timeline
