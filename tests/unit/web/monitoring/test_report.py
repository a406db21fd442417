"""How the report combines the observations of several nodes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from hamgr.control import OutageCause
from hamgr.model.event_log import Entry, EntryKind
from hamgr.web.monitoring import presentation
from hamgr.web.monitoring.report import build_report, parse_time
from hamgr.web.monitoring.samples import Metric, Sample, Series
from hamgr.web.monitoring.store import MonitoringCheckpoint, MonitoringStore
from tests.unit.web.monitoring.observations import START, observe, outage, report, times

pytestmark = pytest.mark.quick


@pytest.fixture
def store(tmp_path: Path) -> Iterator[MonitoringStore]:
    store = MonitoringStore(tmp_path)
    store.add_samples(START, ["crm"], {})
    store.add_samples(START + 1000, ["crm"], {})
    yield store
    store.close()


def test_outage_that_two_nodes_saw_counts_once(store: MonitoringStore) -> None:
    observe(store, "n1", [(0, 99)])
    observe(store, "n2", [(0, 1000)], outage(100, 102))
    observe(store, "n3", [(0, 1000)], outage(100, 102.001))
    group = report(store)
    assert times(group) == (998, 2, 0)
    assert group.failovers_by_cause == {OutageCause.NODE_FAILURE: 1}
    assert (group.recovery_mean_s, group.mtbf_s) == pytest.approx((2, 998))


def test_recovery_of_a_hung_service_counts_from_the_failed_probe(store: MonitoringStore) -> None:
    restarts = (outage(began, began + 2, "local_failure") for began in (130, 160))
    observe(store, "n2", [(0, 1000)], *restarts)
    began, ended = START + 100, START + 162
    unserved = Entry(
        id="a", kind=EntryKind.OUTAGE, subject="crm", began=began, ended=ended, text=""
    )
    store.add_entries([unserved], MonitoringCheckpoint())
    group = report(store)
    assert (group.down_s, group.recovery_mean_s, group.recovery_max_s) == (62, 31, 32)


def test_passing_problems_of_the_first_start_are_no_incidents(store: MonitoringStore) -> None:
    observe(store, "n2", [(0, 1000)], outage(0, 60, "unknown"))
    spans = {"forming": (-40, -10), "starting": (20, 90), "lasting": (40, 900), "later": (200, 230)}
    problems = [
        Entry(id=name, kind=EntryKind.PROBLEM, subject=name, began=START + a, ended=START + b)
        for name, (a, b) in spans.items()
    ]
    store.add_entries(problems, MonitoringCheckpoint())
    found = build_report(store, START - 100, START + 1000).incidents
    assert [each.problems for each in found] == [("lasting",), ("later",)]


def test_time_without_observers_is_unknown_and_not_uptime(store: MonitoringStore) -> None:
    observe(store, "n1", [(0, 200), (800, 1000)], outage(100, 140))
    group = report(store)
    assert times(group) == (360, 40, 600)
    assert group.uptime_percent == pytest.approx(90)
    assert None in group.plots[0].lines["crm"]


def test_node_that_cannot_reach_the_holder_causes_no_downtime(store: MonitoringStore) -> None:
    observe(store, "n2", [(0, 1000)])
    observe(store, "n3", [(0, 1000)], outage(100, 300, to="n1"))
    assert (times(report(store)), report(store).failovers) == ((1000, 0, 0), ())


def test_isolated_holder_is_overruled_by_the_majority(store: MonitoringStore) -> None:
    isolated = outage(100.3, 500, "lease_expired")
    observe(store, "n1", [(0, 100), (501, 1000)], isolated, running=[(0, 1000)])
    observe(store, "n2", [(0, 1000)], outage(100, 101))
    group = report(store)
    assert times(group) == (999, 1, 0)
    assert group.failovers_by_cause == {OutageCause.NODE_FAILURE: 1}


def test_loss_of_quorum_is_downtime(store: MonitoringStore) -> None:
    observe(store, "n1", [(0, 600)], outage(600, None, "lease_expired"), running=[(0, 1000)])
    group = report(store)
    assert times(group) == (600, 400, 0)
    assert (len(group.failovers), group.recovery_mean_s) == (1, None)


def test_open_outage_is_completed_by_a_later_poll(store: MonitoringStore) -> None:
    observe(store, "n2", [(0, 101)], outage(100, None))
    observe(store, "n2", [(0, 1000)], outage(100, 105))
    assert times(report(store)) == (995, 5, 0)


def test_switchover_is_downtime_but_no_failure(store: MonitoringStore) -> None:
    observe(store, "n2", [(0, 1000)], outage(100, 101, "planned"))
    group = report(store)
    assert (times(group), group.mtbf_s) == ((999, 1, 0), None)


def test_measurements_are_averaged_and_throughput_is_summed(store: MonitoringStore) -> None:
    for at, latency in ((10, 2.0), (20, 6.0)):
        values = {
            Series(Metric.RESPONSE_TIME_MS, "crm", "web@n1"): Sample(latency),
            Series(Metric.THROUGHPUT_PER_S, "crm", "db@n1"): Sample(30.0),
            Series(Metric.THROUGHPUT_PER_S, "crm", "db@n2"): Sample(12.0),
        }
        store.add_samples(START + at, ["crm"], values)
    store.add_samples(START + 1000, ["crm"], {})
    group = report(store)
    assert (group.response_time_mean_ms, group.response_time_max_ms) == (4, 6)
    assert (group.throughput_per_s, group.error_rate_percent) == (42, None)


def test_retention_deletes_old_data(store: MonitoringStore) -> None:
    observe(store, "n2", [(0, 1000)], outage(100, 101), outage(700, 702))
    store.add_samples(START + 10, ["crm"], {Series(Metric.LAG_BYTES, "crm", "db@n2"): Sample(1.0)})
    store.add_samples(START + 1000, ["crm"], {})
    store.delete_before(START + 500)
    assert times(report(store)) == (498, 2, 500)
    assert store.points(0, START + 1000, 60) == {}


def test_html_escapes_text_from_the_cluster_and_loads_nothing(store: MonitoringStore) -> None:
    observe(store, "n2", [(0, 1000)], outage(100, 101, to="<script>"))
    page = presentation.as_html(build_report(store, START, START + 1000))
    assert "<script" not in page and "http" not in page.partition("base64")[0] and "<img" in page


@pytest.mark.parametrize("text", ["", "yesterday", "5", "-1h", "9" * 30 + "d", "2026-13-01"])
def test_invalid_time_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a time"):
        parse_time(text, START)


def test_ages_and_dates_are_accepted() -> None:
    assert parse_time("90m", START) == START - 5400
    assert parse_time("1970-01-02T00:00Z", START) == 86400


def test_error_rate_and_response_time_are_weighted_by_requests(store: MonitoringStore) -> None:
    for at, source, requests, errors, latency in (
        (5, "proxy@n1 to n1", 499, 0, 1),
        (6, "proxy@n1 to n2", 500, 0, 1),
        (7, "proxy@n1 to n2", 1, 1, 1001),
        (8, "check@n1", 1000, 0, 50),
    ):
        values = {
            Series(Metric.ERROR_RATIO, "crm", source): Sample(errors / requests, requests),
            Series(Metric.RESPONSE_TIME_MS, "crm", source): Sample(latency, requests),
        }
        store.add_samples(START + at, ["crm"], values)
    group = report(store)
    assert (group.error_rate_percent, group.response_time_mean_ms) == pytest.approx((0.1, 2))
    assert presentation.as_html(build_report(store, START, START + 1000))


def test_outage_that_outlasts_its_observers_ends_when_the_group_is_up_again(
    store: MonitoringStore,
) -> None:
    observe(store, "old", [(0, 100)], outage(100, None), running=[(0, 200)])
    observe(store, "new", [(210, 1000)], outage(210, 220, "unknown"), outage(500, 501))
    group = report(store)
    spans = [(each.began - START, each.ended - START) for each in group.failovers]
    assert (spans, group.recovery_max_s) == ([(100, 220), (500, 501)], 120)
    (later,) = build_report(store, START + 300, START + 1000).groups
    assert len(later.failovers) == 1


@pytest.mark.parametrize(
    ("cause", "expected"), [("unknown", (990, 0, 10)), ("node_failure", (990, 10, 0))]
)
def test_first_start_of_a_group_is_no_downtime(
    store: MonitoringStore, cause: str, expected: tuple[float, ...]
) -> None:
    observe(store, "n2", [(0, 1000)], outage(0, 10, cause))
    assert times(report(store)) == expected


def test_outage_that_spans_two_periods_is_a_failover_of_the_first(store: MonitoringStore) -> None:
    observe(store, "n2", [(0, 1000)], outage(490, 520))
    halves = [build_report(store, START + at, START + at + 500).groups[0] for at in (0, 500)]
    assert [(len(each.failovers), each.down_s) for each in halves] == [(1, 10), (0, 20)]


def test_size_limit_deletes_only_the_oldest_measurements(store: MonitoringStore) -> None:
    observe(store, "n2", [(0, 1000)], outage(100, 102))
    values = {Series(Metric.LAG_BYTES, "crm", f"{n:0100}"): Sample(1, 1) for n in range(100)}
    hours = range(START, START + 30 * 3600, 3600)
    for hour in hours:
        store.add_samples(hour, ["crm"], values)
    store.limit_size(250_000)
    kept = [point.time for point in store.points(0, hours.stop, 60).popitem()[1]]
    assert 1 < len(kept) < len(hours) and kept == list(hours[-len(kept) :])
    store.limit_size(0)
    assert len(report(store).failovers) == 1
