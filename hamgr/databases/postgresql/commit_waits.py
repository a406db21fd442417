"""Measures how long the commits of a primary's clients wait for its disk and its replicas.

hamgr makes no test commit on PostgreSQL, because an idle server would then fill its archive with
WAL files. It follows the wait events instead (PostgreSQL manual, "The Cumulative Statistics
System").
"""

from collections.abc import Collection
from typing import NamedTuple

from hamgr.databases.runtime.commit_times import CommitTimes

SAMPLE_INTERVAL_S = 1.0
IDLE_S = 30.0
"""The time without a commit after which earlier commits say nothing about the server."""
WAL_WAITS = "'walwrite', 'walsync', 'walinitwrite', 'walinitsync', 'walinsert'"
"""The wait events of a process that needs the WAL's disk, as an SQL list in lower case."""
QUERY = f"""
SELECT pg_snapshot_xmax(pg_current_snapshot())::text,
    coalesce(array_agg(backend_xid::text), '{{}}'),
    coalesce(array_agg(backend_xid::text)
        FILTER (WHERE lower(wait_event) IN ('syncrep', {WAL_WAITS})), '{{}}')
FROM pg_stat_get_activity(NULL) WHERE backend_xid IS NOT NULL
"""
"""Returns one row with the fields of `Transactions`."""


class Transactions(NamedTuple):
    """The IDs of the transactions that write, at one moment."""

    first_unfinished: str
    """This and all later transactions are unfinished, so it changes when the newest one ends."""
    running: Collection[str]
    waiting: Collection[str]
    """Those that wait for the WAL's disk or for a replica."""


class CommitWaits:
    """Takes the longest wait among the commits of each second as a sample."""

    def __init__(self) -> None:
        self.times = CommitTimes()
        self._waiting_since: dict[str, float] = {}
        self._first_unfinished = ""
        self._observed_at = self._sampled_at = self._active_at = 0.0
        self._longest_s: float | None = None
        """The longest wait since the last sample, or None if no transaction has ended."""

    def observe(self, transactions: Transactions, now: float) -> None:
        """Add an observation. `now` is in seconds on a monotonic clock.

        A wait is measured between the first and the last observation that find it, so a pause of
        the observer cannot make it seem longer than it was.
        """
        # A bulk load also waits for the WAL, but then goes on. Only a commit ends with its wait.
        ended_s = [
            self._observed_at - since
            for xid, since in self._waiting_since.items()
            if xid not in transactions.running
        ]
        has_ended = bool(ended_s) or transactions.first_unfinished != self._first_unfinished
        if has_ended:
            self._longest_s = max([self._longest_s or 0.0, *ended_s])
        if self._longest_s is not None and now - self._sampled_at >= SAMPLE_INTERVAL_S:
            self.times.record(self._longest_s)
            self._longest_s = None
            self._sampled_at = now
        if has_ended or transactions.waiting:
            self._active_at = now
        elif now - self._active_at > IDLE_S:
            self.times.clear()
        self._waiting_since = {x: self._waiting_since.get(x, now) for x in transactions.waiting}
        self._first_unfinished = transactions.first_unfinished
        self._observed_at = now
