"""Extracts measurements from the cluster status."""

from collections.abc import Iterator
from enum import StrEnum, auto
from typing import NamedTuple

from hamgr.model.spec import ClusterSpec
from hamgr.model.traffic import RequestCounts, added
from hamgr.model.types import GroupName
from hamgr.ports import BackendState, BackendStatus
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
)

_BACKEND_SEPARATOR = " to "
USERS = "users"
"""The source of the series that describe all proxies of a group."""


class Metric(StrEnum):
    """The quantities that the report stores."""

    RESPONSE_TIME_MS = auto()
    ERROR_RATIO = auto()
    """The share of checks or requests that failed, from 0 to 1."""
    THROUGHPUT_PER_S = auto()
    LAG_BYTES = auto()
    WEIGHT = auto()
    REQUESTS_PER_S = auto()
    QUEUED = auto()
    REQUESTS_BY_TIME = auto()
    """The source is the index of a histogram's bucket, and the weight the number of requests."""


class Series(NamedTuple):
    """One quantity of one check or service."""

    metric: Metric
    group: GroupName
    source: str
    """The check or service and its node, as "db@n1". For a backend, as "proxy@n1 to n2"."""

    @property
    def is_backend(self) -> bool:
        """Whether the series measures the requests of clients. Names contain no spaces."""
        return _BACKEND_SEPARATOR in self.source


class Sample(NamedTuple):
    """One measurement of a series."""

    value: float
    weight: float = 1.0
    """The number of requests, checks or seconds of which the value is the mean."""


class Sampler:
    """Turns consecutive statuses into measurements, mostly from the increases of counters."""

    def __init__(self) -> None:
        self._totals: dict[Series, tuple[float, float]] = {}
        self._requests: dict[tuple[GroupName, str, str], RequestCounts] = {}
        """The last counters of each proxy, by group, service and node."""
        self._sampled_at: float | None = None

    def sample(
        self, spec: ClusterSpec, status: ClusterStatus, now_s: float
    ) -> dict[Series, Sample]:
        """Return the series that have a new value. `now_s` is a monotonic time in seconds."""
        values = {key: Sample(lag) for key, lag in _details(status, "lag_bytes", Metric.LAG_BYTES)}
        for key, backend in _backends(status):
            if backend.state == BackendState.UP and backend.weight is not None:
                values[Series(Metric.WEIGHT, *key)] = Sample(backend.weight)
            if backend.requests_per_s and backend.response_time_ms is not None:
                values[Series(Metric.RESPONSE_TIME_MS, *key)] = Sample(
                    backend.response_time_ms, backend.requests_per_s
                )
        previous, self._totals = self._totals, dict(_totals(spec, status, now_s))
        for series, (amount, count) in self._totals.items():
            earlier_amount, earlier_count = previous.get(series, (amount, count))
            if count > earlier_count and amount >= earlier_amount:  # Counters restart from 0.
                increase = count - earlier_count
                values[series] = Sample((amount - earlier_amount) / increase, increase)
        elapsed_s = 0 if self._sampled_at is None else now_s - self._sampled_at
        self._sampled_at = now_s
        for group in status.groups:
            values.update(self._traffic(group, elapsed_s))
        return values

    def _traffic(self, group: GroupRow, elapsed_s: float) -> Iterator[tuple[Series, Sample]]:
        """Yield the sums over a group's proxies."""
        increases = []
        queued = 0
        for row in group.services:
            if row.traffic:
                key = (group.name, row.name, row.node)
                total = row.traffic.total
                increases.append(_increase(self._requests.get(key, total), total))
                self._requests[key] = total
                queued += row.traffic.queued
        if not (increases and elapsed_s):
            return
        counts = added(increases)
        rate = Sample(counts.requests / elapsed_s, elapsed_s)
        yield Series(Metric.REQUESTS_PER_S, group.name, USERS), rate
        yield Series(Metric.QUEUED, group.name, USERS), Sample(queued)
        if counts.requests:
            errors = Sample(counts.errors / counts.requests, counts.requests)
            yield Series(Metric.ERROR_RATIO, group.name, USERS), errors
        for index, count in enumerate(counts.buckets):
            if count:
                yield Series(Metric.REQUESTS_BY_TIME, group.name, str(index)), Sample(1, count)


def _increase(old: RequestCounts, new: RequestCounts) -> RequestCounts:
    """Return the new requests and errors, or none if the counters have restarted from 0."""
    buckets = tuple(now - then for then, now in zip(old.buckets, new.buckets, strict=False))
    errors = new.errors - old.errors
    if min(errors, *buckets) < 0:
        return RequestCounts()
    return RequestCounts(buckets=buckets, errors=errors)


def _totals(
    spec: ClusterSpec, status: ClusterStatus, now_s: float
) -> Iterator[tuple[Series, tuple[float, float]]]:
    """Yield two counters for each series. Its value is the quotient of their increases."""
    for series, transactions in _details(status, "transactions", Metric.THROUGHPUT_PER_S):
        yield series, (transactions, now_s)
    for key, backend in _backends(status):
        if backend.requests is not None:
            yield Series(Metric.THROUGHPUT_PER_S, *key), (backend.requests, now_s)
            yield Series(Metric.ERROR_RATIO, *key), (backend.errors or 0, backend.requests)
    for group in status.groups:
        for proxy in (service for service in group.services if service.backends):
            unserved = float(proxy.details.get("unserved") or 0)
            source = f"{proxy.name}@{proxy.node}{_BACKEND_SEPARATOR}no backend"
            yield Series(Metric.ERROR_RATIO, group.name, source), (unserved, unserved)
    tracked = {group.name: {check.name for check in group.checks} for group in spec.groups}
    checks = {node.name: node.checks or () for node in status.nodes}
    for group in status.groups:
        # Clients do not notice a check that fails on a passive node.
        for node in group.active or ():
            for check in checks.get(node, ()):
                if check.group == group.name or (
                    not check.group and check.name in tracked.get(group.name, ())
                ):
                    key = (group.name, f"{check.name}@{node}")
                    yield (
                        Series(Metric.RESPONSE_TIME_MS, *key),
                        (check.latency_sum_ms, check.samples),
                    )
                    yield Series(Metric.ERROR_RATIO, *key), (check.failed_samples, check.samples)


def _backends(status: ClusterStatus) -> Iterator[tuple[tuple[GroupName, str], BackendStatus]]:
    """Yield the group, the source and the state of each backend of the balancers that clients use.

    A balancer that has never had a request, such as one on a node without the VIP, is omitted.
    """
    for group in status.groups:
        for service in group.services:
            if any(backend.requests for backend in service.backends):
                for backend in service.backends:
                    source = f"{service.name}@{service.node}{_BACKEND_SEPARATOR}{backend.name}"
                    yield (group.name, source), backend


def _details(status: ClusterStatus, key: str, metric: Metric) -> Iterator[tuple[Series, float]]:
    for group in status.groups:
        for service in group.services:
            value = service.details.get(key)
            if isinstance(value, int | float):
                yield Series(metric, group.name, f"{service.name}@{service.node}"), value
