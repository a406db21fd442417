"""Decides when a member of a self-electing database kills its hung server (rule M12).

Invariant: a server is killed only while the other members are a working majority without it.

Such a database detects only members that are unreachable. A server that waits for its
disk or a lock keeps its role, and a replica can hold up the primary through flow control.
"""

from hamgr.databases.promotion.flush import FlushMonitor
from hamgr.model.types import SECOND, Duration, Instant

SILENCE_FACTOR = 4
"""A server that does not answer gets this multiple of the timeout, because load can cause that."""


class StallMonitor:
    """Collects the evidence for one member. Call `advance` at least once per second."""

    def __init__(self) -> None:
        self.flush = FlushMonitor()
        self.timeout: Duration = 8 * SECOND
        self.commit_timeout: Duration = 60 * SECOND
        self.is_in_group = self.is_primary = False
        """The server's state at its last answer."""
        self.is_silent = False
        """The last query has timed out."""
        self.is_blocked = False
        """The test commit waits in the server, or has been refused a lock."""
        self._now: Instant | None = None
        self._blocked_for: Duration = 0
        self._silent_for: Duration = 0
        self._spare_for: Duration = 0

    def committed(self) -> None:
        """Record that the server has committed a transaction of any client."""
        self._blocked_for = 0

    def advance(self, now: Instant, *, can_spare: bool) -> str | None:
        """Return why the server must be killed, or None.

        `can_spare` says whether the other members work without it.
        """
        # A pause of the caller or its machine does not count against the server.
        step = 0 if self._now is None else min(now - self._now, SECOND)
        self._now = now
        self._silent_for = self._silent_for + step if self.is_silent else 0
        self._spare_for = self._spare_for + step if can_spare else 0
        if not (self.is_blocked and self.is_primary):
            self._blocked_for = 0
        elif can_spare and not self.flush.is_suspect:
            self._blocked_for += step
        self.flush.advance(now, self.timeout, is_primary=self.is_primary, has_successor=can_spare)
        # When a shared fault ends, the members do not all notice that at the same moment.
        if not self.is_in_group or self._spare_for < self.timeout // 2:
            return None
        if self.flush.should_move if self.is_primary else self.flush.has_failed:
            return "it cannot write to its disk"
        if self._blocked_for >= self.commit_timeout:
            return "its commits have been blocked for commit_timeout, as by a global lock"
        is_hung = self._silent_for >= SILENCE_FACTOR * self.timeout and not self.flush.is_suspect
        return "it does not answer" if is_hung else None
