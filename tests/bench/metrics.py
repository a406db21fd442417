"""Benchmark metrics and the schema of build/bench.json.

The metrics come from the client and the kernels, not from the system under test. Instants are
nanoseconds of CLOCK_MONOTONIC.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import Struct

from hamgr.model.types import MILLISECOND, Duration, Instant
from tests.bench.stalls import Stall, stall_time
from tests.lab.outage import SHORTEST_GAP, Acknowledged
from tests.lab.vip_history import Tenure, overlap_duration


class Run(Struct, frozen=True, kw_only=True):
    """The result of injecting one fault into one system. Times are in milliseconds."""

    system: str
    interval_ms: float
    scenario: str
    run: int
    outage_ms: float
    """The longest gap between replies that began before the fault ended."""
    down_ms: float
    """The sum of all gaps longer than 10 ms, from the fault to the end of the observation."""
    two_owners_ms: float
    takeovers: int
    """The number of times that the VIP moved to a different node."""
    healed_down_ms: float
    """The part of `down_ms` after the fault ended."""
    served: bool
    """Whether the client was receiving replies when the fault ended."""
    phases: dict[str, float] = {}
    """Durations of the phases of the failover gap; empty if they are unknown."""
    heartbeats_per_s: float | None = None
    """Mean heartbeat rate per node during the fault; None if the scenario does not count it."""
    still_ms: float = 0.0
    """CPU stall time within gaps longer than 10 ms. The other times exclude it."""
    busy_percent: float
    """Utilization of all CPUs by all processes, from the fault to the end of the observation."""
    timeline: tuple[str, ...] = ()
    """The events that the nodes recorded during the failover gap."""


class IdleUsage(Struct, frozen=True, kw_only=True):
    """Resource usage of an idle system. Values are for the VIP holder unless noted otherwise."""

    system: str
    interval_ms: float
    cpu_percent: float
    """Percent of one core."""
    pss_mib: float
    """Proportional set size. Shared pages, such as libraries, are divided among the lab's nodes."""
    packets_per_s: float
    """Heartbeats sent per second."""
    packets_per_s_mean: float
    """Heartbeats sent per second, averaged over all nodes."""
    cpu_percent_others: float
    """Mean CPU usage of the nodes that do not hold the VIP."""
    rss_mib: float
    """Resident set size summed over the processes, an upper bound for a dedicated machine."""
    locked_mib: float
    """Memory that cannot be paged out (VmLck)."""
    all_packets_per_s: float
    """All packets sent per second. For hamgr, this includes ZooKeeper traffic."""
    seconds: float
    """Duration of the measurement."""
    busy_percent: float
    """Utilization of all CPUs by all processes during the measurement."""
    zookeeper_writes: int | None = None
    """ZooKeeper transactions during the measurement; None if the system does not use ZooKeeper."""
    zookeeper_cpu_percent: float = 0.0
    """CPU usage of the holder's ZooKeeper server, which `cpu_percent` excludes."""
    zookeeper_pss_mib: float = 0.0
    """PSS of the holder's ZooKeeper server, which `pss_mib` excludes. The lab limits its heap."""


class Figure(Struct, frozen=True, kw_only=True):
    """One value of a measurement (tests.bench.measurement). Repeated runs give one value each."""

    measurement: str
    metric: str
    """What was measured, with its unit, as in "last VIP answers (ms)"."""
    system: str
    value: float
    x: float | None = None
    """The position in a series, such as the number of nodes; None if there is no series."""


class Failure(Struct, frozen=True, kw_only=True):
    """A run that failed or was skipped, and therefore has no metrics."""

    system: str
    interval_ms: float | None = None
    """None for a measurement that chooses its own settings."""
    scenario: str
    reason: str

    @property
    def label(self) -> str:
        """The scenario and the interval."""
        return self.scenario + (f" at {self.interval_ms:g} ms" if self.interval_ms else "")


