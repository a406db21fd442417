"""What the members know about the WAL archive. It outlives any one of them.

The state consists of numbers that only grow, so members merge it by taking the maximum. Each member
sends it with its reports, and saves it next to the data directory.
"""

import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, json

from hamgr.databases.postgresql.layout import Layout
from hamgr.files import write_file
from hamgr.model.retention import is_future

GAP = "gap"
"""The number of the latest gap."""
CLOSED_GAP = "closed"
"""The number of the latest gap that a base backup has followed."""
BACKUP_TIMELINE = "backup"
"""A timeline with a base backup, which needs no files of earlier timelines."""
TABLESPACE = "tablespace"
"""The highest OID of a tablespace that a primary has had."""
CHECKED = "checked"
"""The Unix time at which a primary last looked for new tablespaces."""
CREATION = "t"
"""With a Unix time before the creation of a tablespace: a time after it."""
REACHED = "e"
"""With the number of a gap: the latest Unix time that has been recoverable since that gap."""
ARCHIVED = "a"
"""With a timeline: the offset before which its files are archived, or counted as a gap."""
CONFLICT = "c"
"""With a timeline: the offset before which the archive has files of another promotion."""
SKIPPED_TO = "s"
"""With a timeline: 1 if a survivor has chosen it, without knowing that it is unused."""
CLAIMED = "claimed"
"""The timeline up to which the repository has confirmed those choices (rule 28.10)."""
REPOSITORY = "r"
"""With the checksum of a repository's location: 1 if this cluster has used it."""
# The following describe the sender at present, and are neither merged nor saved.
KEEP_FROM = ".keep"
"""The offset from which the primary's WAL may be missing from the archive."""
HAS_SPOOL = ".spool"
"""The sender has WAL from its time as primary left to archive."""
HAS_COPIED = ".copied"
"""The primary has sent its own copies of missing files to the repository."""
TIMELINES_MAX = 16
REPORT_LIFETIME_S = 5.0


class ArchiveState:
    """The state of one service. Any thread may use it."""

    def __init__(self, layout: Layout, service: str) -> None:
        self.own: dict[str, int] = {}
        """The values that describe this member at present."""
        self.keep_from = 0
        """The last value of KEEP_FROM from a primary, or 0."""
        self._layout = layout
        self._service = service
        self._values: dict[str, int] = {}
        self._saved: dict[str, int] = {}
        self._peers: dict[str, tuple[Mapping[str, int], float]] = {}
        self._lock = threading.Lock()

    @property
    def _file(self) -> Path:
        return self._layout.sibling("hamgr-archive")

    def __getitem__(self, key: str) -> int:
        return self._values.get(key, 0)

    def by_timeline(self, kind: str) -> dict[int, int]:
        """Return the values of one kind, such as ARCHIVED, by the number in their key."""
        pairs = ((key.partition(":"), value) for key, value in self._values.items())
        return {int(number): value for (prefix, _, number), value in pairs if prefix == kind}

    @property
    def has_gap(self) -> bool:
        """Whether WAL has been lost since the last base backup began."""
        return self[GAP] > self[CLOSED_GAP]

    @property
    def unclaimed_timelines(self) -> list[int]:
        """The timelines of SKIPPED_TO that another cluster may have used too, lowest first."""
        return sorted(each for each in self.by_timeline(SKIPPED_TO) if each > self[CLAIMED])

    def note_skip(self, timeline: int) -> None:
        """Record the timeline that a survivor's promotion is about to choose. Blocks."""
        self.merge({f"{SKIPPED_TO}:{timeline}": 1})
        with suppress(OSError):  # A full disk must not prevent the promotion. The archiver retries.
            self.save()

    def note_gap(self) -> None:
        """Record a gap. The time keeps members that are not in contact from reusing a number."""
        self.merge({GAP: max(self[GAP] + 1, int(time.time()))})

    def note_recoverable(self, until: int) -> None:
        """Record the Unix time that the archive reaches, and a gap if a clock was set back.

        A recovery to a time would stop at the commits with future times, so it needs a backup that
        follows them. They may be those of another primary, or precede a restart.
        """
        if is_future(self[f"{REACHED}:{self[GAP]}"], max(until, time.time())):
            self.note_gap()
        self.merge({f"{REACHED}:{self[GAP]}": until})

    def merge(self, values: Mapping[str, int]) -> None:
        """Raise values."""
        with self._lock:
            if new := {k: v for k, v in values.items() if v > self[k] and k[:1] != "."}:
                self._values = self._values | new
                old = {
                    f"{kind}:{number}"
                    for kind in (ARCHIVED, CREATION)
                    for number in sorted(self.by_timeline(kind))[:-TIMELINES_MAX]
                }
                old |= {f"{REACHED}:{gap}" for gap in self.by_timeline(REACHED) if gap < self[GAP]}
                self._values = {k: v for k, v in self._values.items() if k not in old}

    def receive(self, node: str, values: Mapping[str, int]) -> None:
        """Handle the result of another member's `report`."""
        self.merge(values)
        self._peers = self._peers | {node: (values, time.monotonic())}
        self.keep_from = values.get(KEEP_FROM, self.keep_from)

    def is_reported(self, key: str) -> bool:
        """Return whether this member or a reachable one reports HAS_SPOOL or HAS_COPIED."""
        oldest = time.monotonic() - REPORT_LIFETIME_S
        current = (values for values, at in self._peers.values() if at > oldest)
        return any(values.get(key) for values in (self.own, *current))

    def report(self) -> dict[str, int]:
        """Return the values for the other members."""
        return self._values | self.own

    def load(self) -> None:
        """Merge the saved state, if it is readable. Blocks."""
        with suppress(OSError, DecodeError):
            saved = json.decode(self._file.read_bytes(), type=dict[str, dict[str, int]])
            self.merge(saved.get(self._service, {}))

    def save(self) -> None:
        """Save the state if it has changed. Blocks, and raises OSError."""
        if (values := self._values) != self._saved:
            write_file(self._file, json.encode({self._service: values}))
            self._saved = values
