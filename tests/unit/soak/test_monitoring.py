"""The soak test's judgment of alerts and downtime."""

import pytest

from hamgr.model.types import SECOND
from tests.soak.monitoring import (
    Alert,
    agrees,
    missed,
    outages,
    reported_as_slow,
    seconds,
    slow_answers,
)

pytestmark = pytest.mark.quick


def test_long_outage_needs_an_alert_about_it_if_a_node_was_left() -> None:
    short, long = spans = outages([each * SECOND for each in (0, 1, 9, 10, 50)], 0)
    early = Alert(short[0], "[hamgr crm] critical: no_backend/lb")
    unrelated = Alert(long[1], "[hamgr crm] warning: anomaly/lag")
    assert missed(spans, [early, unrelated], []) == [long]
    assert not missed(spans, [early._replace(at=long[1])], [])
    assert not missed(spans, [], [long])
    assert not missed(spans, [early._replace(resolved=long[1])], [])
    assert missed(spans, [early._replace(resolved=long[0] + 1)], [])
    assert seconds([*spans, (5 * SECOND, 20 * SECOND)]) == 49


def test_downtime_may_differ_by_a_tenth_or_one_interval_per_fault() -> None:
    assert agrees(91, 100, 1) and agrees(5, 10, 3)
    assert not agrees(89, 100, 1)


def test_report_may_omit_only_short_pauses_under_a_cpu_quota() -> None:
    short, long, later = ((a * SECOND, b * SECOND) for a, b in ((1, 5), (6, 20), (40, 42)))
    assert slow_answers([short, long, later], [(0, 30 * SECOND)]) == [short]
    assert agrees(71, 100, 1, 20)
    assert not agrees(69, 100, 1, 20) and not agrees(111, 100, 1, 20)


def test_long_outage_counts_as_slow_only_with_a_cpu_quota_and_a_warning() -> None:
    span, quota = (5 * SECOND, 45 * SECOND), (0, 50 * SECOND)
    warning = Alert(20 * SECOND, "[hamgr crm] warning: service_problem/crm/db/n1")
    unrelated = warning._replace(title="[hamgr crm] warning: anomaly/lag")
    assert reported_as_slow([span], [quota], [warning]) == [span]
    assert not reported_as_slow([span], [], [warning])
    assert not reported_as_slow([span], [quota], [unrelated, warning._replace(at=SECOND)])


def test_outage_counts_although_the_last_success_precedes_the_start() -> None:
    assert outages([0, 9 * SECOND, 50 * SECOND], 10 * SECOND) == [(10 * SECOND, 50 * SECOND)]