class Results(Struct, kw_only=True):
    """All results of a benchmark."""

    schema: int = 1
    runs: list[Run] = []
    systems: list[IdleUsage] = []
    figures: list[Figure] = []
    failures: list[Failure] = []

    @classmethod
    def load(cls, path: Path) -> "Results":
        """Read a file that `save` wrote. Raises OSError or msgspec.DecodeError."""
        return msgspec.json.decode(path.read_bytes(), type=cls)

    def save(self, path: Path) -> None:
        """Write the results to `path` as JSON, replacing the file atomically."""
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".new")
        temporary.write_bytes(msgspec.json.format(msgspec.json.encode(self)) + b"\n")
        temporary.replace(path)


class ReplyGap(NamedTuple):
    """A period in which the client received no reply.

    Durations exclude CPU stalls, because no system can reply during a stall.
    """

    start: Instant
    end: Instant
    stalls: Sequence[Stall] = ()

    @property
    def length(self) -> Duration:
        """The duration of the gap without CPU stalls."""
        return self.after(self.start)

    def after(self, instant: Instant) -> Duration:
        """Return the duration of the part of the gap after `instant`, without CPU stalls."""
        start = max(self.start, instant)
        return max(0, self.end - start - stall_time(self.stalls, start, self.end))


class RunTimes(NamedTuple):
    """When the fault was injected, when it was removed, and when the observation ended."""

    fault: Instant
    repaired: Instant
    end: Instant


def reply_gaps(
    replies: Sequence[Acknowledged], since: Instant, end: Instant, stalls: Sequence[Stall] = ()
) -> list[ReplyGap]:
    """Return the gaps between consecutive replies that end after `since`.

    The last gap extends from the last reply to `end`.
    """
    times = [reply.at for reply in replies] + [end]
    return [
        ReplyGap(start, stop, [span for span in stalls if span.end > start and span.start < stop])
        for start, stop in pairwise(times)
        if stop > since
    ]


def still_ms(gaps: Collection[ReplyGap]) -> float:
    """Return the CPU stall time within gaps longer than SHORTEST_GAP, in milliseconds."""
    return _ms(
        sum(gap.end - gap.start - gap.length for gap in gaps if gap.end - gap.start > SHORTEST_GAP)
    )


def outage_ms(gaps: Collection[ReplyGap], times: RunTimes) -> float:
    """Return the longest gap that began before the fault ended, in milliseconds."""
    return _ms(max((gap.length for gap in gaps if gap.start < times.repaired), default=0))


def down_ms(gaps: Collection[ReplyGap], since: Instant = 0) -> float:
    """Return the total time after `since` of gaps longer than SHORTEST_GAP, in milliseconds.

    `since` defaults to 0 rather than the time of the fault. That time is taken when the injection
    is complete, so the gap that the fault causes begins earlier.
    """
    return _ms(sum(gap.after(since) for gap in gaps if gap.length > SHORTEST_GAP))


def takeovers(tenures: Collection[Tenure], since: Instant) -> int:
    """Return the number of times that the VIP moved to a different node after `since`."""
    ordered = sorted(tenures, key=lambda period: period.begin)
    return sum(new.begin > since and old.node != new.node for old, new in pairwise(ordered))


def two_owners_ms(
    tenures: Mapping[str, Sequence[Tenure]], dead: Mapping[str, Instant], end: Instant
) -> float:
    """Return the longest total time for which any VIP was on two nodes, in milliseconds.

    A crashed node stops counting as a holder at the time of the crash, even if the lab removes its
    interfaces later.
    """
    return _ms(
        max(
            overlap_duration(list(_truncate_at_crash(periods, dead)), end)
            for periods in tenures.values()
        )
    )


def _truncate_at_crash(tenures: Sequence[Tenure], dead: Mapping[str, Instant]) -> Iterator[Tenure]:
    for tenure in tenures:
        at = dead.get(tenure.node)
        died = at is not None and tenure.begin < at < tenure.end
        yield tenure._replace(end=at) if at is not None and died else tenure


def _ms(duration: Duration) -> float:
    return round(duration / MILLISECOND, 2)
