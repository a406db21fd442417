"""Finds the end of a replica's WAL with pg_waldump, where SQL cannot tell it."""

import asyncio
import re
import time
from contextlib import suppress

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.postgresql import programs
from hamgr.databases.postgresql.layout import Layout
from hamgr.databases.postgresql.programs import WAL_FILE, ControlData, format_lsn, parse_lsn
from hamgr.databases.postgresql.timelines import Lineage
from hamgr.databases.runtime.system import ServerError, run

_TAILS = (1 << 16, 1 << 22, 1 << 30)
"""How many bytes before the received offset the searches for the last complete record begin."""
_SCAN_WAIT_S = 0.05
_SCAN_RETRY_S = 5.0


class EndFinder:
    """Finds the end of a detached replica's WAL ahead of its replay, in the background."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._task: asyncio.Task[int | None] | None = None
        self._retry_at = 0.0

    def reset(self) -> None:
        """Forget the result, because the WAL may change."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def find(self, replayed: int, received: int | None, segment_bytes: int) -> int | None:
        """Return the end of the last complete record, or None if it is not known yet.

        `received` is None if the server has not asked for WAL since its start. It asks only when it
        has replayed all that it has, so no record that is left to replay ends after `received`.
        """
        if received is not None and replayed >= received:
            return replayed
        if self._task is None:
            self._task = asyncio.create_task(self._scan(replayed, received, segment_bytes))
            self._retry_at = time.monotonic() + _SCAN_RETRY_S
            await asyncio.wait([self._task], timeout=_SCAN_WAIT_S)
        if not self._task.done():
            return None
        if (end := self._task.result()) is not None and end >= replayed:
            return end
        if time.monotonic() > self._retry_at:
            self.reset()
        return None

    async def _scan(self, replayed: int, received: int | None, size: int) -> int | None:
        with suppress(ServerError, OSError, ValueError):
            names = await run_blocking(lambda: _file_names(self._layout))
            timeline = int(max(names)[:8], 16)
            began = await run_blocking(lambda: _timeline_start(self._layout, timeline))
            known = received - 1 if received else max(replayed, began)
            first, limit = _extent(names, timeline, known - known % size, size)
            for tail in _TAILS if first <= known < limit else ():
                if end := await _read_to_end(
                    self._layout, timeline, max(first, known - tail), limit
                ):
                    # Until the first file is complete, the previous timeline's copy has more.
                    return end if end >= began else None
        return None


def _file_names(layout: Layout) -> list[str]:
    files = (layout.data / "pg_wal").iterdir()
    return [each.name for each in files if WAL_FILE.fullmatch(each.name)]


def _timeline_start(layout: Layout, timeline: int) -> int:
    """Return the offset at which a timeline began, which is the last entry of its history file."""
    text = (layout.data / f"pg_wal/{timeline:08X}.history").read_text() if timeline > 1 else ""
    return Lineage.parse(timeline, text).starts[-1]


def _extent(names: list[str], timeline: int, start: int, size: int) -> tuple[int, int]:
    """Return the bounds of a timeline's consecutive files around the one that begins at `start`.

    pg_waldump prints no result if it runs into a missing file.
    """
    present = {programs.wal_file_offset(n, size) for n in names if int(n[:8], 16) == timeline}
    first = limit = start
    while limit in present:
        limit += size
    while first - size in present:
        first -= size
    return first, limit


async def _read_to_end(layout: Layout, timeline: int, start: int, limit: int) -> int | None:
    """Return the end of the last of the valid records after `start`, or None if there is none."""
    span = "-s", format_lsn(start), "-e", format_lsn(limit)
    _, output = await _dump(layout, "-t", timeline, *span, "--stats")
    match = re.search(r"WAL statistics between \S+ and (\w+/\w+):", output)
    return parse_lsn(match[1]) if match else None


def is_record_end(flushed: int) -> bool:
    """Return whether an offset that a primary or a replica has flushed is certain to end a record.

    PostgreSQL flushes and sends WAL up to the end of a record or of a page (XLogBackgroundFlush and
    XLogSendPhysical in its source). A page has a multiple of 1 kB, and a header of up to 40 bytes.
    """
    return flushed % 1024 > 40


async def has_record(layout: Layout, offset: int, segment_bytes: int) -> bool:
    """Return whether a complete record begins at `offset`. Raises ServerError or OSError."""
    name = f"{offset >> 32:08X}{(offset & 0xFFFFFFFF) // segment_bytes:08X}"
    files = (layout.data / "pg_wal").glob("?" * 8 + name)
    timeline = max((int(file.name[:8], 16) for file in files), default=1)
    return (await _dump(layout, "-t", timeline, "-s", format_lsn(offset), "-n", 1))[0]


async def find_end(layout: Layout, file: str) -> int | None:
    """Return the offset at which recovery will end, given that it has reached the WAL file `file`.

    Return None unless recovery has reached the last file, and the data is consistent at its end.
    The server must have no source. Raises ServerError or OSError.
    """
    control = await ControlData.read(layout.bin, layout.data)
    size = control.segment_bytes
    timeline = int(file[:8], 16)
    names = _file_names(layout)
    if any(name[:8] > file[:8] for name in names) or control.location("Backup start location"):
        return None
    first = programs.wal_file_offset(file, size)
    limit = _extent(names, timeline, first, size)[1]
    start = control.location("Latest checkpoint location")
    if control.checkpoint_timeline != timeline:
        start = _timeline_start(layout, timeline) or start
    if (end := await _read_to_end(layout, timeline, start, limit)) is None:
        return None
    return (
        end if control.location("Minimum recovery ending location") <= end <= first + size else None
    )


async def _dump(layout: Layout, *arguments: object) -> tuple[bool, str]:
    """Return whether pg_waldump succeeded, and its output. It fails at the end of the WAL."""
    output = ""

    def on_output(text: str) -> None:
        nonlocal output
        output = text

    with suppress(ServerError):
        program = layout.bin / "pg_waldump"
        wal = layout.data / "pg_wal"
        return True, await run(program, "-p", wal, *arguments, on_output=on_output)
    if not output:
        raise ServerError("pg_waldump failed without a message")
    return False, output
