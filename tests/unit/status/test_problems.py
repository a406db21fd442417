"""The problems that the status reports, with their codes and the resulting health."""

from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.cli import render
from hamgr.client import addresses
from hamgr.control import AgentStatus
from hamgr.model.heartbeat import GroupReport
from hamgr.model.reasons import Code
from hamgr.model.records import Leader
from hamgr.model.snapshot import ServiceView
from hamgr.model.timing import timing_for_interval
from hamgr.model.types import MILLISECOND, SECOND, Maintenance, MemberState, Rejection
from hamgr.ports import Protection, RejectedRecord
from hamgr.status.inputs import LocalVips
from hamgr.status.model import ClusterStatus, ProbeResult
from hamgr.status.model import ProblemCode as P
from tests.unit.status import cluster
from tests.unit.status.cluster import (
    N1_REPLIES,
    NO_REPLIES,
    codes,
    from_agent,
    group,
    member,
    on_holder,
    peer,
    plan,
    records,
    replies,
    snapshot,
    texts,
    without_agent,
)

pytestmark = pytest.mark.quick


REJECTED = RejectedRecord(kind=Rejection.INVALID, reason="it has no data")
VIP = cluster.VIPS[0].address
N1, N3, STRANGER = ("02:00:00:00:00:01", "n1"), ("02:00:00:00:00:03", "n3"), ("de:ad:be:ef:0:1", "")
ACTIVE = GroupReport("crm", 7, 0, True, True)
MOVING = replace(ACTIVE, up=False)
IDLE = replace(ACTIVE, epoch=0, up=False)
STOP_FAILED = Code.NO_STOP(service="db", detail="exit status 1")
AWAITS_FENCING = Code.WAITS(cause=Code.UNFENCED(node="n1", cause=Code.NO_DEVICE()))
SLOW_START = Code.SLOW(service="db", state="starting", seconds=60)
BLOCKED = Code.IS_BLOCKED(service="db", detail="exit status 1")
IN_MAINTENANCE = plan(maintenance=Maintenance.ON)


def with_view(**changes: Any) -> ClusterStatus:
    return from_agent(cluster.status(snapshot(**changes)))


def with_reports(n1: GroupReport, n3: GroupReport = IDLE, **changes: Any) -> ClusterStatus:
    return with_view(peers=(peer("n1", reports=(n1,)), peer("n3", reports=(n3,))), **changes)


def with_process(**changes: Any) -> ClusterStatus:
    return from_agent(cluster.status(process=replace(cluster.status().process, **changes)))


def with_service(phase: str, **service: Any) -> ClusterStatus:
    services = (ServiceView(name="db", **service),)
    return with_reports(IDLE, groups=(group(phase=phase, services=services),))


def with_probes(probes: dict[str, ProbeResult]) -> ClusterStatus:
    return from_agent(cluster.status(), probes)


def change_vips(agent: AgentStatus, **changes: Any) -> AgentStatus:
    return replace(agent, addresses=tuple(replace(vip, **changes) for vip in agent.addresses))


def local(present: bool, *hosts: tuple[str, str], lifetime_s: int | None = 2) -> LocalVips:
    """Return the state of the first VIP on n2, with probe replies from `hosts`."""
    vip = replace(cluster.VIPS[0], present=present, lifetime_s=lifetime_s)
    return LocalVips(node="n2", addresses=(vip,), probes=replies(*hosts))


