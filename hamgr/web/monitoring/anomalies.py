"""Warns when a measurement leaves its usual range. A warning never affects placement.

The method is the Hampel test: a series is anomalous while its median over the last two minutes
exceeds the median of the last day by several robust standard deviations. Medians ignore short
bursts, and a minimum increase for each signal ignores changes that are too small to matter.
"""

import logging
from collections import deque
from collections.abc import Iterator, Mapping
from statistics import median
from typing import NamedTuple

from hamgr.control import AgentStatus, Anomaly
from hamgr.web.monitoring.links import LinkCounts, link_counts, round_trips_s, zookeeper_latency_s
from hamgr.web.monitoring.samples import Metric, Sample, Series

log = logging.getLogger(__name__)

BUCKET_S = 10
WINDOW_BUCKETS = 12
_BUCKETS_PER_MINUTE = 60 // BUCKET_S
BASELINE_MINUTES = 24 * 60
RECENT_MINUTES = 10
"""The newest minutes are not part of the baseline, which would otherwise follow a gradual rise."""
WARM_UP_MINUTES = 5
DEVIATIONS = 6
FACTOR = 3
"""A value must also be this multiple of the usual one."""
RECOVERY_BUCKETS = 6
_MAD_TO_DEVIATION = 1.4826
"""Makes the median absolute deviation (MAD) estimate the standard deviation of normal data."""


class Signal(NamedTuple):
    """A kind of measurement, in the unit in which it is shown."""

    name: str
    title: str
    """A format string that takes the subject."""
    unit: str
    increase_min: float
    is_usually_zero: bool = False
    """The signal can be evaluated before it has a baseline."""
    limit_max: float = float("inf")
    """A higher value is anomalous even if it has become usual."""


LOSS = Signal("heartbeat_loss", "heartbeat loss from {}", "%", 2, is_usually_zero=True, limit_max=5)
ROUND_TRIP = Signal("heartbeat_round_trip", "heartbeat round trip to {}", "ms", 5)
ZOOKEEPER = Signal("zookeeper_latency", "latency of {}", "ms", 20)
LAG = Signal("replication_lag", "replication lag of {}", "MiB", 16, is_usually_zero=True)
CHECK = Signal("check_latency", "latency of check {}", "ms", 50)
SIGNALS = (LOSS, ROUND_TRIP, ZOOKEEPER, LAG, CHECK)
Key = tuple[Signal, str]
"""A signal and its subject."""


