"""Nodes that cannot run a group, and when that is a problem rather than a note."""

from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.control import AgentStatus
from hamgr.model.heartbeat import GroupReport
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import Grant, GroupPlan
from hamgr.model.snapshot import GroupView, ServiceView
from hamgr.model.spec import MANDATORY, ConstraintSpec, GroupSpec
from hamgr.status.model import ProblemCode
from tests.unit.status import cluster
from tests.unit.status.cluster import codes, from_agent, group, peer, plan, snapshot, texts

pytestmark = pytest.mark.quick


N2 = Grant(node="n2", incarnation=2, generation=1, epoch=8)
N3 = replace(N2, node="n3")
LOW_SCORE = Code.SCORE(service="db", score=-1000000)
WRONG_ATTRIBUTE = Code.ATTRIBUTE(attribute="disk", value="hdd", required="ssd")
UNSET_ATTRIBUTE = Code.ATTRIBUTE_UNSET(attribute="disk", required="ssd")
NO_CARRIER = Code.TEXT(detail="eth0 has no carrier")
DB_STARTED = ServiceView(name="db", state="started")


def replica(**changes: Any) -> GroupView:
    """Return a running replica with a negative score, like an asynchronous PostgreSQL replica."""
    view = group(
        role="none",
        eligible=False,
        ineligible_reason=LOW_SCORE,
        services=(DB_STARTED, ServiceView(name="app", state="stopped")),
    )
    return replace(view, **changes)


def agent_with(view: GroupView, successor: Grant | None = N3) -> AgentStatus:
    return cluster.status(snapshot(plan=plan(successor=successor), groups=(view,)))


@pytest.mark.parametrize("reason", [LOW_SCORE, WRONG_ATTRIBUTE, UNSET_ATTRIBUTE])
def test_low_score_or_attribute_is_a_note_if_another_node_is_the_successor(reason: Reason) -> None:
    status = from_agent(agent_with(replica(ineligible_reason=reason)))
    assert status.notes == (f"n2 cannot be the successor for crm: {reason}",)
    assert (status.problems, status.health) == ((), "healthy")


@pytest.mark.parametrize(
    ("view", "successor"),
    [
        (replica(), None),
        (replica(ineligible_reason=UNSET_ATTRIBUTE, services=()), None),
        (replica(), N2),
        (replica(phase="active", role="holder"), N3),
        (replica(ineligible_reason=NO_CARRIER), N3),
        (replica(ineligible_reason=None), N3),
        (replica(services=(ServiceView(name="db", state="stopped"),)), N3),
        (replica(services=(DB_STARTED, ServiceView(name="log", state="failed", reason="1"))), N3),
    ],
    ids=[
        "no-successor",
        "attribute-and-no-successor",
        "is-the-successor",
        "active",
        "no-carrier",
        "no-reason",
        "not-started",
        "another-service-failed",
    ],
)
def test_ineligible_local_node_is_a_problem(view: GroupView, successor: Grant | None) -> None:
    status = from_agent(agent_with(view, successor))
    assert texts(status, ProblemCode.NODE_INELIGIBLE) == [
        f"n2 cannot run crm: {view.ineligible_reason or 'ineligible'}"
    ]
    assert status.notes == ()


@pytest.mark.parametrize(
    ("reason", "successor", "reported"),
    [
        (Code.FAILURES(service="db", count=2, detail="exit status 1"), N3, True),
        (LOW_SCORE, N3, False),
        (LOW_SCORE, None, True),
        (UNSET_ATTRIBUTE, N3, False),
        (UNSET_ATTRIBUTE, None, True),
        (Code.WAITS(cause=Code.UNFENCED(node="n2")), N3, False),
    ],
    ids=["failed", "score", "score-no-successor", "attribute", "attribute-no-successor", "waiting"],
)
def test_ineligible_peer_follows_the_same_rules(
    reason: Reason, successor: Grant | None, reported: bool
) -> None:
    report = GroupReport("crm", 0, 0, False, False, up=False, reason=reason)
    holder = cluster.on_holder()
    assert holder.snapshot is not None
    view = replace(
        holder.snapshot,
        plan=plan(holder=N2, successor=successor),
        peers=(peer("n1", reports=(report,)), peer("n3")),
    )
    status = from_agent(replace(holder, snapshot=view))
    expected = [f"n1 cannot run crm: {reason}"] if reported else []
    assert texts(status, ProblemCode.NODE_INELIGIBLE) == expected


def test_eligible_node_is_not_mentioned() -> None:
    status = from_agent(agent_with(replica(eligible=True, ineligible_reason=None)))
    assert (status.problems, status.notes) == ((), ())


@pytest.mark.parametrize(
    ("standby", "nodes"),
    [(("n2",), ("n1", "n2", "n3")), ((), ("n1", "n3"))],
    ids=["standby", "not-a-node-of-the-group"],
)
def test_node_excluded_by_the_operator_is_not_a_problem(
    standby: tuple[str, ...], nodes: tuple[str, ...]
) -> None:
    view = snapshot(
        plan=replace(plan(successor=N3), standby=standby),
        groups=(replica(ineligible_reason=NO_CARRIER),),
    )
    spec = replace(cluster.SPEC, groups=(GroupSpec(name="crm", nodes=nodes),))
    assert ProblemCode.NODE_INELIGIBLE not in codes(from_agent(cluster.status(view, spec=spec)))


@pytest.mark.parametrize(
    ("other_priority", "balancer_nodes", "reported"),
    [(0, ("n1", "n2"), False), (10, ("n1", "n2"), True), (0, ("n3",), True)],
    ids=["lower-priority", "same-priority", "colocation-target-elsewhere"],
)
def test_missing_successor_is_accepted_if_the_group_can_displace_another(
    other_priority: int, balancer_nodes: tuple[str, ...], reported: bool
) -> None:
    balancer = GroupSpec(name="lb", nodes=balancer_nodes, clone=True)
    crm = GroupSpec(
        name="crm",
        nodes=("n1", "n2"),
        priority=10,
        colocate_with=(ConstraintSpec(group="lb", score=MANDATORY),),
    )
    other = GroupSpec(
        name="test",
        nodes=("n2", "n1"),
        priority=other_priority,
        anti_colocate_with=(ConstraintSpec(group="crm", score=MANDATORY),),
    )
    planned = plan(successor=None)
    view = snapshot(
        plan=replace(planned, groups={**planned.groups, "test": GroupPlan(holder=N2, max_epoch=8)}),
        groups=(group(role="none"), group(name="test", role="holder", phase="active", epoch=8)),
    )
    spec = replace(cluster.SPEC, groups=(crm, other, balancer))
    status = from_agent(cluster.status(view, spec=spec))
    groups = [text.split()[0] for text in texts(status, ProblemCode.NO_SUCCESSOR)]
    assert ("crm" in groups) == reported
