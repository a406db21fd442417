"""What `hamgr status` says of a node that cannot have a group: trouble, or a word by the way."""

from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.control import AgentStatus
from hamgr.engine.attribute_rules import unmet_attribute_rule
from hamgr.engine.group import LocalGroup
from hamgr.engine.inspect import GroupView, PeerView, ServiceView
from hamgr.engine.managed_group import ManagedGroup
from hamgr.model.heartbeat import GroupReport
from hamgr.model.records import Grant, GroupPlan
from hamgr.model.spec import MANDATORY, Constraint, GroupSpec, ServiceSpec
from hamgr.model.types import SECOND, Maintenance, Role
from hamgr.status import build
from hamgr.status.model import EXIT, ProbeReply, ProbeResult
from tests.unit.status import cluster
from tests.unit.status.cluster import group, peer, plan, snapshot

OWNER = GroupReport("crm", 7, 0, True, True)
OTHER = Grant(node="n3", incarnation=2, generation=1, epoch=8)
HERE = Grant(node="n2", incarnation=2, generation=1, epoch=8)
ANSWER = ProbeReply(mac="02:00:00:00:00:01", node="n1")
N1 = {
    vip.address: ProbeResult(asked=True, mac=ANSWER.mac, node="n1", answers=(ANSWER,))
    for vip in cluster.VIPS
}


def service_ineligibility(score: int) -> str:
    """Return what the engine says of a replica with this score."""
    spec = ServiceSpec(name="db", actions=("start", "promote", "demote", "stop"), promotable=True)
    rights = ManagedGroup(
        LocalGroup(GroupSpec(name="crm", nodes=("n1",), services=(spec,)), lambda: 1)
    )
    [service] = rights.local.services
    service.assume_role(Role.STARTED)
    service.score = score
    return rights.eligibility.service_ineligibility()


def replica(**changes: Any) -> GroupView:
    """Return n2's replica, whose score is as that of PostgreSQL's that are not in step."""
    kept = {
        "role": "none",
        "eligible": False,
        "ineligible_reason": service_ineligibility(-1000000),
        "services": (
            ServiceView(name="db", state="started"),
            ServiceView(name="app", state="stopped"),
        ),
    }
    return group(**kept | changes)


def seen(
    view: GroupView,
    successor: Grant | None = OTHER,
    peers: tuple[PeerView, ...] = (peer("n1"), peer("n3")),
) -> AgentStatus:
    return cluster.status(snapshot(plan=plan(successor=successor), groups=(view,), peers=peers))


def test_a_replica_whose_score_is_low_is_no_trouble_while_another_is_heir() -> None:
    shown = build.status_from_agent(seen(replica()), N1)
    assert shown.notes == (
        "n2 is not fit to be heir of crm: db gives this node a score of -1000000",
    )
    assert (shown.problems, shown.verdict, EXIT[shown.verdict]) == ((), "healthy", 0)


def test_a_node_without_what_a_group_needs_is_no_trouble_while_another_is_heir() -> None:
    reason = unmet_attribute_rule({"disk": "ssd"}, {})
    here = replica(ineligible_reason=reason, services=())
    shown = build.status_from_agent(seen(here), N1)
    assert (shown.notes, shown.verdict) == (
        (f"n2 is not fit to be heir of crm: {reason}",),
        "healthy",
    )
    assert f"n2 cannot run crm: {reason}" in [
        problem.text for problem in build.status_from_agent(seen(here, successor=None), N1).problems
    ]


CANNOT = "n2 cannot run crm: db gives this node a score of -1000000"


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (seen(replica(), successor=None), CANNOT),
        (seen(replica(), successor=Grant(node="n2", incarnation=2, generation=1, epoch=8)), CANNOT),
        (seen(replica(phase="active", role="holder")), CANNOT),
        (
            seen(replica(ineligible_reason="eth0 has no carrier")),
            "n2 cannot run crm: eth0 has no carrier",
        ),
        (seen(replica(ineligible_reason="")), "n2 cannot run crm: unfit"),
        (seen(replica(services=(ServiceView(name="db", state="stopped"),))), CANNOT),
        (
            seen(
                replica(
                    services=(
                        ServiceView(name="db", state="started"),
                        ServiceView(name="log", state="failed", reason="exit status 1"),
                    )
                )
            ),
            CANNOT,
        ),
    ],
    ids=[
        "no-heir",
        "heir-itself",
        "active",
        "no-carrier",
        "no-reason",
        "not-started",
        "another-service-failed",
    ],
)
def test_it_is_where_nobody_else_can_assume_role_or_something_else_is_wrong(
    answer: AgentStatus, text: str
) -> None:
    shown = build.status_from_agent(answer, N1)
    assert text in [problem.text for problem in shown.problems if problem.severity == "degraded"]
    assert shown.notes == ()


