"""Measures whether the replay of a starting member advances, so that others wait for it.

A candidate waits for such a member (rule R5), and the engine waits for such a candidate.
"""

from hamgr.databases.promotion.local import LocalState
from hamgr.databases.promotion.model import Data, PromotionObservation, PromotionReport
from hamgr.model.types import SECOND, Duration, Instant

RECOVERY_WAIT: Duration = 30 * SECOND
"""How long a starting member may make no progress before the last primary no longer waits."""


class RecoveryMonitor:
    """Follows the observations of one server, and the reports of the members that it awaits."""

    def __init__(self, local: LocalState) -> None:
        self.progress = 0
        """Grows whenever a replay advances that a promotion of this node may be waiting for."""
        self._local = local
        self._highest: tuple[int, Instant] | None = None
        """The highest offset since the server or this process started, and when it was reached."""
        self._has_recovered = False
        self._was_started = False

    def is_under_way(self, now: Instant) -> bool:
        """Return whether the server has yet to recover valid data, and is making progress."""
        return (
            not self._has_recovered
            and self._local.stored.data is Data.VALID
            and not self.is_stalled(now)
        )

    def is_stalled(self, now: Instant) -> bool:
        """Return whether the server's recovery has made no progress for RECOVERY_WAIT."""
        return self._highest is not None and now - self._highest[1] >= RECOVERY_WAIT

    def receive(self, report: PromotionReport, now: Instant, *, is_candidate: bool) -> None:
        """Take note of a peer's report, before `LocalState` does."""
        local = self._local
        is_waiting = is_candidate and (local.final or local.source)
        if is_waiting and (report.is_recovering or report.is_replaying):
            earlier = (peer for peer in local.peers(now) if peer.node == report.node)
            if any(peer.offset < report.offset for peer in earlier):
                self.progress += 1
        self._highest = self._highest or (0, now)  # The first observation may hang.

    def note_activity(
        self, seen: PromotionObservation, now: Instant, *, is_candidate: bool
    ) -> None:
        """Compare an observation with the previous one, before `LocalState` records it."""
        before = self._local.seen
        is_active = 0 != before.activity != seen.activity != 0
        if is_active and self._highest is not None:
            self._highest = self._highest[0], now
        if is_candidate and (is_active or 0 < before.offset < seen.offset):
            self.progress += 1

    def note_offset(self, seen: PromotionObservation, now: Instant) -> None:
        """Take note of an observation, after `LocalState` has recorded it."""
        if self._local.final or seen.streaming or seen.primary:
            self._has_recovered = True
            self._highest = (0, now)
        elif self._highest is None or seen.offset > self._highest[0]:
            self._highest = seen.offset, now

    def note_start(self, now: Instant) -> None:
        """Record that the server is about to be started."""
        # Time spent stopped is no stall, but repeated starts must not prolong the wait.
        if self._has_recovered or not self._was_started:
            self._highest = (0, now)
            self._was_started = True
        self._has_recovered = False
