"""Finds evidence that a replica can never stream from its source (rule R8)."""

from typing import NamedTuple

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.postgresql import segments, wal
from hamgr.databases.postgresql.layout import Layout
from hamgr.databases.postgresql.programs import (
    WAL_FILE,
    ControlData,
    format_lsn,
    wal_file_offset,
)
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.postgresql.timelines import Lineage
from hamgr.databases.promotion.model import PromotionObservation
from hamgr.databases.runtime.system import ServerError


class SourceLog(NamedTuple):
    """The WAL that a primary has."""

    start: int
    """The offset of its oldest WAL file."""
    timeline: int
    ends: dict[int, int]
    """The offset at which it left each earlier timeline."""

    def contains(self, timeline: int, offset: int) -> bool:
        """Return whether a position belongs to the primary's history."""
        return timeline == self.timeline or offset <= self.ends.get(timeline, -1)


async def read_log(source: PostgresqlSession, segment_bytes: int) -> SourceLog | None:
    """Return the WAL of a source, or None if it is not a primary. Raises ServerError."""
    rows = await source.query(
        "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8), "
        "ARRAY(SELECT pg_ls_dir('pg_wal', false, false)) WHERE NOT pg_is_in_recovery()"
    )
    if not rows:
        return None
    [(timeline, names)] = rows
    [(history,)] = await source.query(
        "SELECT coalesce(pg_read_binary_file(%s, 0, 1 << 24, true), '')",
        [f"pg_wal/{timeline}.history"],
    )
    if not history and int(timeline, 16) > 1:
        raise ServerError(f"the primary lacks pg_wal/{timeline}.history", "restore it")
    lineage = Lineage.parse(int(timeline, 16), history.decode(errors="replace"))
    offsets = (wal_file_offset(name, segment_bytes) for name in names if WAL_FILE.fullmatch(name))
    ends = dict(zip(lineage.timelines, lineage.starts[1:], strict=False))
    return SourceLog(min(offsets, default=0), int(timeline, 16), ends)


async def why_unable_to_follow(
    layout: Layout, source: PostgresqlSession, seen: PromotionObservation
) -> str:
    """Return why only a copy can make the replica stream, or "". Raises ServerError or OSError."""
    control = await ControlData.read(layout.bin, layout.data)
    size = control.segment_bytes
    # The source is read first, so that WAL which arrives meanwhile cannot look like a gap.
    log = await read_log(source, size)
    names = await run_blocking(lambda: segments.written(layout.data / "pg_wal"))
    if log is None or not names or not seen.offset:
        return ""
    consistent_at = control.location("Minimum recovery ending location")
    if not (
        seen.timeline <= log.timeline
        and log.contains(control.timeline, consistent_at)
        and log.contains(int(names[-1][:8], 16), seen.offset)
    ):
        return "the data has changes that are not in the primary's history"
    present = {wal_file_offset(name, size) for name in names}
    missing = current = seen.offset - seen.offset % size
    while missing in present:
        missing += size
    is_gone = missing < log.start
    if current < missing == log.start:
        # The last local file may be complete. Only the end of the replay tells.
        if seen.ready:
            is_gone = not await wal.has_record(layout, seen.offset, size)
        else:
            is_gone = current + size == missing
    return f"the primary has removed the WAL before {format_lsn(log.start)}" if is_gone else ""
