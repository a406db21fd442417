"""Finds the end of a replica's WAL with pg_waldump, where SQL cannot tell it."""

import re
from contextlib import suppress

from hamgr.drivers.postgresql import programs
from hamgr.drivers.postgresql.layout import Layout
from hamgr.drivers.postgresql.programs import WAL_FILE, ControlData, format_lsn, parse_lsn
from hamgr.drivers.replicated.system import ServerError, run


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
    control, wal = await ControlData.read(layout.bin, layout.data), layout.data / "pg_wal"
    size, timeline = control.segment_bytes, int(file[:8], 16)
    names = [each.name for each in wal.iterdir() if WAL_FILE.fullmatch(each.name)]
    if any(name[:8] > file[:8] for name in names) or control.location("Backup start location"):
        return None
    first = limit = programs.wal_file_offset(file, size)
    present = {programs.wal_file_offset(name, size) for name in names if name[:8] == file[:8]}
    while limit in present:  # pg_waldump prints no result if it runs into a missing file.
        limit += size
    start = control.location("Latest checkpoint location")
    if control.checkpoint_timeline != timeline:
        # The last entry of a history file gives the offset at which its timeline began.
        entries = re.findall(r"(?m)^\d+\t(\S+)", (wal / f"{timeline:08X}.history").read_text())
        start = max(map(parse_lsn, entries), default=start)
    span = "-s", format_lsn(start), "-e", format_lsn(limit)
    _, output = await _dump(layout, "-t", timeline, *span, "--stats")
    match = re.search(r"WAL statistics between \S+ and (\w+/\w+):", output)
    if match is None:
        return None
    end = parse_lsn(match[1])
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
        program, wal = layout.bin / "pg_waldump", layout.data / "pg_wal"
        return True, await run(program, "-p", wal, *arguments, on_output=on_output)
    if not output:
        raise ServerError("pg_waldump failed without a message")
    return False, output