class _Series:
    def __init__(self, signal: Signal, subject: str) -> None:
        self._signal = signal
        self._subject = subject
        self.values: list[float] = []
        """The measurements of the current bucket."""
        self._window: deque[float] = deque(maxlen=WINDOW_BUCKETS)
        self._minutes: deque[float] = deque(maxlen=BASELINE_MINUTES)
        self._buckets = self._normal_buckets = self.empty_buckets = 0
        self._usual = 0.0
        self._limit = signal.increase_min if signal.is_usually_zero else float("inf")
        self.anomaly: Anomaly | None = None

    def close_bucket(self) -> None:
        values, self.values = self.values, []
        self.empty_buckets = 0 if values else self.empty_buckets + 1
        self._normal_buckets += 1
        if values:
            # Most seconds lose no heartbeat even on a bad link, so loss needs the mean.
            self._add(sum(values) / len(values) if self._signal is LOSS else median(values))
        if self._normal_buckets >= RECOVERY_BUCKETS:
            self.anomaly = None

    def _add(self, value: float) -> None:
        self._window.append(value)
        self._buckets += 1
        if len(self._window) <= WINDOW_BUCKETS // 2:
            return
        # This is the lower median. In a new series, the missing buckets count as low.
        level = sorted(self._window, reverse=True)[WINDOW_BUCKETS // 2]
        if level > self._limit:
            self._normal_buckets = 0
            self.anomaly = self._describe(level)
        if self._buckets % _BUCKETS_PER_MINUTE == 0:
            self._minutes.append(level)
            self._update_baseline()

    def _update_baseline(self) -> None:
        history = list(self._minutes)[:-RECENT_MINUTES]
        if len(history) >= WARM_UP_MINUTES:
            self._usual = usual = median(history)
            deviation = _MAD_TO_DEVIATION * median(abs(value - usual) for value in history)
            limit = max(
                usual + max(DEVIATIONS * deviation, self._signal.increase_min), FACTOR * usual
            )
            self._limit = min(limit, self._signal.limit_max)

    def _describe(self, level: float) -> Anomaly:
        signal = self._signal
        unit = self._signal.unit
        return Anomaly(
            signal=signal.name,
            text=f"{signal.title.format(self._subject)} is {level:.1f} {unit} over the last "
            f"two minutes (usually {self._usual:.1f} {unit}, limit {self._limit:.1f} {unit})",
        )


class AnomalyDetector:
    """Judges any number of series. It uses no clock of its own."""

    def __init__(self) -> None:
        self._series: dict[Key, _Series] = {}
        self._bucket_end = 0.0

    @property
    def anomalies(self) -> tuple[Anomaly, ...]:
        """The current warnings."""
        return tuple(series.anomaly for series in self._series.values() if series.anomaly)

    def add(self, now_s: float, values: Mapping[Key, float]) -> None:
        """Add measurements that were taken at the monotonic time `now_s`."""
        if now_s >= self._bucket_end:
            self._bucket_end = (now_s // BUCKET_S + 1) * BUCKET_S
            for key, series in list(self._series.items()):
                before = series.anomaly
                series.close_bucket()
                if series.anomaly and not before:
                    log.warning("anomaly: %s", series.anomaly.text)
                elif before and not series.anomaly:
                    log.info("anomaly ended: %s", key[0].title.format(key[1]))
                if series.empty_buckets > BASELINE_MINUTES * _BUCKETS_PER_MINUTE:
                    del self._series[key]
        for key, value in values.items():
            if key not in self._series:
                self._series[key] = _Series(*key)
            self._series[key].values.append(value)


class SignalReader:
    """Extracts the signals of the local node from consecutive statuses."""

    def __init__(self) -> None:
        self._links: dict[tuple[str, str], LinkCounts] = {}
        self._checks: dict[str, tuple[float, int]] = {}

    def read(
        self, agent: AgentStatus, peers: Mapping[str, AgentStatus], samples: Mapping[Series, Sample]
    ) -> dict[Key, float]:
        """Return the signals that have a new value."""
        values = dict((*self._loss(agent), *self._check_latency(agent)))
        for (peer, ring), seconds in round_trips_s(agent, peers).items():
            values[ROUND_TRIP, f"{peer} on ring {ring}"] = seconds * 1000
        if (latency_s := zookeeper_latency_s(agent)) is not None:
            values[ZOOKEEPER, "ZooKeeper"] = latency_s * 1000
        for series, (value, _) in samples.items():
            service, _, node = series.source.rpartition("@")
            if series.metric is Metric.LAG_BYTES and node == agent.node:
                values[LAG, f"{series.group}/{service}"] = value / 2**20
        return values

    def _loss(self, agent: AgentStatus) -> Iterator[tuple[Key, float]]:
        previous, self._links = self._links, link_counts(agent)
        for (peer, ring), counts in self._links.items():
            before = previous.get((peer, ring), counts)
            received = counts.received - before.received
            lost = counts.lost - before.lost
            if received > 0 and lost >= 0:
                yield (LOSS, f"{peer} on ring {ring}"), 100 * lost / (received + lost)

    def _check_latency(self, agent: AgentStatus) -> Iterator[tuple[Key, float]]:
        previous, self._checks = self._checks, {}
        for check in agent.checks:
            name = "/".join(filter(None, (check.group, check.service, check.name)))
            self._checks[name] = totals = (check.latency_sum_ms, check.samples)
            sum_ms, count = previous.get(name, totals)
            if check.samples > count:
                yield (CHECK, name), (check.latency_sum_ms - sum_ms) / (check.samples - count)
