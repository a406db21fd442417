"""The users' requests as the proxies count them, and the figures that follow from the counts.

Percentiles of several proxies or periods cannot be combined, but their histograms can be added.
"""

from collections.abc import Collection, Sequence

from msgspec import Struct

BUSY_HEADER = "X-Hamgr-Busy"
"""Marks the response with which a proxy refuses a request that has waited too long."""
OWN_AGENT = "hamgr/"
"""The beginning of the header `User-Agent` in hamgr's test requests."""
WINDOW_S = 60
"""The period that the status describes."""
SILENCE_S = 20
"""Servers that answer nothing for this long may be hung. An end-to-end check needs as long."""
ERRORS_MIN = 10
"""Fewer failed requests are no evidence that a server is broken."""
BOUNDS_MS = (
    *(5, 10, 25, 50, 75, 100, 150, 250, 350, 500, 750, 1000, 1500, 2500, 3500, 5000, 7500),
    *(10_000, 15_000, 20_000, 30_000, 45_000, 60_000, 120_000, 300_000),
)
"""The inclusive upper bounds of the histogram's buckets. One more bucket has the rest."""


class RequestCounts(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Finished requests, except hamgr's own, WebSockets, and those without complete headers."""

    buckets: tuple[int, ...] = (0,) * (len(BOUNDS_MS) + 1)
    """Their number by the time until the response began, including the wait in the queue."""
    time_ms: int = 0
    """The sum of these times."""
    errors: int = 0
    """Those with a status from 500, including `refused` and `faults`."""
    refused: int = 0
    """Those that ended in the queue."""
    faults: int = 0
    """Those that a server answered with an error, dropped, or did not answer in time."""

    @property
    def requests(self) -> int:
        """The number of all requests."""
        return sum(self.buckets)

    @property
    def are_mostly_faults(self) -> bool:
        """Whether the servers have failed more requests than they have answered well."""
        return self.faults > self.requests - self.errors


class ProxyTraffic(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one proxy reports. It has no ages, so it does not change while the proxy is idle."""

    total: RequestCounts = RequestCounts()
    """Since the start of the proxy's worker."""
    recent: RequestCounts = RequestCounts()
    """Within WINDOW_S."""
    queued: int = 0
    """The requests that wait now."""
    is_congested: bool = False
    """Requests have recently waited in the queue for long, or have been refused from it."""
    gets_answers: bool = False
    """A server has answered a request without an error within SILENCE_S."""


class TrafficFigures(Struct, frozen=True, kw_only=True):
    """What the users of all proxies got in a period. None means that there was no request."""

    requests_per_s: float
    error_percent: float | None
    p95_ms: float | None
    queued: int
    """In the status, the requests that wait now. In the report, the most that waited at once."""


def added(counts: Collection[RequestCounts]) -> RequestCounts:
    """Return the sum of the counts of several proxies or periods."""
    if not counts:
        return RequestCounts()
    return RequestCounts(
        buckets=tuple(map(sum, zip(*(each.buckets for each in counts), strict=False))),
        time_ms=sum(each.time_ms for each in counts),
        errors=sum(each.errors for each in counts),
        refused=sum(each.refused for each in counts),
        faults=sum(each.faults for each in counts),
    )


def p95_ms(buckets: Sequence[float]) -> float | None:
    """Return the 95th percentile of a histogram over BOUNDS_MS, or None if that is empty.

    Like Prometheus's `histogram_quantile`, this interpolates, and returns at most the last bound.
    """
    rank = 0.95 * sum(buckets)
    if not rank:
        return None
    for lower, upper, count in zip((0, *BOUNDS_MS), BOUNDS_MS, buckets, strict=False):
        if rank <= count:
            return round(lower + (upper - lower) * rank / count, 1)
        rank -= count
    return float(BOUNDS_MS[-1])
