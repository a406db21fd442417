"""A heartbeat without a stray instance proves nothing unless it is complete and new (31.8)."""

from collections.abc import Callable

import pytest

from hamgr.engine.detector import FailureDetector
from hamgr.engine.engine import Engine
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Effect, SendHeartbeat
from hamgr.model.events import ServiceChanged
from hamgr.model.records import PLAN, Plan, Request
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec, ServiceSpec
from hamgr.model.types import MILLISECOND, SECOND, Maintenance, ObservedState, Role
from tests.unit.engine.cluster import NODES, Cluster, settled

pytestmark = pytest.mark.quick

WEB = ServiceSpec(name="web", actions=("start", "stop"), has_status=True)
CRM = GroupSpec(name="crm", nodes=NODES, stop_within=150 * MILLISECOND, services=(WEB,))
OTHERS = tuple(GroupSpec(name=f"{number:a>32}", nodes=("n3",)) for number in range(20))
"""With these groups, the heartbeats of n3 need several datagrams."""


class StrayCluster(Cluster):
    """n1 runs `crm`, and n2 is its successor. The stray instance is on n3."""

    def __init__(self, *others: GroupSpec) -> None:
        nodes = tuple(NodeSpec(name=node) for node in NODES)
        super().__init__(ClusterSpec(name="t", nodes=nodes, groups=(*others, CRM)))
        self.loses_report: dict[str, bool] = {}
        """Whether a node loses the fragment of n3 that describes `crm`, or the other fragments."""

    def _carry_out(self, node: str, engine: Engine, effect: Effect) -> None:
        if node == "n3" and isinstance(effect, SendHeartbeat):
            has_report = effect.heartbeat.report("crm") is not None
            if self.loses_report.get(effect.to) is has_report:
                return
        super()._carry_out(node, engine, effect)

    def start_stray_instance(self) -> None:
        self.roles["n3", "crm", "web"] = Role.STARTED
        self.failing["n3", "stop"] = 1000
        self.deliver("n3", ServiceChanged(group="crm", service="web", found=ObservedState.STARTED))

    def wait_for(self, condition: Callable[[], object]) -> None:
        end = self.now + 120 * SECOND
        while not condition():
            if self.now > end:
                raise TimeoutError("\n".join(self.lines))
            self.advance(10 * MILLISECOND)

    def running(self) -> list[str]:
        return [node for node in NODES if self.roles.get((node, "crm", "web")) is Role.STARTED]

    def plan(self) -> Plan:
        plan, _ = self.tree[PLAN]
        assert isinstance(plan, Plan)
        return plan

    def assert_starts_only_after_the_stop(self) -> None:
        for _ in range(80):
            self.advance(100 * MILLISECOND)
            assert self.running() == ["n3"], "\n".join(self.lines)
        self.cuts.clear()
        self.loses_report.clear()
        self.failing.clear()
        self.connect("n3")
        self.wait_for(lambda: self.running() not in ([], ["n3"]))
        assert len(self.running()) == 1


def test_record_outlasts_an_incomplete_heartbeat() -> None:
    cluster = settled(StrayCluster(*OTHERS))
    cluster.loses_report = {"n2": True}
    cluster.start_stray_instance()
    cluster.wait_for(lambda: cluster.plan().groups["crm"].strays)
    cluster.crash("n1")
    cluster.assert_starts_only_after_the_stop()


def test_record_outlasts_a_heartbeat_from_before_a_partition() -> None:
    """n2 becomes holder and leader before it notices that n3 is silent."""
    cluster = settled(StrayCluster())
    cluster.cuts.add(("n3", "n2"))
    cluster.disconnect("n3")
    cluster.start_stray_instance()
    cluster.wait_for(lambda: cluster.plan().groups["crm"].strays)
    cluster.stop("n1")
    cluster.assert_starts_only_after_the_stop()


def test_unrecorded_report_outlasts_an_incomplete_heartbeat() -> None:
    cluster = settled(StrayCluster(*OTHERS))
    for node in NODES:
        cluster.disconnect(node)
    cluster.loses_report = {"n2": False}
    cluster.start_stray_instance()
    cluster.advance(100 * MILLISECOND)
    cluster.loses_report = {"n2": True}
    cluster.condition("n3", OTHERS[0].name, "changes the other reports")
    cluster.crash("n1")
    cluster.advance(100 * MILLISECOND)
    cluster.connect("n2")
    cluster.connect("n3")
    cluster.assert_starts_only_after_the_stop()


def test_old_heartbeat_proves_nothing_after_a_new_member_record() -> None:
    """The record restarts the timeout of n3, which is then reachable without a new heartbeat."""
    cluster = settled(StrayCluster())
    view = cluster.engines["n2"].view
    assert view.reports_all_strays("n3", cluster.now)
    cluster.cuts.add(("n3", "n2"))
    cluster.advance(SECOND)
    cluster.cuts.add(("n1", "n3"))
    cluster.wait_for(lambda: view.detector.is_reachable("n3", cluster.now))
    assert not view.reports_all_strays("n3", cluster.now)


def test_maintenance_does_not_end_on_an_incomplete_heartbeat() -> None:
    cluster = settled(StrayCluster(*OTHERS))
    cluster.loses_report = {"n1": True, "n2": True}
    cluster.submit(Request(id="r1", kind="maintenance-on", group="crm"))
    cluster.wait_for(lambda: cluster.plan().groups["crm"].maintenance is Maintenance.ON)
    cluster.start_stray_instance()
    cluster.submit(Request(id="r2", kind="maintenance-off", group="crm"))
    cluster.advance(8 * SECOND)
    assert cluster.plan().groups["crm"].maintenance is Maintenance.ON


@pytest.mark.parametrize(
    "scenario",
    [
        test_record_outlasts_an_incomplete_heartbeat,
        test_unrecorded_report_outlasts_an_incomplete_heartbeat,
        test_maintenance_does_not_end_on_an_incomplete_heartbeat,
    ],
)
@pytest.mark.ci
def test_mutant_that_trusts_an_incomplete_heartbeat_is_detected(
    scenario: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FailureDetector, "has_all_reports", lambda *_: True)
    with pytest.raises(AssertionError):
        scenario()


def test_mutant_that_trusts_an_earlier_heartbeat_is_detected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def is_fresh(view: ClusterView, node: str, now: int) -> bool:
        return view.detector.is_fresh(view.detector.peers[node], now)

    monkeypatch.setattr(ClusterView, "reports_all_strays", is_fresh)
    with pytest.raises(AssertionError):
        test_record_outlasts_a_heartbeat_from_before_a_partition()
