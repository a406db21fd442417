"""The group entries of heartbeats."""

import pickle

import pytest

from hamgr.engine.group_report import build_report
from hamgr.model.events import AttributeChanged, RehearsalChanged, ServiceScored
from hamgr.model.heartbeat import GroupReport
from hamgr.model.reasons import Code
from hamgr.model.types import MILLISECOND, SECOND
from tests.unit.engine.cluster import Cluster
from tests.unit.engine.script_runner import ScriptRunner

pytestmark = pytest.mark.quick


def run(*commands: str) -> Cluster:
    runner = ScriptRunner()
    for command in commands:
        runner.run(command)
    assert runner.cluster is not None
    return runner.cluster


def report_of(cluster: Cluster, node: str, delay: int = 0) -> GroupReport:
    engine = cluster.engines[node]
    groups = engine.controller.groups
    report = build_report(groups["crm"], groups, engine.view, cluster.now + delay)
    assert report is not None
    return report


def test_health_and_promotion_score_are_reported_separately() -> None:
    cluster = run("cluster services=db:replica", "advance 3s")
    cluster.deliver("n3", ServiceScored(group="crm", service="db", score=100))
    cluster.deliver("n3", AttributeChanged(name="#health-disk", value="-100"))
    report = report_of(cluster, "n3")
    assert (report.score, report.health, report.eligible) == (100, -100, True)


def test_maintenance_reports_pending_probe_but_no_wait() -> None:
    cluster = run("cluster services=app:unit", "advance 3s", "request maintenance-on", "advance 2s")
    report = report_of(cluster, "n3")
    assert report.probe_pending and not report.waiting


def test_building_a_report_does_not_change_the_group() -> None:
    cluster = run("cluster services=app:unit", "advance 3s")
    cluster.action_latency = 20 * SECOND
    cluster.crash("n1")
    local = cluster.engines["n2"].controller.groups["crm"].local
    while not local.is_active:
        cluster.advance(MILLISECOND)

    def state() -> bytes:
        return pickle.dumps({key: value for key, value in vars(local).items() if key != "_next_id"})

    before = state()
    reason = report_of(cluster, "n2", delay=11 * SECOND).reason
    assert reason is not None and reason.code is Code.SLOW and reason.fields["seconds"] == 10
    assert state() == before


@pytest.mark.parametrize(
    ("failed", "next_holder"), [(("n2",), "n3"), (("n1", "n2", "n3"), "n2"), (("n1",), "n2")]
)
def test_failed_rehearsal_ranks_a_node_last_but_moves_and_blocks_nothing(
    failed: tuple[str, ...], next_holder: str
) -> None:
    def active() -> list[str]:
        engines = cluster.engines.items()
        return [node for node, each in engines if each.controller.groups["crm"].local.is_active]

    cluster = run("cluster services=app:unit", "advance 3s")
    for node in failed:
        cluster.deliver(node, RehearsalChanged(failed=("crm",)))
    cluster.advance(6 * SECOND)
    assert active() == ["n1"] and report_of(cluster, "n1").health == 0
    cluster.crash("n1")
    cluster.advance(4 * SECOND)
    assert active() == [next_holder]
