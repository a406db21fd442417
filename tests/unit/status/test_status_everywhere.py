"""`hamgr status` of a group that runs everywhere: it has no holder, and lacks none."""

from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.cli import render
from hamgr.control import AgentStatus
from hamgr.engine.inspect import GroupView, PeerView, ServiceView
from hamgr.model.heartbeat import GroupReport
from hamgr.model.records import Leader, Root
from hamgr.model.spec import GroupSpec
from hamgr.model.types import MILLISECOND, SECOND
from hamgr.status import build
from hamgr.status import build as from_records
from hamgr.status.model import ClusterStatus, ProbeReply, ProbeResult
from tests.unit.status import cluster
from tests.unit.status.cluster import group, peer, plan, seat, snapshot

SPEC = replace(
    cluster.SPEC,
    groups=(*cluster.SPEC.groups, GroupSpec(name="lb", nodes=("n1", "n2"), clone=True)),
)
N1 = ProbeReply(mac="02:00:00:00:00:01", node="n1")
ANSWERED = {
    vip.address: ProbeResult(asked=True, mac=N1.mac, node=N1.node, answers=(N1,))
    for vip in cluster.VIPS
}
ROW = "lb     everywhere  n1, n2  -     -      -                 -          -     -"


def n1(reason: str = "", *, up: bool = True, **changes: Any) -> PeerView:
    """Return what n1 says of both groups."""
    word = GroupReport("lb", 0, 0, not reason, False, up, reason=reason)
    return peer("n1", reports=(GroupReport("crm", 7, 0, True, True), word), **changes)


def here(state: str = "started", reason: str = "") -> GroupView:
    return GroupView(
        name="lb",
        role="none",
        phase="inactive",
        up=state == "started",
        services=(ServiceView(name="proxy", state=state, reason=reason),),
    )


def answer(there: PeerView, view: GroupView) -> AgentStatus:
    return cluster.status(snapshot(peers=(there, peer("n3")), groups=(group(), view)), spec=SPEC)


def cluster_status(there: PeerView, view: GroupView) -> ClusterStatus:
    return build.status_from_agent(answer(there, view), ANSWERED)


def test_where_it_runs_is_shown_and_nothing_is_missing() -> None:
    found = cluster_status(n1(), here())
    assert (found.verdict, found.problems) == ("healthy", ())
    text = render.text(found)
    assert ROW in text.splitlines() and "lb: wherever it can" in text.splitlines()
    [_, lb] = found.groups
    assert (lb.everywhere, lb.active, lb.holder) == (True, ("n1", "n2"), "")


def test_it_outlives_a_lease() -> None:
    assert cluster_status(n1(expired=True), here()).groups[1].active == ("n1", "n2")


@pytest.mark.parametrize(
    ("there", "view", "active", "verdict", "text"),
    [
        (
            n1("proxy failed 4 times", up=False),
            here(),
            ("n2",),
            "degraded",
            "n1 cannot run lb: proxy failed 4 times",
        ),
        (
            n1(),
            here("failed", "exit status 1"),
            ("n1",),
            "degraded",
            "proxy of lb is failed on n2: exit status 1",
        ),
        (n1(up=False), here("stopped"), (), "failed", "lb runs nowhere"),
        (
            n1(last_seen_ago=9 * SECOND, rings_ago=(9 * SECOND, 9 * MILLISECOND)),
            here(),
            ("n2",),
            "failed",
            "crm is active nowhere (the plan has it on n1)",
        ),
    ],
)
def test_where_it_does_not_run_is_said(
    there: PeerView, view: GroupView, active: tuple[str, ...], verdict: str, text: str
) -> None:
    found = cluster_status(there, view)
    assert found.groups[1].active == active
    assert found.verdict == verdict and text in [problem.text for problem in found.problems]


def test_zookeeper_does_not_know_where_it_runs() -> None:
    found = from_records.status_from_records(
        SPEC,
        {},
        root=Root(cluster_id="5f3a"),
        leader=Leader(term=3, node="n1"),
        plan=plan(),
        members={"n1": seat(), "n2": seat(), "n3": seat()},
        requests=(),
        sessions=("n1", "n2", "n3"),
        reason="no agent runs here",
    )
    assert [problem.text for problem in found.problems] == ["no agent runs here"]
    assert "lb     everywhere  ?" in render.text(found)
