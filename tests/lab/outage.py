"""Computes a client's outages from its replies. Times are CLOCK_MONOTONIC nanoseconds."""

from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

from hamgr.model.types import MILLISECOND, Duration, Instant

SHORTEST_GAP: Duration = 10 * MILLISECOND


class Gap(NamedTuple):
    """An outage between the last reply at `start` and the next reply at `end`."""

    start: Instant
    end: Instant
    before: str
    """The node of the last reply."""
    after: str
    """The node of the next reply. It differs from `before` after a failover or switchover."""

    @property
    def ms(self) -> float:
        """How long the client was not served, in milliseconds."""
        return (self.end - self.start) / MILLISECOND


class Acknowledged(NamedTuple):
    """One write that was acknowledged."""

    number: int
    sent: Instant
    at: Instant
    node: str


class ProbeResult(NamedTuple):
    """The results of one probe."""

    sent: int
    """The number of writes sent."""
    writes: list[Acknowledged]
    """The acknowledged writes, in the order of their replies."""

    def gaps(self, since: Instant = 0, longer_than: Duration = SHORTEST_GAP) -> list[Gap]:
        """Return the outages and changes of node that ended after `since`."""
        return [
            Gap(previous.at, current.at, previous.node, current.node)
            for previous, current in pairwise(self.in_time)
            if current.at > since
            and (current.at - previous.at > longer_than or previous.node != current.node)
        ]

    def outage(self, since: Instant = 0) -> Gap:
        """Return the longest outage that ended after `since`. Raises ValueError if none."""
        return max(self.gaps(since, longer_than=0), key=lambda gap: gap.end - gap.start)

    @property
    def in_time(self) -> list[Acknowledged]:
        """The acknowledged writes, except those overtaken by a later write.

        A restored link can deliver old replies, which do not show which node serves now.
        """
        newest = accumulate((write.number for write in self.writes), max)
        return [
            write
            for write, number in zip(self.writes, newest, strict=True)
            if write.number == number
        ]

    @property
    def nodes(self) -> list[str]:
        """The nodes that served the client, in order, with one entry per takeover."""
        return [node for node, _ in groupby(write.node for write in self.in_time)]
