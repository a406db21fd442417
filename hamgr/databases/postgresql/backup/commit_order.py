"""Finds the commits that a recovery to a time omits, because a clock was set back before them.

Such a commit can be in any later WAL file, and reading weeks of WAL would delay each restore. The
primary therefore reads each file once, and records in the repository the spans of files in which
the time does not fall. A restore reads whatever no span rules out, so a missing or outdated record
costs only time. The coroutines raise ServerError or OSError.
"""

import tempfile
import time
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.postgresql.backup.catalog import Catalog, Chain, Commit
from hamgr.databases.postgresql.pgbackrest.repository import PgbackrestError, execute
from hamgr.databases.postgresql.programs import format_lsn, parse_lsn
from hamgr.databases.postgresql.timelines import Lineage, timeline_of
from hamgr.model.retention import is_future

UNSAVED_MAX = 10
"""The number of new files after which the spans are stored."""
_TIME_LENGTH = len("2000-01-01 00:00:00")
# pg_waldump exits with status 1 at the end of a file. Any higher status fails the script, because
# an incomplete list would be recorded as ordered.
_COMMIT_TIMES = (
    '{ "$0" -r Transaction "$@" 2>/dev/null; [ $? -le 1 ] || kill $$; } | '
    f'grep -oE "desc: COMMIT(_PREPARED [0-9]+:)? [-0-9 :]{{{_TIME_LENGTH}}}" | uniq'
)


class _Span(Struct, frozen=True, kw_only=True):
    """Consecutive WAL files, in which no commit is dated before a commit of an earlier file."""

    timeline: int
    start: int
    end: int
    """The offset after the last file."""
    last_file: str
    """Its name in the repository, which includes its checksum."""
    latest: float
    """The highest Unix time of a commit."""


class CommitOrder:
    """The order of the commit times in one catalog's WAL files."""

    def __init__(self, catalog: Catalog, local_wal: Path | None = None) -> None:
        """`local_wal` is the primary's directory, whose files need not be downloaded."""
        self.catalog = catalog
        self._local_wal = local_wal
        self._path = f"hamgr/{catalog.repository.stanza}.order-{catalog.stanza.db[-1].id}"
        self._spans: list[_Span] = []
        self._unsaved = 0

    async def has_earlier_commit(self, chain: Chain, stop: Commit) -> bool:
        """Return whether a commit with an earlier time follows `stop` in a chain.

        Times before the backup are ignored: a clock that was once far behind must not make the
        whole history unusable.
        """
        with suppress(PgbackrestError):  # A restore must work without the record.
            await self._load()
        size = self.catalog.segment_bytes
        offset = stop.offset - stop.offset % size
        while offset < chain.end:
            name = chain.lineage.file_at(offset, size)
            times = await self._commit_times(name, max(offset, stop.offset))
            if any(at >= chain.backup.timestamp.start and is_future(stop.time, at) for at in times):
                return True
            span_end = self._span_end(chain.lineage, offset)
            has_reached_stop = any(at >= stop.time for at in times)
            offset = span_end if span_end and has_reached_stop else offset + size
        return False

    async def record(self, chain: Chain, within_s: float) -> None:
        """Add the chain's new files to the spans. Begin no further file after `within_s`."""
        await self._load()
        deadline = time.monotonic() + within_s
        size = self.catalog.segment_bytes
        offset = parse_lsn(chain.backup.lsn.stop or "") // size * size
        while offset < chain.end and time.monotonic() < deadline:
            if span_end := self._span_end(chain.lineage, offset):
                offset = span_end
            else:
                await self._add(chain.lineage.file_at(offset, size), offset)
                offset += size
        if self._unsaved >= UNSAVED_MAX:
            await self.catalog.repository.write_plain(self._path, json.encode(self._spans))
            self._unsaved = 0

    async def _load(self) -> None:
        """Read the spans, and drop those whose files have expired or were replaced."""
        if not self._spans:
            with suppress(DecodeError):
                text = await self.catalog.repository.read_plain(self._path)
                self._spans = json.decode(text or "[]", type=list[_Span])
        stored = set(self.catalog.segments.values())
        self._spans = [each for each in self._spans if each.last_file in stored]

    def _span_end(self, lineage: Lineage, offset: int) -> int | None:
        """Return where the span of the file at `offset` ends or leaves the lineage, if any."""
        size = self.catalog.segment_bytes
        timeline = timeline_of(lineage.file_at(offset, size))
        forks = [start - start % size for start in lineage.starts if start >= offset + size]
        for span in self._spans:
            if span.timeline == timeline and span.start <= offset < span.end:
                return min([span.end, *forks])
        return None

    async def _add(self, name: str, offset: int) -> None:
        times = await self._commit_times(name, offset)
        new = _Span(
            timeline=timeline_of(name),
            start=offset,
            end=offset + self.catalog.segment_bytes,
            last_file=self.catalog.segments[name],
            latest=max(times, default=0),
        )
        for span in self._spans:
            is_adjacent = span.timeline == new.timeline and span.end == offset
            if is_adjacent and not any(is_future(span.latest, at) for at in times):
                self._spans.remove(span)
                new = replace(new, start=span.start, latest=max(span.latest, new.latest))
                break
        self._spans.append(new)
        self._unsaved += 1

    async def _commit_times(self, name: str, start: int) -> set[float]:
        """Return the whole Unix seconds of the commits from an offset to the end of its file.

        A damaged file has none, so that it does not prevent a restore that stops before it.
        """
        if self._local_wal is not None:
            local = self._local_wal / name
            times = await self._read(local, start)
            # Test this afterwards, because the server can rename and reuse the file at any time.
            if await run_blocking(local.exists) and times:
                return times
        catalog = self.catalog
        with tempfile.TemporaryDirectory(dir=catalog.repository.directory) as directory:
            file = Path(directory, name)
            if not await catalog.repository.fetch(catalog.stanza, catalog.segments[name], file):
                return set()
            return await self._read(file, start)

    async def _read(self, file: Path, start: int) -> set[float]:
        command = (self.catalog.programs / "pg_waldump", f"--start={format_lsn(start)}", file)
        output = await execute("sh", "-c", _COMMIT_TIMES, *command)
        texts = {line[-_TIME_LENGTH:] for line in output.splitlines()}
        return {datetime.fromisoformat(f"{text}Z").timestamp() for text in texts}