FAILED = [
    (with_reports(IDLE), P.GROUP_NOT_RUNNING, "the plan assigns it to n1"),
    (with_reports(MOVING), P.GROUP_NOT_RUNNING, "starting or stopping on n1"),
    (with_reports(ACTIVE, ACTIVE), P.GROUP_MULTIPLE_ACTIVE, "n1, n3"),
    (with_reports(ACTIVE, MOVING), P.GROUP_MULTIPLE_ACTIVE, "n1, n3"),
    (with_reports(IDLE, ACTIVE), P.GROUP_MISPLACED, "active on n3, but the plan assigns it to n1"),
    (with_reports(IDLE, plan=IN_MAINTENANCE), P.GROUP_NOT_RUNNING, "maintenance off --group crm"),
    (
        with_reports(replace(MOVING, reason=STOP_FAILED), groups=(group(problem=AWAITS_FENCING),)),
        P.GROUP_NOT_RUNNING,
        f"on n1 ({STOP_FAILED}); n2 is {AWAITS_FENCING}",
    ),
    (
        with_reports(IDLE, groups=(group(phase="starting", problem=SLOW_START),)),
        P.GROUP_NOT_RUNNING,
        f"on n2 ({SLOW_START})",
    ),
    (from_agent(change_vips(cluster.status(), present=True), {}), P.VIP_MISPLACED, "is on n2"),
    (from_agent(change_vips(on_holder(), present=False), {}), P.VIP_MISSING, "missing on n2"),
    (from_agent(on_holder(), N1_REPLIES), P.VIP_CONFLICT, "n2, n1"),
    (with_probes(replies(N3)), P.VIP_MISPLACED, f"n3 answers for {VIP}, but crm is active on n1"),
    (with_probes(replies(N1, N3)), P.VIP_CONFLICT, "n1, n3"),
    (with_probes(replies(N1, STRANGER)), P.VIP_CONFLICT, f"n1, {STRANGER[0]}"),
    (
        with_service("stopping", state="demoting", reason="timed out"),
        P.SERVICE_PROBLEM,
        "db of crm is demoting on n2: timed out",
    ),
    (with_service("starting", state="stopped", failures=4), P.SERVICE_PROBLEM, "after 4 failures"),
    (without_agent(records=records(sessions={})), P.GROUP_NOT_RUNNING, "assigned to n1"),
    (
        without_agent(records=records(plan=None, rejected={"plan": REJECTED})),
        P.RECORD_REJECTED,
        "plan",
    ),
    (without_agent(local=local(True)), P.VIP_UNGUARDED, "expires in 2 s"),
    (without_agent(local=local(True, lifetime_s=None)), P.VIP_UNGUARDED, "hamgr agent --cleanup"),
    (without_agent(local=local(True, N1)), P.VIP_CONFLICT, "n2, n1"),
    (without_agent(local=local(False)), P.VIP_UNREACHABLE, VIP),
    (without_agent(records=None, local=local(True)), P.VIP_UNGUARDED, "expires in 2 s"),
    (without_agent(records=None, local=local(False, N1, STRANGER)), P.VIP_CONFLICT, STRANGER[0]),
]
DEGRADED = [
    (with_probes(replies(STRANGER)), P.VIP_UNKNOWN_HOST, STRANGER[0]),
    (
        without_agent(
            local=replace(
                local(False), probes={VIP: ProbeResult(sent=False, reason="not permitted")}
            )
        ),
        P.VIP_PROBE_FAILED,
        "not permitted",
    ),
    (
        with_view(zookeeper=False, zookeeper_reason=Code.ZK_DISCONNECTED()),
        P.ZOOKEEPER_UNAVAILABLE,
        "cannot reach ZooKeeper; without it, groups keep running and can fail over once",
    ),
    (
        with_view(zookeeper=False, zookeeper_reason=Code.ZK_ROOT_MISSING()),
        P.ZOOKEEPER_DATA_LOST,
        "hamgr rebuild",
    ),
    (with_view(leader=Leader(term=4)), P.NO_LEADER, "no leader"),
    (with_view(plan=plan(successor=None)), P.NO_SUCCESSOR, "crm"),
    (with_view(plan=IN_MAINTENANCE), P.MAINTENANCE, "crm is in maintenance (on)"),
    (
        with_view(plan=IN_MAINTENANCE, peers=(peer("n1", last_seen_ago=2 * SECOND), peer("n3"))),
        P.GROUP_UNMONITORED,
        "on n1",
    ),
    (from_agent(on_holder(Maintenance.ON), NO_REPLIES), P.VIP_NOT_PINNED, VIP),
    (with_view(lease="expired"), P.LEASE_EXPIRED, "n2"),
    (with_view(peers=(peer("n1", suspected_by=("n3",)), peer("n3"))), P.NODE_SUSPECTED, "by n3"),
    (
        with_view(peers=(peer("n1", ackers=("n2",)), peer("n3", last_seen_ago=2 * SECOND))),
        P.NODE_OFFLINE,
        "n3 is unreachable",
    ),
    (
        with_view(
            peers=(peer("n1"), peer("n3", last_seen_ago=9 * SECOND, suspected=True)),
            members={"n3": member(MemberState.LEFT)},
        ),
        P.NODE_OFFLINE,
        "n3 has left",
    ),
    (with_view(peers=(peer("n1"), peer("n3", config="fedcba"))), P.CONFIG_MISMATCH, "n3"),
    (with_process(config_refused="no ring1"), P.CONFIG_REJECTED, "no ring1"),
    (
        from_agent(cluster.status(spec=replace(cluster.SPEC, nodes=cluster.SPEC.nodes[:2]))),
        P.CONFIG_INCOMPLETE,
        "voters (n1, n2) differ from those in effect (n1, n2, n3)",
    ),
    (
        from_agent(
            cluster.status(spec=replace(cluster.SPEC, timing=timing_for_interval(20 * MILLISECOND)))
        ),
        P.CONFIG_INCOMPLETE,
        "interval 20 ms, lease 45 ms, failure_timeout 65 ms",
    ),
    (
        with_view(groups=(group(eligible=False, ineligible_reason=Code.TEXT(detail="no link")),)),
        P.NODE_INELIGIBLE,
        "n2 cannot run crm: no link",
    ),
    (with_reports(replace(ACTIVE, reason=BLOCKED)), P.SERVICE_PROBLEM, f"crm on n1: {BLOCKED}"),
    (
        with_reports(ACTIVE, replace(ACTIVE, group="old", reason=STOP_FAILED)),
        P.ORPHAN_RUNNING,
        f"still runs on n3: {STOP_FAILED}",
    ),
    (
        with_view(groups=(group(name="old", phase="stopping", epoch=9),)),
        P.ORPHAN_RUNNING,
        "still runs on n2: it is being stopped",
    ),
    (with_view(has_orphans=True), P.ORPHAN_RUNNING, "n2 is still stopping services"),
    (
        from_agent(replace(on_holder(), layers={"crm": ("deadline",)}), NO_REPLIES),
        P.DEADMAN_MISSING,
        "crm",
    ),
    (
        without_agent(records=records(plan=IN_MAINTENANCE), local=local(True, lifetime_s=None)),
        P.VIP_UNGUARDED,
        "crm is in maintenance",
    ),
    (without_agent(local=local(False, STRANGER)), P.VIP_UNKNOWN_HOST, STRANGER[0]),
]


