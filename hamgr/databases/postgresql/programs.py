"""Runs PostgreSQL's programs, and reads the files that describe a data directory."""

import re
import sys
from pathlib import Path

from hamgr.databases.runtime.system import ServerError, run

LIMITS = {
    "max_connections": "max_connections setting",
    "max_worker_processes": "max_worker_processes setting",
    "max_wal_senders": "max_wal_senders setting",
    "max_prepared_transactions": "max_prepared_xacts setting",
    "max_locks_per_transaction": "max_locks_per_xact setting",
}
"""The parameters that must not be lower on a replica, with their names in pg_controldata."""
FIRST_USER_OID = 16384
WAL_FILE = re.compile(r"[0-9A-F]{24}")


def system_identifier(data: Path) -> str:
    """Return the system identifier, the first field of pg_control, or "" if there is no data."""
    try:
        with open(data / "global/pg_control", "rb") as file:
            return str(int.from_bytes(file.read(8), sys.byteorder))
    except (FileNotFoundError, NotADirectoryError):
        return ""


class ControlData:
    """The output of pg_controldata. Its field names are stable in the C locale."""

    def __init__(self, output: str) -> None:
        pairs = (line.partition(":") for line in output.splitlines())
        self._fields = {name: value.strip() for name, _, value in pairs}

    @classmethod
    async def read(cls, programs: Path, data: Path) -> "ControlData":
        """Run pg_controldata. Raises ServerError."""
        return cls(await run(programs / "pg_controldata", "-D", data))

    def number(self, name: str) -> int:
        """Return a numeric field. Raises ServerError if it is missing."""
        try:
            return int(self._fields[name])
        except (KeyError, ValueError):
            raise ServerError(f"pg_controldata does not report {name!r}") from None

    def location(self, name: str) -> int:
        """Return a field that is a log offset. Raises ServerError if it is missing."""
        try:
            return parse_lsn(self._fields[name])
        except (KeyError, ValueError):
            raise ServerError(f"pg_controldata does not report {name!r}") from None

    @property
    def is_shut_down(self) -> bool:
        """Whether the server has written its shutdown checkpoint or restartpoint."""
        return self._fields.get("Database cluster state") in ("shut down", "shut down in recovery")

    @property
    def has_minimal_wal(self) -> bool:
        """Whether the server last ran with `wal_level = minimal`."""
        return self._fields.get("wal_level setting") == "minimal"

    @property
    def tracks_commit_times(self) -> bool:
        """Whether the server last ran with `track_commit_timestamp`."""
        return self._fields.get("track_commit_timestamp setting") == "on"

    @property
    def checkpoint_timeline(self) -> int:
        """The timeline of the last checkpoint."""
        return self.number("Latest checkpoint's TimeLineID")

    @property
    def timeline(self) -> int:
        """The newest timeline from which the data files have changes."""
        return max(self.checkpoint_timeline, self.number("Min recovery ending loc's timeline"))

    @property
    def segment_bytes(self) -> int:
        """The size of a WAL file."""
        return self.number("Bytes per WAL segment")


def newest_timeline(data: Path, known: int) -> int:
    """Return the timeline that recovery aims for, found as PostgreSQL finds it."""
    candidate = known + 1
    while (file := data / f"pg_wal/{candidate:08X}.history").exists():
        if file.stat().st_size:  # An empty file only reserves its number; see `timeline_gap`.
            known = candidate
        candidate += 1
    return known


def wal_file_offset(name: str, segment_bytes: int) -> int:
    """Return the log offset at which a WAL file begins."""
    return (int(name[8:16], 16) << 32) + int(name[16:24], 16) * segment_bytes


def format_lsn(offset: int) -> str:
    """Return a log offset in PostgreSQL's notation."""
    return f"{offset >> 32:X}/{offset & 0xFFFFFFFF:X}"


def parse_lsn(text: str) -> int:
    """Return the log offset that `text` gives in PostgreSQL's notation. Raises ValueError."""
    high, low = text.split("/")
    return (int(high, 16) << 32) + int(low, 16)
