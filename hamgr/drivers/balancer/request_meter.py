"""Counts a proxy's finished requests, and judges its queue. No clock or I/O."""

import math
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from hamgr.model.traffic import BOUNDS_MS, SILENCE_S, WINDOW_S, ProxyTraffic, RequestCounts, added

BURST_S = 5.0
"""A queue that empties within this time is ordinary, as when a browser loads a page."""
LONG_WAIT_S = 1.0
HOLD_S = 20.0
"""How long congestion is still reported. An end-to-end check that failed in the queue needs up to
15 s to pass again, and would look like an outage meanwhile."""


class RequestOutcome(Enum):
    """How a request ended."""

    ANSWERED = auto()
    """A server sent a status below 500."""
    REJECTED = auto()
    """The proxy sent such a status itself, or the client left while a server had the request."""
    REFUSED = auto()
    """The proxy ended its wait in the queue."""
    ABANDONED = auto()
    """The client ended its wait in the queue."""
    UNAVAILABLE = auto()
    """The proxy had no server for it."""
    FAULT = auto()
    """A server sent a status from 500, dropped the request, or did not answer in time."""


class FinishedRequest(NamedTuple):
    """One request. `time_ms` ends when the response begins."""

    outcome: RequestOutcome
    time_ms: int
    is_own: bool = False
    """hamgr has sent it. It is evidence about the servers, but not part of the figures."""
    is_routed: bool = False
    """It went to a further port, whose process can answer while the main server is hung."""


class RequestMeter:
    """The traffic of one proxy. Times are seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._total = RequestCounts()
        self._window = deque[tuple[float, RequestCounts]]()
        self._empty_at = math.inf
        self._congested_at = -math.inf
        self._answered_at = -math.inf

    def update(self, finished: Sequence[FinishedRequest], queued: int, now: float) -> ProxyTraffic:
        """Record the requests since the last call, and the current length of the queue."""
        if of_users := [each for each in finished if not each.is_own]:
            counts = _counted(of_users)
            self._window.append((now, counts))
            self._total = added((self._total, counts))
        while self._window and now - self._window[0][0] >= WINDOW_S:
            self._window.popleft()
        self._empty_at = min(self._empty_at, now) if queued else now
        outcomes = {each.outcome for each in finished if not each.is_routed}
        if RequestOutcome.ANSWERED in outcomes:
            self._answered_at = now
        if RequestOutcome.REFUSED in outcomes or self._is_wait_long(queued, now):
            self._congested_at = now
        return ProxyTraffic(
            total=self._total,
            recent=added([counts for _, counts in self._window]),
            queued=queued,
            is_congested=now - self._congested_at < HOLD_S,
            gets_answers=now - self._answered_at < SILENCE_S,
        )

    def _is_wait_long(self, queued: int, now: float) -> bool:
        """Estimate the wait by Little's law, because a request is logged only when it ends."""
        if now - self._empty_at < BURST_S:
            return False
        finished = sum(counts.requests for at, counts in self._window if now - at < BURST_S)
        return queued >= LONG_WAIT_S * finished / BURST_S


def _counted(finished: Sequence[FinishedRequest]) -> RequestCounts:
    buckets = Counter(bisect_left(BOUNDS_MS, each.time_ms) for each in finished)
    outcomes = Counter(each.outcome for each in finished)
    refused = outcomes[RequestOutcome.REFUSED] + outcomes[RequestOutcome.ABANDONED]
    return RequestCounts(
        buckets=tuple(buckets[index] for index in range(len(BOUNDS_MS) + 1)),
        time_ms=sum(each.time_ms for each in finished),
        errors=refused + outcomes[RequestOutcome.UNAVAILABLE] + outcomes[RequestOutcome.FAULT],
        refused=refused,
        faults=outcomes[RequestOutcome.FAULT],
    )
