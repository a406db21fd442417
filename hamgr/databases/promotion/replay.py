"""Measures whether a replica's replay would delay its promotion (rule R9)."""

from collections import deque
from typing import NamedTuple

from hamgr.databases.promotion.model import PromotionObservation
from hamgr.model.types import SECOND, Duration, Instant

WINDOW: Duration = SECOND
"""Replay is slow if it is this far behind, and would need as long again at its current rate."""
LAGGING_HOLD: Duration = 5 * SECOND
"""How long a replica that still has a source counts as lagging after its replay was slow."""
PENALTY_HOLD: Duration = 60 * SECOND
"""How long a lowered score lasts, so that bursts of writes do not keep changing the successor."""
LAG_STEP = 64 << 20
"""A replica loses a point of its score for each this many bytes that it has yet to replay."""


class _Sample(NamedTuple):
    at: Instant
    seen: PromotionObservation


class ReplayMeter:
    """Follows the observations of one server."""

    def __init__(self) -> None:
        self.is_slow = False
        self.is_lagging = False
        """Like `is_slow`, but it ends only after LAGGING_HOLD, or when the replica has settled."""
        self.penalty = 0
        """The points that the replica loses of its score."""
        self._samples: deque[_Sample] = deque()
        self._lagging_until: Instant = 0
        self._penalty_until: Instant = 0

    def observe(self, seen: PromotionObservation, primary_offset: int, now: Instant) -> None:
        """Take note of an observation. `primary_offset` is 0 if there is no primary."""
        samples = self._samples
        if seen.primary or seen.settled or not seen.ready:
            samples.clear()
            self.is_slow = False
            self._lagging_until = 0
        else:
            samples.append(_Sample(now, seen))
            while len(samples) > 1 and now - samples[1].at >= WINDOW:
                samples.popleft()
            self.is_slow = _is_slow(samples[0].seen, seen, now - samples[0].at)
        if self.is_slow:
            self._lagging_until = now + LAGGING_HOLD
        self.is_lagging = now < self._lagging_until
        lag = max(seen.backlog, primary_offset - seen.offset) if seen.ready else 0
        penalty = self.is_slow + lag // LAG_STEP
        if penalty >= self.penalty or now >= self._penalty_until:
            self.penalty = penalty
            self._penalty_until = now + PENALTY_HOLD


def _is_slow(before: PromotionObservation, seen: PromotionObservation, elapsed: Duration) -> bool:
    replayed = seen.offset - before.offset
    # A detached replica that does not settle is hung, even if it has nothing to replay.
    is_behind = replayed < before.backlog or (before.end is not None and seen.end is not None)
    return elapsed >= WINDOW and is_behind and seen.backlog * elapsed >= replayed * WINDOW
