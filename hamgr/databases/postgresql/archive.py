"""Preserves and archives the WAL files that a server completed as a primary.

A replica does not archive such files, and removes them at a restartpoint. Before the server starts
as a replica, hamgr therefore links them into a spool directory, and marks them as done for the
server. A hard link needs neither time nor space, but the server must not recycle WAL files while
one exists.

If that node is lost, the next primary archives its own copies. WAL that nobody has, or that exceeds
the budget, counts as a gap until the next base backup.
"""

import asyncio
import errno
import logging
import math
import os
import re
import shlex
import shutil
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.postgresql import archive_state as keys
from hamgr.databases.postgresql import segments
from hamgr.databases.postgresql.archive_state import ArchiveState
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.layout import Layout
from hamgr.databases.postgresql.pgbackrest.repository import (
    OTHER_CONTENT,
    OTHER_DATABASE,
    PgbackrestError,
)
from hamgr.databases.postgresql.programs import WAL_FILE, wal_file_offset
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.postgresql.settings import parse_size
from hamgr.databases.postgresql.timelines import Lineage, history_name, timeline_of
from hamgr.databases.postgresql.volumes import MB
from hamgr.databases.runtime.system import ServerError, run
from hamgr.files import make_directory, sync_directory, write_file
from hamgr.model.retry import RetryPolicy
from hamgr.model.types import SECOND

log = logging.getLogger(__name__)

COMMAND_TIMEOUT_S = 300.0
STALL_S = 60.0
"""The time without an archived file after which waiting files are reported."""
REJECTIONS_MAX = 8
"""The number of copies that the archive may reject as duplicates before it counts as failing."""
RETRY = RetryPolicy(SECOND, 30 * SECOND)
TAKEOVER_S = 30.0
"""How long a primary leaves missing files to the former primary, which avoids duplicates."""


