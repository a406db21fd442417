"""Timeline histories, and the WAL files that a recovery along one of them reads."""

import re
from bisect import bisect_right
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from hamgr.databases.postgresql.programs import format_lsn, parse_lsn

_ENTRY = re.compile(r"(?m)^(\d+)\t([0-9A-F]+/[0-9A-F]+)\t(.*)")
_PROMOTION = "no recovery target specified"
"""The reason in a history file if a recovery had no target. PostgreSQL does not translate it."""


class Lineage(NamedTuple):
    """A timeline and its ancestors, oldest first."""

    timelines: tuple[int, ...]
    starts: tuple[int, ...]
    """The offset at which each timeline begins."""
    last_restore: int
    """The newest timeline that a recovery to a target has created, or 0."""

    @classmethod
    def parse(cls, timeline: int, history: str) -> "Lineage":
        """Return the lineage of a timeline, given the text of its history file."""
        entries = _ENTRY.findall(history)
        timelines = (*(int(parent) for parent, _, _ in entries), timeline)
        restores = (timelines[i] for i, each in enumerate(entries, 1) if each[2] != _PROMOTION)
        # A recovery that stops before a promotion still lists that promotion's timeline as an
        # ancestor, so the offsets can decrease. Such a timeline contributes no WAL.
        ends = accumulate((parse_lsn(offset) for _, offset, _ in reversed(entries)), min)
        starts = (0, *sorted(ends))
        return cls(timelines, starts, max(restores, default=0))

    @classmethod
    def read(cls, wal: Path, timeline: int) -> "Lineage":
        """Read a history file from a WAL directory. Blocks, and raises OSError."""
        file = wal / history_name(timeline)
        return cls.parse(timeline, file.read_text(errors="replace") if file.exists() else "")

    @property
    def timeline(self) -> int:
        """The newest timeline."""
        return self.timelines[-1]

    @property
    def key(self) -> str:
        """Identifies the newest timeline. A promotion that does not know it reuses its number."""
        return f"{self.timeline}@{format_lsn(self.starts[-1])}"

    def timeline_at(self, offset: int) -> int:
        """Return the timeline on which the byte at `offset` was written."""
        return self.timelines[bisect_right(self.starts, offset) - 1]

    def file_at(self, offset: int, size: int) -> str:
        """Return the WAL file with `offset`. A file in which a timeline begins belongs to that."""
        timeline = self.timeline_at(offset - offset % size + size - 1)
        return f"{timeline:08X}{offset >> 32:08X}{(offset & 0xFFFFFFFF) // size:08X}"


def history_name(timeline: int) -> str:
    """Return the name of a timeline's history file."""
    return f"{timeline:08X}.history"


def timeline_of(name: str) -> int:
    """Return the timeline of a WAL or history file."""
    return int(name[:8], 16)