def elsewhere(reason: str, successor: Grant | None) -> AgentStatus:
    """Return what n2 knows when n1 says that this keeps crm from it, where n2 is active."""
    word = GroupReport("crm", 0, 0, False, False, up=False, reason=reason)
    spec = replace(
        cluster.SPEC,
        groups=(
            GroupSpec(
                name="crm", nodes=("n1", "n2"), services=(ServiceSpec(name="db", promotable=True),)
            ),
        ),
    )
    owner = cluster.on_the_owner()
    assert owner.snapshot is not None
    return replace(
        owner,
        spec=spec,
        snapshot=replace(
            owner.snapshot,
            plan=plan(holder=HERE, successor=successor),
            peers=(peer("n1", reports=(word,)), peer("n3")),
        ),
    )


@pytest.mark.parametrize(
    ("reason", "successor", "told"),
    [
        ("db failed 2 times: exit status 1", OTHER, True),
        (service_ineligibility(-1), OTHER, False),
        (service_ineligibility(-1), None, True),
        (unmet_attribute_rule({"disk": "ssd"}, {}), OTHER, False),
        (unmet_attribute_rule({"disk": "ssd"}, {}), None, True),
        ("waits: n2 is not fenced yet", OTHER, False),
    ],
    ids=["failed", "kept-back", "no-heir", "lacks", "lacks-and-no-heir", "waits"],
)
def test_of_another_node_the_same_is_said(reason: str, successor: Grant | None, told: bool) -> None:
    shown = [one.text for one in build.status_from_agent(elsewhere(reason, successor), {}).problems]
    assert (f"n1 cannot run crm: {reason}" in shown) == told


@pytest.mark.parametrize(
    ("word", "view", "verdict", "text"),
    [
        (
            replace(OWNER, up=False, reason="db does not stop: exit status 1"),
            group(problem="waits: n1 is not fenced: ipmi: timed out"),
            "failed",
            "crm is active nowhere: it is on its way up or down on n1 (db does not stop: exit status 1): "
            "n2 waits, n1 is not fenced: ipmi: timed out",
        ),
        (
            replace(OWNER, epoch=0, up=False),
            group(phase="starting", problem="db is being started, for more than a minute"),
            "failed",
            "crm is active nowhere: it is on its way up or down on n2 (db is being started, for more than "
            "a minute)",
        ),
        (
            replace(OWNER, reason="db is blocked: exit status 1"),
            group(),
            "degraded",
            "crm on n1: db is blocked: exit status 1",
        ),
    ],
    ids=["stop_failed", "slow", "evicted"],
)
def test_what_does_not_go_on_is_said_on_every_node(
    word: GroupReport, view: GroupView, verdict: str, text: str
) -> None:
    peers = (peer("n1", reports=(word,)), peer("n3"))
    shown = build.status_from_agent(cluster.status(snapshot(peers=peers, groups=(view,))), N1)
    assert shown.verdict == verdict
    assert text in [problem.text for problem in shown.problems]


def test_a_node_that_is_fit_is_not_spoken_of() -> None:
    shown = build.status_from_agent(seen(replica(eligible=True, ineligible_reason="")), N1)
    assert (shown.problems, shown.notes) == ((), ())


def test_who_hears_no_majority_says_first_that_it_may_be_cut_off_itself() -> None:
    silent = tuple(peer(name, last_seen_ago=SECOND) for name in ("n1", "n3"))
    seen = build.status_from_agent(cluster.status(cluster.snapshot(peers=silent)), {})
    assert seen.verdict == "failed"
    assert seen.problems[0].text == (
        "n2 hears 1 of 3 voters: unless the others are down, n2 is cut off, and does not know what "
        "runs elsewhere; look at its network first"
    )


