"""A client that inserts numbered rows and records each acknowledged one.

Run it as a program inside a lab. `Writer` starts it and reads its record.
"""

import itertools
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import psycopg

from hamgr.model.types import NEVER, SECOND, Instant

USER, PASSWORD, DATABASE = "crm", "crm", "crm"
SCHEMA = "CREATE TABLE ledger (writer text, number bigint, PRIMARY KEY (writer, number))"
_INSERT = (
    "INSERT INTO ledger VALUES (%s, %s) RETURNING left(pg_walfile_name(pg_current_wal_lsn()), 8)"
)
_UPDATE = (
    "WITH updated AS (UPDATE pgbench_accounts SET abalance = abalance + 1 "
    "WHERE aid = (SELECT 1 + floor(random() * {})::int)) "
)


class Commit(NamedTuple):
    """An acknowledged insert. Times are on the machine's monotonic clock."""

    writer: str
    number: int
    sent: Instant
    acknowledged: Instant
    timeline: int


def conninfo(address: str) -> str:
    """Return a connection string with the timeouts that a client needs to notice a failover."""
    password = os.environ.get("PGPASSWORD", PASSWORD)
    return (
        f"host={address} user={USER} password={password} dbname={DATABASE} connect_timeout=2 "
        "tcp_user_timeout=500 keepalives_idle=1 keepalives_interval=1 keepalives_count=1"
    )


class Writer:
    """A running client. `command` is `Writer.command`, wrapped to run on some host."""

    def __init__(self, command: Sequence[str], record: Path) -> None:
        self._record = record
        self._commits: list[Commit] = []
        self._bytes_read = 0
        self._lock = threading.Lock()
        record.touch()
        self._process = subprocess.Popen(command, cwd=Path(__file__).parents[3])

    @staticmethod
    def command(
        address: str, record: Path, per_second: float = 50, row_count: int = 0
    ) -> list[str]:
        arguments = (address, record, per_second, row_count)
        return [sys.executable, "-m", __spec__.name, *map(str, arguments)]

    def commits(self) -> list[Commit]:
        with self._lock, open(self._record, "rb") as record:
            record.seek(self._bytes_read)
            for line in record.read().split(b"\n")[:-1]:
                self._bytes_read += len(line) + 1
                self._commits.append(Commit(self._record.name, *map(int, line.split())))
        return list(self._commits)

    def has_written_since(self, since: Instant) -> bool:
        return any(commit.sent > since for commit in self.commits()[-1:])

    def longest_gap_s(self, since: Instant = 0) -> float:
        """Return the longest time between two acknowledgements that ended after `since`."""
        times = [commit.acknowledged for commit in self.commits()]
        gaps = [end - start for start, end in itertools.pairwise(times) if end > since]
        return max(gaps, default=0) / SECOND

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def pause(self) -> None:
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()


def by_former_primaries(commits: Iterable[Commit]) -> list[Commit]:
    """Return the commits that were sent after a later timeline had acknowledged one."""
    commits = list(commits)
    first: dict[int, Instant] = {}
    for commit in sorted(commits, key=lambda each: each.acknowledged):
        first.setdefault(commit.timeline, commit.acknowledged)
    superseded = {
        timeline: min((at for later, at in first.items() if later > timeline), default=NEVER)
        for timeline in first
    }
    return [commit for commit in commits if commit.sent > superseded[commit.timeline]]


def main(address: str, record: Path, per_second: float, row_count: int) -> None:
    statement = (_UPDATE.format(row_count) if row_count else "") + _INSERT
    numbers, port = itertools.count(1), int(os.environ.get("PGPORT", "5432"))
    with open(record, "a", buffering=1) as output:
        while True:
            try:
                # libpq would wait a second for a lost SYN, which would count as an outage.
                socket.create_connection((address, port), timeout=0.05).close()
                with psycopg.connect(conninfo(address), autocommit=True) as connection:
                    while connection.execute("SELECT pg_is_in_recovery()").fetchone() == (True,):
                        time.sleep(1 / per_second)
                    for number in numbers:
                        sent = time.monotonic_ns()
                        [(timeline,)] = connection.execute(statement, (record.name, number))
                        output.write(f"{number} {sent} {time.monotonic_ns()} {int(timeline, 16)}\n")
                        time.sleep(max(0, 1 / per_second - (time.monotonic_ns() - sent) / SECOND))
            except (psycopg.Error, OSError):
                time.sleep(1 / per_second)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), float(sys.argv[3]), int(sys.argv[4]))
