"""Finds a schema change that holds back all commits while it waits for a table lock (rule M33).

Galera lets a schema change abort ordinary transactions, but not a session that has run LOCK TABLES.
If that session then writes, as the loading of a dump does, its commit waits for the schema change.
Neither statement has a timeout, and KILL ends neither.
"""

import time
from collections.abc import Iterable

from hamgr.databases.mariadb.session import ListedThread
from hamgr.databases.mysql.diagnosis import is_schema_change

_WAITS_FOR_TABLE = "Waiting for table metadata lock"
_WAITS_FOR_TURN = "Waiting to execute in isolation"
_OBSERVED_WITHIN_S = 5.0


class SchemaLockWait:
    """Measures such a wait on the writer."""

    def __init__(self) -> None:
        self.session = 0
        """The ID of the waiting session, or 0."""
        self.seconds = 0.0
        """The length of the wait until the last observation."""
        self._committed = 0
        self._observed_at = 0.0

    def observe(self, threads: Iterable[ListedThread], committed: int) -> None:
        """Take note of the server's threads, and of the number of its last commit."""
        changes = [each for each in threads if is_schema_change(each.statement)]
        waiting = [each.id for each in changes if each.state == _WAITS_FOR_TABLE]
        # A schema change that is at work ends by itself, however long others have to wait for it.
        is_working = any(each.state not in (_WAITS_FOR_TABLE, _WAITS_FOR_TURN) for each in changes)
        session = 0 if is_working else min(waiting, default=0)
        now = time.monotonic()
        if session and session == self.session and committed == self._committed:
            self.seconds += min(now - self._observed_at, _OBSERVED_WITHIN_S)
        else:
            self.seconds = 0.0
        self.session = session
        self._committed = committed
        self._observed_at = now

    def end(self) -> None:
        """Forget the wait, because the server has ended."""
        self.observe((), 0)