@pytest.mark.parametrize("changes", [{"standby": ("n2",)}, {}], ids=["standby", "not-its-node"])
def test_what_operators_want_so_is_no_trouble(changes: dict[str, Any]) -> None:
    status = seen(replica(ineligible_reason="db is stopped"))
    assert status.snapshot is not None
    assert status.snapshot.plan is not None
    seen_plan = replace(status.snapshot.plan, **changes)
    nodes = ("n1", "n2", "n3") if changes else ("n1", "n3")
    spec = replace(status.spec, groups=(replace(status.spec.groups[0], nodes=nodes),))
    shown = build.status_from_agent(
        replace(status, spec=spec, snapshot=replace(status.snapshot, plan=seen_plan)), N1
    )
    assert [one.text for one in shown.problems if "cannot run" in one.text] == []


def test_a_node_that_booted_in_maintenance_is_said_to_have_nothing() -> None:
    off = replace(OWNER, epoch=0, up=False)
    status = seen(group(role="none", services=()), peers=(peer("n1", reports=(off,)), peer("n3")))
    assert status.snapshot is not None
    kept = replace(status.snapshot, plan=plan(maintenance=Maintenance.ON))
    shown = build.status_from_agent(replace(status, snapshot=kept), N1)
    assert (
        "crm does not run on n1 any more, and nothing starts it before `hamgr maintenance off "
        "--group crm`"
    ) in [one.text for one in shown.problems]
    assert shown.verdict == "failed"


def test_a_voter_between_two_rounds_backs_nobody() -> None:
    status = seen(group(role="none", services=()), peers=(peer("n1"), peer("n3", expired=True)))
    shown = build.status_from_agent(status, N1)
    assert (shown.voters_heard, shown.survives) == (3, 0)


@pytest.mark.parametrize(
    "priority, balanced, told",
    [
        (0, ("n1", "n2"), ()),
        (10, ("n1", "n2"), ("crm has no heir: nobody can take over at once",)),
        (0, ("n3",), ("crm has no heir: nobody can take over at once",)),
    ],
)
def test_no_heir_is_no_trouble_where_a_less_important_group_would_make_room(
    priority: int, balanced: tuple[str, ...], told: tuple[str, ...]
) -> None:
    """Also of use for it: what it must be with is on other nodes (bug)."""
    balancer = GroupSpec(name="lb", nodes=balanced, clone=True)
    crm = GroupSpec(
        name="crm",
        nodes=("n1", "n2"),
        priority=10,
        colocate_with=(Constraint(group="lb", score=MANDATORY),),
    )
    test = GroupSpec(
        name="test",
        nodes=("n2", "n1"),
        priority=priority,
        anti_colocate_with=(Constraint(group="crm", score=MANDATORY),),
    )
    planned = plan(successor=None)
    there = GroupPlan(holder=HERE, max_epoch=8)
    view = snapshot(
        plan=replace(planned, groups={**planned.groups, "test": there}),
        groups=(group(role="none"), group(name="test", role="holder", phase="active", epoch=8)),
    )
    status = cluster.status(view, spec=replace(cluster.SPEC, groups=(crm, test, balancer)))
    problems = build.status_from_agent(status, N1).problems
    assert tuple(one.text for one in problems if one.text.startswith("crm")) == told


def test_what_still_runs_of_a_group_that_was_removed_is_trouble() -> None:
    """It was not in sight any more, and went on (bug)."""
    old = GroupReport(
        "old", 8, 0, False, True, reason="db does not stop: exit status 1", stop_failed=True
    )
    there = build.status_from_agent(
        seen(group(), peers=(peer("n1"), peer("n3", reports=(old,)))), N1
    )
    here = build.status_from_agent(seen(group(name="old", phase="stopping", epoch=9)), N1)
    gone = "old is in the configuration no more, and still runs on"
    assert [one.text for one in there.problems] == [f"{gone} n3: db does not stop: exit status 1"]
    assert [one.text for one in here.problems] == [f"{gone} n2: it is being stopped"]
