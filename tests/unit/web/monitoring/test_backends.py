"""The backends of a load balancer in the status output, the metrics and the report's samples."""

import pytest

from hamgr.cli.render import text
from hamgr.model.spec import ClusterSpec
from hamgr.ports import BackendStatus
from hamgr.status.model import ClusterStatus, GroupRow, Health, ServiceRow
from hamgr.web.monitoring.metrics import Family, _group_values
from hamgr.web.monitoring.samples import Metric, Sampler

pytestmark = pytest.mark.quick


def status(requests: int, errors: int) -> ClusterStatus:
    """The balancer on n1 has traffic, and the one on n2 is a cloud's, which has no figures."""
    busy = BackendStatus(
        name="n3",
        address="10.0.0.3:80",
        state="up",
        weight=37,
        requests=requests,
        errors=errors,
        requests_per_s=12.5,
        response_time_ms=250.0,
    )
    plain = BackendStatus(name="n3", address="10.0.0.3:80", state="draining")
    services = tuple(
        ServiceRow(name="web", node=node, state="started", backends=(backend,))
        for node, backend in (("n1", busy), ("n2", plain))
    )
    groups = (GroupRow(name="lb", services=services),)
    return ClusterStatus(
        source="agent",
        source_detail="",
        cluster="c",
        node="n1",
        groups=groups,
        health=Health.HEALTHY,
    )


def test_status_has_a_row_for_each_backend():
    rows = [
        line.split() for line in text(status(10, 4), verbose=True).splitlines() if "lb/web" in line
    ]
    assert rows == [
        ["lb/web", "n1", "n3", "up", "37", "-", "12.5", "4", "250", "ms"],
        ["lb/web", "n2", "n3", "draining", *"-----"],
    ]


def test_metrics_have_the_known_values_of_the_local_balancer():
    values = _group_values(status(10, 4))
    assert {each.family: each.value for each in values if each.labels == ("lb", "web", "n3")} == {
        Family.BACKEND_UP: 1,
        Family.BACKEND_WEIGHT: 37,
        Family.BACKEND_REQUESTS_TOTAL: 10,
        Family.BACKEND_ERRORS_TOTAL: 4,
        Family.BACKEND_RESPONSE_TIME_SECONDS: 0.25,
    }


def test_report_samples_the_increases_of_the_counters():
    sampler, spec = Sampler(), ClusterSpec(name="c", nodes=())
    sampler.sample(spec, status(100, 4), 0.0)
    samples = sampler.sample(spec, status(300, 14), 10.0)
    assert all(series.is_backend for series in samples)
    assert {series.metric: value for series, value in samples.items()} == {
        Metric.THROUGHPUT_PER_S: (20, 10),
        Metric.ERROR_RATIO: (0.05, 200),
        Metric.RESPONSE_TIME_MS: (250, 12.5),
        Metric.WEIGHT: (37, 1),
    }
