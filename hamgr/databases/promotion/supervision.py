"""Watches a member's disk and server, and decides when to kill the server (rules R12 and R13).

Only the timing is decided here. `Member` decides whether a kill may take the place of a shutdown.
"""

from enum import Enum, auto

from hamgr.databases.promotion import election
from hamgr.databases.promotion.flush import FlushMonitor
from hamgr.databases.promotion.local import LocalState
from hamgr.model.types import SECOND, Duration, Instant

KILL_AFTER: Duration = SECOND // 2
"""How long a failover waits for an immediate shutdown before the server is killed."""


class Shutdown(Enum):
    """How a server is being stopped."""

    CLEAN = auto()
    IMMEDIATE = auto()
    """The server may be a primary, and a failover waits for it."""


class ServerSupervisor:
    """Measures for how long one server has failed to flush, to answer or to stop."""

    def __init__(self, local: LocalState, flush: FlushMonitor) -> None:
        self.silent_since: Instant | None = None
        """Since when the server has ignored new connections although its disk works."""
        self._local = local
        self._flush = flush
        self._stopping_since: Instant | None = None

    def watch(self, now: Instant, *, is_primary: bool) -> None:
        """Update the flush monitor and `silent_since`."""
        local = self._local
        record = self._local.stored.sync_set
        peers = local.peers(now) if is_primary else []
        self._flush.advance(
            now,
            local.policy.flush_timeout,
            is_primary=is_primary,
            has_successor=bool(record and election.has_successor(local.policy, record, peers)),
        )
        is_silent = local.seen.ignores_connections and not self._flush.is_suspect
        self.silent_since = (self.silent_since or now) if is_silent else None

    def should_kill(self, awaited: Shutdown | None, now: Instant) -> bool:
        """Return whether the awaited shutdown, if there is one, has taken too long."""
        if awaited is None:
            self._stopping_since = None
            return False
        if self._stopping_since is None:
            self._stopping_since = now
        if awaited is Shutdown.CLEAN:
            return self._flush.has_failed  # The checkpoint of a clean stop can saturate a disk.
        return self._flush.is_stalled or now - self._stopping_since >= KILL_AFTER