class Spool:
    """The files that hamgr has yet to archive. All methods block, and raise OSError."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout

    @property
    def _status(self) -> Path:
        return self._layout.wal / "archive_status"

    @property
    def _outer(self) -> Path:
        return self._layout.sibling("unarchived")

    @property
    def _inner(self) -> Path:
        """The spool on a separate WAL volume, where hamgr may own no other directory."""
        return self._layout.wal / "hamgr-unarchived"

    @property
    def _timeline(self) -> Path:
        return self._layout.sibling("hamgr-timeline")

    def files(self) -> list[Path]:
        """Return the spooled files, oldest first."""
        is_intact = not self._layout.rewind_marker.exists()
        directories = (self._outer, self._inner) if is_intact else (self._outer,)
        files = (file for each in directories for file in segments.archivable(each))
        return sorted(files, key=lambda file: file.name)

    def ready(self) -> set[str]:
        """Return the names of the files that wait for the server's archiver."""
        return {marker.stem for marker in self._status.glob("*.ready")}

    def unshared_bytes(self) -> int:
        """Return the size of the spooled files that are no longer in pg_wal."""
        total = 0
        for file in self.files():
            with suppress(FileNotFoundError):
                total += 0 if self._is_shared(file) else file.stat().st_size
        return total

    def last_written(self) -> Path | None:
        """Return the incomplete WAL file of a stopped primary that was archiving."""
        with suppress(FileNotFoundError):
            timeline = self._timeline.read_text()
            own = [name for name in segments.written(self._layout.wal) if name[:8] == timeline]
            return self._layout.wal / own[-1] if own else None
        return None

    def note_timeline(self, timeline: str) -> None:
        """Record the timeline, in eight hexadecimal digits, that this node archives as primary."""
        write_file(self._timeline, timeline.encode())

    def unarchived(self) -> list[Path]:
        """Return the files in pg_wal that the stopped server has yet to archive."""
        if self._layout.rewind_marker.exists():
            return []  # The markers may be those of the rewind's source.
        names = self.ready()
        with suppress(FileNotFoundError):
            # PostgreSQL does not flush a .ready marker, so a power cut can remove it.
            timeline = self._timeline.read_text()
            own = [name for name in segments.written(self._layout.wal) if name[:8] == timeline]
            complete = [*own[:-1], f"{timeline}.history"]
            names |= {name for name in complete if not (self._status / f"{name}.done").exists()}
        return [file for name in sorted(names) if (file := self._layout.wal / name).exists()]

    def take(self, files: list[Path]) -> None:
        """Take over the result of `unarchived` from the stopped server."""
        if files:
            try:
                _link(files, self._outer)
            except OSError as error:
                if error.errno != errno.EXDEV:
                    raise
                _link(files, self._inner)
            self.mark_done([file.name for file in files])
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
                write_file(self._layout.wal.resolve() / file.name, file.read_bytes())

    def after_rewind(self) -> None:
        """Discard what pg_rewind has copied of the source's backlog, which the source archives."""
        with suppress(FileNotFoundError):
            shutil.rmtree(self._inner)
        self.mark_done(self.ready())

    def mark_done(self, names: Collection[str]) -> None:
        """Tell the server not to archive these files."""
        for name in names:
            (self._status / f"{name}.done").touch()
            (self._status / f"{name}.ready").unlink(missing_ok=True)
        if names:
            sync_directory(self._status)

    def _is_shared(self, file: Path) -> bool:
        with suppress(FileNotFoundError):
            return file.samefile(self._layout.wal / file.name)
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

    def __init__(self, configuration: ServerFiles) -> None:
        self.spool = Spool(configuration.layout)
        self.state = ArchiveState(configuration.layout, configuration.service.name)
        self.lock = asyncio.Lock()
        """Held while the spool is read or changed."""
        self.fitting_bytes = math.inf
        """The budget that fits the disk."""
        self._configuration = configuration
        self._layout = configuration.layout
        self._files: list[Path] = []
        self._error = ""
        self._progress_at = time.monotonic()
        self._segment_bytes = 0
        self._completed: dict[int, int] = {}
        """For each timeline that this node has written, the end of its last complete file."""
        self.forget_server()

    def forget_server(self) -> None:
        """Forget what was known about a primary that has stopped."""
        self.waiting_bytes = 0
        """The WAL that waits for the primary's archiver."""
        self._server_error = ""
        self._lineage: Lineage | None = None
        self._server_progress: tuple[object, float] = None, 0.0
        self._takeover_at = math.inf
        self._copied: set[str] = set()
        self._gap_seen = 0, ""
        """The number of the open gap, and the current WAL file when this primary learned of it."""
        self.state.own.pop(keys.KEEP_FROM, None)

    @property
    def problem(self) -> str:
        """Why the archive is incomplete, or ""."""
        files = self._files  # Another thread replaces the list.
        if files and (self._error or time.monotonic() - self._progress_at > STALL_S):
            return (
                f"the WAL archive lacks {len(files)} files, which are kept in "
                f"{files[0].parent}; check {self._subject}: {self._error or 'no progress'}"
            )
        return self._server_error

    @property
    def keep_from(self) -> int:
        """The offset from which pg_wal must retain copies, or 0. A spool has its own."""
        return 0 if self._files else self.state.keep_from

    @property
    def _has_repository(self) -> bool:
        """Whether the service has a `backup` table. Its monitor then finds and closes the gaps."""
        return self._configuration.settings.backup is not None

    @property
    def _subject(self) -> str:
        return "the repository" if self._has_repository else "archive_command"

    @property
    def _budget(self) -> float:
        setting = self._configuration.settings.archive_budget
        if setting == "unlimited":
            return math.inf
        return min(parse_size(setting) or math.inf, self.fitting_bytes)

    async def preserve(self, *, is_rebuild: bool) -> None:
        """Spool the unarchived files of the stopped server. Raises ServerError or OSError."""
        configuration = self._configuration
        async with self.lock:
            self.forget_server()
            if files := await run_blocking(self.spool.unarchived):
                with suppress(ServerError, OSError):  # If the mode is unknown, the files are kept.
                    configuration.write()
                    mode = await configuration.read("archive_mode")
                    if mode == "off" or (mode == "always" and not is_rebuild):
                        files = []
            configuration.has_linked_wal |= bool(files)
            self._completed.clear()  # The data may have been replaced since the server ran.
            if last := await run_blocking(self.spool.last_written):
                self._segment_bytes = size = last.stat().st_size
                self._completed[timeline_of(last.name)] = wal_file_offset(last.name, size)
            await run_blocking(lambda: self.spool.take(files))

    async def run(self, is_primary: Callable[[], bool]) -> None:
        """Archive spooled files until cancelled, whether or not the server runs."""
        failures = 0
        while True:
            try:
                # A file that the archive rejects must not hold up the others.
                while await self._archive_one(is_primary, skip=failures):
                    failures = 0
                await self._archive_inherited()
                failures = 0
                self._error = ""
            except (ServerError, OSError) as error:
                failures = failures + 1
                self._error = str(error) or "timed out"
            await asyncio.sleep(RETRY.pause_s(max(1, failures)))

    async def _archive_one(self, is_primary: Callable[[], bool], skip: int) -> bool:
        async with self.lock:
            if not self._files:
                self._progress_at = time.monotonic()
            files = await run_blocking(partial(self._review, is_primary()))
            self._configuration.has_linked_wal = bool(files)
            self.state.own[keys.HAS_SPOOL] = len(files)
        # Two nodes must not write one file to a repository at once, so the primary goes first.
        if not files or (self._has_repository and not self.state.is_reported(keys.HAS_COPIED)):
            return False
        file = files[skip % len(files)]
        is_segment = bool(WAL_FILE.fullmatch(file.name))
        if is_segment and not await run_blocking(lambda: segments.is_written(file)):
            await run_blocking(lambda: self._note_gap(f"{file.name} was overwritten"))
        elif not self._has_repository:
            try:
                await self._run_command(file)
            except ServerError:  # Many commands reject a file that the primary has archived.
                if not (is_segment and self._is_archived(file.name)):
                    raise
        elif is_segment:  # The history of a failed promotion must not replace the primary's.
            await self._push(file)
        async with self.lock:
            await run_blocking(lambda: self.spool.remove(file.name))
        self._progress_at = time.monotonic()
        return True

    def _review(self, is_primary: bool) -> list[Path]:
        """Return the spooled files, after dropping the WAL files if they exceed the budget."""
        if is_primary:
            self.spool.hand_back()
        wal = [file for file in self.spool.files() if WAL_FILE.fullmatch(file.name)]
        for file in wal:
            self._segment_bytes = size = self._segment_bytes or file.stat().st_size
            timeline = timeline_of(file.name)
            end = wal_file_offset(file.name, size) + size
            self._completed[timeline] = max(end, self._completed.get(timeline, 0))
        if len(wal) * self._segment_bytes > self._budget:
            self._note_gap(f"{len(wal)} WAL files exceed archive_budget, and are dropped")
            for file in wal:
                self.spool.remove(file.name)
        self._files = self.spool.files()
        self._note_progress()
        return self._files

    def _note_progress(self) -> None:
        """Record how far this node's timelines are archived. The caller holds the lock."""
        waiting = self.spool.ready() | {file.name for file in self.spool.files()}
        if not (self._layout.wal / "archive_status").exists():
            self._completed.clear()  # The waiting files have disappeared with the data.
        for timeline, end in self._completed.items():
            names = (n for n in waiting if WAL_FILE.fullmatch(n) and timeline_of(n) == timeline)
            first = min((end, *(wal_file_offset(name, self._segment_bytes) for name in names)))
            self.state.merge({f"{keys.ARCHIVED}:{timeline}": first})
        with suppress(OSError):  # The other members also have the state.
            self.state.save()

    def note_shared_timeline(self) -> None:
        """Record that the files of two promotions may have replaced each other. Blocks."""
        # A repository refuses the second file, and its monitor then finds the conflict.
        if self.state.by_timeline(keys.ARCHIVED) and not self._has_repository:
            self._note_gap("two promotions have written files with the same names")

    def _note_gap(self, cause: str) -> None:
        log.error("the WAL archive has a gap, because %s; a new base backup is needed", cause)
        self.state.note_gap()
        with suppress(OSError):  # On a full disk, the files must still be dropped.
            self.state.save()

    def _is_archived(self, name: str) -> bool:
        end = self.state[f"{keys.ARCHIVED}:{timeline_of(name)}"]
        return wal_file_offset(name, self._segment_bytes) < end

    async def _run_command(self, file: Path) -> None:
        if not (command := await self._configuration.read("archive_command")):
            raise ServerError("it is not set, so move the files to the archive by hand")
        async with asyncio.timeout(COMMAND_TIMEOUT_S):
            await run("sh", "-c", _script(command, self._configuration.layout.data, file))

    async def _push(self, file: Path) -> None:
        try:
            await self._configuration.repository().push(file)
        except PgbackrestError as error:
            if error.status == OTHER_CONTENT:
                await run_blocking(lambda: self._note_gap(f"it has another file {file.name}"))
            elif error.status != OTHER_DATABASE:  # A restore has replaced that database.
                raise

    def _inherited(self) -> dict[int, range]:
        """Return the offsets of earlier primaries' files that are not known to be archived."""
        lineage = self._lineage
        size = self._segment_bytes
        known = self.state.by_timeline(keys.ARCHIVED)
        if lineage is None or not known or self._has_repository:
            return {}
        starts = [start - start % size for start in lineage.starts]
        spans = {
            timeline: range(max(start, known.get(timeline, 0)), end, size)
            for timeline, start, end in zip(lineage.timelines, starts, starts[1:], strict=False)
            if timeline >= max(min(known), self.state[keys.BACKUP_TIMELINE])
        }
        return {timeline: span for timeline, span in spans.items() if span}

    async def _archive_inherited(self) -> None:
        """Archive this primary's copies of the files that no former primary is working on."""
        lineage = self._lineage
        if self.state.is_reported(keys.HAS_SPOOL) and lineage is not None:
            self._takeover_at = time.monotonic() + TAKEOVER_S
        if lineage is None or time.monotonic() < self._takeover_at:
            return
        for timeline, span in self._inherited().items():
            if span.start < self._completed.get(timeline, 0):
                continue  # The server's archiver has these files.
            if timeline > 1:
                with suppress(ServerError):  # The archive probably has it.
                    await self._run_command(self._layout.wal / history_name(timeline))
            await self._archive_span(lineage, timeline, span)
        if self._inherited():
            raise ServerError("files of a former primary are missing")

    async def _archive_span(self, lineage: Lineage, timeline: int, span: range) -> None:
        """A file that cannot be archived is tried again, because the former primary may return."""
        is_complete = True
        failures = 0
        for offset in span:
            file = self._layout.wal / lineage.file_at(offset, span.step)
            if file.name not in self._copied and file.exists() and failures < REJECTIONS_MAX:
                try:
                    if await run_blocking(partial(segments.is_written, file)):
                        await self._run_command(file)
                        self._copied.add(file.name)
                        log.info("archived %s in place of the former primary", file.name)
                except ServerError:
                    failures += 1
            if is_complete := is_complete and file.name in self._copied:
                self.state.merge({f"{keys.ARCHIVED}:{timeline}": offset + span.step})

    async def check_primary(self, session: PostgresqlSession) -> bool:
        """Watch the primary's archiver. Return whether WAL was dropped to keep the budget.

        Raises ServerError or OSError.
        """
        rows = await session.query(
            "SELECT pg_walfile_name(pg_current_wal_flush_lsn() + 1), bytes_per_wal_segment, "
            "archived_count, last_failed_time > coalesce(last_archived_time, '-infinity') "
            "FROM pg_stat_archiver, pg_control_init() "
            "WHERE current_setting('archive_mode') <> 'off'"
        )
        state = self.state
        if not rows:
            state.own[keys.KEEP_FROM] = state.keep_from = 0
            return False
        [(current, size, archived, has_failed)] = rows
        timeline = timeline_of(current)
        self._segment_bytes = size
        if self._lineage is None or self._lineage.timeline != timeline:
            await run_blocking(lambda: self.spool.note_timeline(current[:8]))
            self._lineage = await run_blocking(lambda: Lineage.read(self._layout.wal, timeline))
            self._takeover_at = time.monotonic() + TAKEOVER_S
        async with self.lock:
            ready = await run_blocking(self.spool.ready)
            waiting = [name for name in ready if WAL_FILE.fullmatch(name)]
            self.waiting_bytes = len(waiting) * self._segment_bytes
            if drops := self.waiting_bytes > self._budget:
                cause = f"{len(waiting)} WAL files exceed archive_budget, and are dropped"
                await run_blocking(lambda: self._note_gap(cause))
                await run_blocking(lambda: self.spool.mark_done(waiting))
                waiting = []
            self._completed[timeline] = wal_file_offset(current, size)
            await run_blocking(self._note_progress)
        if state.own.get(keys.HAS_COPIED) or not self._has_repository or drops:
            firsts = (span.start for span in self._inherited().values())
            own = (wal_file_offset(name, size) for name in (current, *waiting))
            state.own[keys.KEEP_FROM] = state.keep_from = min((*firsts, *own))
        if state.keep_from and (limit := wal_file_offset(current, size) - self._budget) > 0:
            # The members' slots must not retain more than the budget either.
            state.own[keys.KEEP_FROM] = state.keep_from = max(state.keep_from, int(limit))
        if (state.has_gap or self._inherited()) and not self._has_repository:
            await run_blocking(lambda: self._look_for_backup(current))
        if (progress := (timeline, archived, bool(ready))) != self._server_progress[0]:
            self._server_progress = progress, time.monotonic()
        is_stalled = time.monotonic() - self._server_progress[1] > STALL_S
        fault = "fails" if has_failed else "makes no progress" if is_stalled else ""
        self._server_error = "; ".join(self._describe(fault if ready else ""))
        return bool(drops)

    def _look_for_backup(self, current: str) -> None:
        """Close the gap if the history file of a later base backup is in pg_wal."""
        if self._gap_seen[0] != self.state[keys.GAP]:
            self._gap_seen = self.state[keys.GAP], current
        newest = max((file.name for file in self._layout.wal.glob("*.backup")), default="0")
        if newest >= self._gap_seen[1]:
            self.state.merge({keys.CLOSED_GAP: self._gap_seen[0]})
        if timeline_of(newest) == timeline_of(current) and time.monotonic() > self._takeover_at:
            self.state.merge({keys.BACKUP_TIMELINE: timeline_of(newest)})

    def _describe(self, fault: str) -> Iterator[str]:
        if fault or self.waiting_bytes > self._budget / 2:
            limit = ""
            if self._budget < math.inf:
                limit = f", and is dropped at {self._budget / MB:.0f} MB"
            yield (
                f"unarchived WAL accumulates{limit}, because archiving {fault or 'is too slow'}; "
                f"check {self._subject} (see {self._configuration.log})"
            )
        if self.state.has_gap and not self._has_repository:
            yield "the WAL archive has a gap; take a base backup of the primary"
        elif self._inherited() and time.monotonic() > self._takeover_at + STALL_S / 6:
            yield (
                "the WAL archive may lack files of a former primary; check archive_command, start "
                "that node, or take a base backup of the primary"
            )
