"""The status of clone groups, which have no holder."""

from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.cli import render
from hamgr.model.heartbeat import GroupReport
from hamgr.model.reasons import Code, Reason
from hamgr.model.snapshot import GroupView, PeerView, ServiceView
from hamgr.model.spec import GroupSpec
from hamgr.model.types import MILLISECOND, SECOND
from hamgr.status.model import ClusterStatus, ProblemCode
from tests.unit.status import cluster
from tests.unit.status.cluster import codes, from_agent, group, peer, snapshot, texts

pytestmark = pytest.mark.quick


SPEC = replace(
    cluster.SPEC,
    groups=(*cluster.SPEC.groups, GroupSpec(name="lb", nodes=("n1", "n2"), clone=True)),
)


def n1(reason: Reason | None = None, *, up: bool = True, **changes: Any) -> PeerView:
    """Return n1, which holds crm and reports on the clone lb."""
    clone = GroupReport("lb", 0, 0, reason is None, False, up, reason=reason)
    return peer("n1", reports=(GroupReport("crm", 7, 0, True, True), clone), **changes)


def local(state: str = "started", reason: str = "") -> GroupView:
    return GroupView(
        name="lb",
        role="none",
        phase="inactive",
        up=state == "started",
        services=(ServiceView(name="proxy", state=state, reason=reason),),
    )


def status_with(remote: PeerView, view: GroupView) -> ClusterStatus:
    return from_agent(
        cluster.status(snapshot(peers=(remote, peer("n3")), groups=(group(), view)), spec=SPEC)
    )


def test_clone_is_healthy_without_holder_or_successor() -> None:
    status = status_with(n1(), local())
    assert (status.health, status.problems) == ("healthy", ())
    lines = [" ".join(line.split()) for line in render.text(status, verbose=True).splitlines()]
    assert "lb (clone) n1, n2 - - - - - -" in lines
    assert "lb: runs on every eligible node" in lines
    [_, lb] = status.groups
    assert (lb.clone, lb.active, lb.holder) == (True, ("n1", "n2"), "")


def test_clone_stays_active_on_a_node_whose_lease_expired() -> None:
    assert status_with(n1(expired=True), local()).groups[1].active == ("n1", "n2")


@pytest.mark.parametrize(
    ("remote", "view", "active", "health", "code", "detail"),
    [
        (
            n1(Code.FAILURES(service="proxy", count=4), up=False),
            local(),
            ("n2",),
            "degraded",
            ProblemCode.NODE_INELIGIBLE,
            "n1 cannot run lb",
        ),
        (
            n1(),
            local("failed", "exit status 1"),
            ("n1",),
            "degraded",
            ProblemCode.SERVICE_PROBLEM,
            "proxy of lb is failed on n2: exit status 1",
        ),
        (n1(up=False), local("stopped"), (), "failed", ProblemCode.GROUP_NOT_RUNNING, "lb"),
        (
            n1(last_seen_ago=9 * SECOND, rings_ago=(9 * SECOND, 9 * MILLISECOND)),
            local(),
            ("n2",),
            "failed",
            ProblemCode.GROUP_NOT_RUNNING,
            "crm",
        ),
    ],
)
def test_missing_clone_instance_is_reported(
    remote: PeerView,
    view: GroupView,
    active: tuple[str, ...],
    health: str,
    code: ProblemCode,
    detail: str,
) -> None:
    status = status_with(remote, view)
    assert (status.groups[1].active, status.health) == (active, health)
    [text] = texts(status, code)
    assert detail in text


def test_location_of_a_clone_is_unknown_without_an_agent() -> None:
    status = cluster.without_agent(spec=SPEC)
    assert (status.groups[1].active, codes(status)) == (None, [ProblemCode.AGENT_UNAVAILABLE])
    assert "lb     (clone)  ?" in render.text(status, verbose=True)
