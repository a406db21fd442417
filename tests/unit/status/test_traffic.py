"""The users' figures in all interfaces, and the difference between busy and broken servers."""

import dataclasses
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from hamgr.admin.changes.trial_rules import TrialAssessment, new_trial
from hamgr.cli import render
from hamgr.control import Timeline
from hamgr.model.traffic import ProxyTraffic
from hamgr.model.types import CheckState
from hamgr.ports import CheckStatus
from hamgr.status.build import build_status
from hamgr.status.causes import by_cause
from hamgr.status.inputs import StatusInputs
from hamgr.web.metrics import Exporter
from hamgr.web.monitoring.alerts.notices import conditions
from hamgr.web.monitoring.collector import PollResult
from hamgr.web.monitoring.presentation import as_html
from hamgr.web.monitoring.report import build_report
from hamgr.web.monitoring.samples import Sampler
from hamgr.web.monitoring.store import MonitoringStore
from tests.support.dashboard.scenes import CONGESTED, SCENES, TIMED_OUT, request_counts

pytestmark = pytest.mark.quick

NOW = 1.9e9
IDLE = dict.fromkeys(("n1", "n2", "n3"), ProxyTraffic())
FAST = request_counts({50: 580})
SLOW = request_counts({10_000: 20}, errors=6)
UNEVEN = IDLE | {
    "n1": ProxyTraffic(total=FAST, recent=FAST, queued=1),
    "n2": ProxyTraffic(total=SLOW, recent=SLOW, queued=2),
}
HUNG = replace(CONGESTED, gets_answers=False)
BROKEN = replace(CONGESTED, recent=request_counts({60_000: 9}, errors=8, faults=8))


def observe(**changes):
    agent = dataclasses.replace(SCENES["app"], **changes).status(NOW, 30, Timeline())
    status = build_status(StatusInputs.from_agent(agent))
    return PollResult(time=NOW, status=status, agent=agent, samples={})


def loaded(traffic=CONGESTED, error=TIMED_OUT, **faults):
    proxies = IDLE | {"n1": traffic, "n2": traffic}
    return observe(traffic=proxies, probe_errors={"check crm-users": error}, **faults)


def assert_uneven(figures):
    assert (figures.requests_per_s, figures.error_percent, figures.queued) == (10, 1, 3)
    assert 25 < figures.p95_ms <= 50  # The mean of the nodes' percentiles would be 5 s.


def test_status_adds_the_histograms_of_all_nodes():
    status = observe(traffic=UNEVEN).status
    assert_uneven(status.applications[0].traffic)
    assert status.health == "healthy" and "10/s" in render.text(status)
    assert render.text(observe(traffic=IDLE).status)


def test_report_adds_nodes_and_periods_despite_restarted_counters(tmp_path):
    sampler = Sampler()
    with closing(MonitoringStore(tmp_path)) as store:
        for at, traffic in enumerate((IDLE, UNEVEN, IDLE, UNEVEN, UNEVEN)):
            seen = observe(traffic=traffic)
            samples = sampler.sample(seen.agent.spec, seen.status, 30 * at)
            store.add_samples(NOW + 30 * at, ["crm-proxy"], samples)
        report = build_report(store, NOW, NOW + 200)
    assert_uneven(report.groups[0].traffic)
    assert {"p95_ms", "queued"} <= {plot.metric for plot in report.groups[0].plots}
    assert as_html(report)


def test_metrics_have_the_histogram_of_the_local_proxy():
    collector = SimpleNamespace(
        latest=observe(traffic=UNEVEN),
        node="n2",
        alert_failures=0,
        broken_integrations=(),
        failover_counts=Counter(),
    )
    text = generate_latest(Exporter("acme", collector)).decode()
    [family] = (each for each in text_string_to_metric_families(text) if each.type == "histogram")
    buckets = {each.labels.get("le"): each.value for each in family.samples}
    assert (buckets["7.5"], buckets["10.0"], buckets["+Inf"]) == (0, 20, 20)


@pytest.mark.parametrize("error", [None, "", TIMED_OUT], ids=["passed", "waiting", "timed out"])
def test_saturation_is_one_problem_with_an_alert_and_no_outage(error):
    seen = loaded(error=error)
    [cause] = by_cause(seen.status.problems)
    assert cause.problem.code == "saturated" and cause.problem.key in conditions(seen)
    assert seen.status.health == seen.status.applications[0].health == "degraded"
    text = render.text(seen.status)
    assert sum("saturated" in line for line in text.splitlines()) == 1
    assert "settings.workers" in text


@pytest.mark.parametrize(
    ("faults", "may_be_saturated"),
    [
        ({"traffic": HUNG}, True),
        ({"error": "HTTP status 500"}, True),
        ({"traffic": BROKEN}, False),
        ({"traffic": ProxyTraffic(gets_answers=True)}, False),
        ({"commit_error": "no space"}, False),
        ({"crashed": {"crm-app": "exit 1"}}, False),
    ],
)
def test_queue_does_not_hide_an_outage(faults, may_be_saturated):
    status = loaded(**faults).status
    problems = {each.code: each for each in status.problems}
    assert status.applications[0].health == "failed" and problems["end_to_end_failing"].is_outage
    assert ("saturated" in problems) == may_be_saturated


@pytest.mark.parametrize(("traffic", "passes"), [(CONGESTED, True), (HUNG, False), (BROKEN, False)])
def test_trial_passes_only_while_the_servers_answer(traffic, passes):
    old = SCENES["app"].config
    check = replace(old.check["crm-users"], fall=3)
    new = replace(old, check=old.check | {"crm-users": check})
    before = observe().status
    nodes = {node.name: node.incarnation for node in before.nodes}
    trial = TrialAssessment(old, new, new_trial(before, nodes))
    status = loaded(traffic).status
    for now in range(200):
        trial.observe(status, now, now)
    assert (trial.has_passed, trial.has_failed) == (passes, not passes)


@pytest.mark.parametrize(
    ("state", "is_unanswered", "code"),
    [(CheckState.PASSING, True, "saturated"), (CheckState.FAILING, False, "check_failing")],
)
def test_one_hung_or_broken_server_is_reported_although_users_are_served(
    state, is_unanswered, code
):
    agent = observe(traffic=IDLE | {"n1": ProxyTraffic(gets_answers=True)}).agent
    check = CheckStatus(
        name="crm-health",
        kind="http",
        group="crm-app",
        service="web",
        state=state,
        selects_backends=True,
        is_unanswered=is_unanswered,
    )
    status = build_status(StatusInputs.from_agent(replace(agent, checks=(check,))))
    assert [each.code for each in status.problems] == [code]
    assert {part.name: part.health for part in status.applications[0].parts}[
        "servers"
    ] == "degraded"


@pytest.mark.parametrize(
    ("requests", "errors", "faults", "is_reported"),
    [(5, 5, 5, True), (3, 3, 3, False), (11, 5, 5, False), (20, 20, 0, False)],
    ids=["all fail", "too few", "most succeed", "maintenance page"],
)
def test_errors_of_few_users_count_although_all_checks_pass(requests, errors, faults, is_reported):
    own = ProxyTraffic(recent=request_counts({50: requests}, errors=errors, faults=faults))
    seen = observe(traffic=dict.fromkeys(IDLE, own))
    assert seen.status.health == ("degraded" if is_reported else "healthy")
    assert bool(conditions(seen)) == is_reported