def case_id(value: object) -> str:
    return str(value) if isinstance(value, P) else ""


@pytest.mark.parametrize(("status", "code", "detail"), FAILED, ids=case_id)
def test_failed_cluster(status: ClusterStatus, code: P, detail: str) -> None:
    assert detail in "\n".join(p.message for p in status.problems if p.code is code), (
        status.problems
    )
    assert status.health == "failed"


@pytest.mark.parametrize(("status", "code", "detail"), DEGRADED, ids=case_id)
def test_degraded_cluster(status: ClusterStatus, code: P, detail: str) -> None:
    assert detail in "\n".join(p.message for p in status.problems if p.code is code), (
        status.problems
    )
    assert status.health == "degraded"


@pytest.mark.parametrize(
    "status",
    [
        with_probes(replies(N1, ("02:00:00:00:01:01", "n1"))),
        from_agent(on_holder(), replies(("02:00:00:00:01:02", "n2"))),
        from_agent(
            change_vips(cluster.status(), interface=""),
            dict.fromkeys(N1_REPLIES, ProbeResult(sent=False, reason=addresses.NO_INTERFACE)),
        ),
    ],
    ids=["two-interfaces-of-the-holder", "other-local-interface", "node-outside-the-subnet"],
)
def test_harmless_probe_results(status: ClusterStatus) -> None:
    assert [code for code in codes(status) if code.name.startswith("VIP_")] == []


@pytest.mark.parametrize(("n1", "suggested"), [(IDLE, True), (MOVING, False)])
def test_manual_confirmation_is_suggested_unless_the_node_is_still_stopping(
    n1: GroupReport, suggested: bool
) -> None:
    status = with_reports(n1, groups=(group(problem=AWAITS_FENCING),))
    [text] = texts(status, P.GROUP_NOT_RUNNING)
    assert ("hamgr fence --confirm n1" in status.problems[0].remedy) == suggested


def test_successor_may_be_active_before_the_plan_records_the_failover() -> None:
    view = snapshot(
        zookeeper=False,
        peers=(peer("n1", last_seen_ago=SECOND, suspected=True), peer("n3")),
        groups=(group(phase="active", epoch=8, armed=True),),
    )
    agent = cluster.status(view, layers={"crm": ("deadline", "deadman", "lifetime")})
    status = from_agent(change_vips(agent, present=True), NO_REPLIES)
    assert (status.health, status.groups[0].active) == ("degraded", ("n2",))


def test_lost_quorum_is_the_first_problem() -> None:
    status = with_view(peers=tuple(peer(name, last_seen_ago=SECOND) for name in ("n1", "n3")))
    assert (status.health, codes(status)[0]) == ("failed", P.NO_QUORUM)
    assert "1 of 3 voters" in status.problems[0].text


@pytest.mark.parametrize("protection", Protection)
def test_protection_that_cannot_work_degrades_the_status(protection: Protection) -> None:
    status = from_agent(cluster.status(snapshot(), failed_protections={protection: "the cause"}))
    [problem] = status.problems
    assert status.health == "degraded" and "the cause" in problem.text


def test_failed_protection_of_a_peer_degrades_the_status() -> None:
    first, *others = snapshot().peers
    status = with_view(peers=(replace(first, protection_failed=True), *others))
    assert (status.health, codes(status)) == ("degraded", [P.PEER_UNPROTECTED])


@pytest.mark.parametrize(
    ("error", "state", "problem"),
    [
        ("", "no server is reachable", "n2 cannot reach ZooKeeper"),
        ("zk1 has no TLS", "zk1 has no TLS", "n2 cannot use ZooKeeper (zk1 has no TLS)"),
    ],
)
def test_cause_of_a_zookeeper_failure_is_shown(error: str, state: str, problem: str) -> None:
    view = snapshot(zookeeper=False, zookeeper_reason=Code.ZK_DISCONNECTED())
    status = from_agent(cluster.status(view, zookeeper_error=error))
    assert (status.zookeeper_connected, status.zookeeper) == (False, f"down ({state})")
    assert f"zookeeper down ({state})   voters" in render.text(status, verbose=True)
    assert texts(status, P.ZOOKEEPER_UNAVAILABLE)[0].startswith(problem)


def test_record_that_the_agent_cannot_read_degrades_the_status() -> None:
    status = from_agent(cluster.status(snapshot(), rejected_records={"plan": REJECTED}))
    (text,) = texts(status, P.RECORD_REJECTED)
    assert "plan" in text and status.health == "degraded"


def test_health_is_unknown_while_the_agent_starts() -> None:
    process = replace(cluster.status().process, phase="starting", reason="cleanup failed")
    status = from_agent(replace(cluster.status(), snapshot=None, process=process))
    assert (status.health, texts(status, P.AGENT_NOT_READY)) == ("unknown", ["cleanup failed"])


def test_kernel_and_probe_results_are_shown_without_an_agent() -> None:
    assert f"{VIP}  not on n2  n1      -" in render.text(
        without_agent(local=local(False, N1)), verbose=True
    )
    status = without_agent(records=None, local=local(False, N1))
    assert status.health == "unknown"
    assert f"crm ? ? - - {VIP} not on n2 n1" in " ".join(render.text(status, verbose=True).split())


def test_vip_is_not_a_leftover_if_the_agent_is_merely_inaccessible() -> None:
    assert P.VIP_UNGUARDED not in codes(without_agent(local=local(True), agent_down=False))
