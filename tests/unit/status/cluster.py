"""Fixtures for a healthy cluster as seen from n2: n1 holds crm, and n2 is the successor."""

from typing import Any

from msgspec import json
from msgspec.structs import replace

from hamgr.control import AgentStatus, ProcessStatus
from hamgr.model.heartbeat import GroupReport
from hamgr.model.probes import Expectations, ProbeStatus
from hamgr.model.records import Grant, GroupPlan, Leader, MemberRecord, Plan, Root, Voters
from hamgr.model.snapshot import GroupView, PeerView, Snapshot
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec
from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND, SECOND, LeaseState, Maintenance, MemberState, Phase
from hamgr.ports import KernelAddress
from hamgr.status.build import build_status
from hamgr.status.inputs import ClusterRecords, StatusInputs
from hamgr.status.model import ClusterStatus, ProbeReply, ProbeResult, ProblemCode
from hamgr.status.peers import leased_peers, reachable_peers

SPEC = ClusterSpec(
    name="crm",
    nodes=(NodeSpec(name="n1"), NodeSpec(name="n2"), NodeSpec(name="n3", witness=True)),
    groups=(GroupSpec(name="crm", nodes=("n1", "n2")),),
)
RINGS: dict[str, tuple[str, ...]] = {f"n{n}": (f"10.0.0.{n}", f"10.1.0.{n}") for n in (1, 2, 3)}
KEY = "5f0c1a2b"
VIPS = (
    KernelAddress(group="crm", address="10.0.0.100/24", interface="eth0", present=False),
    KernelAddress(group="crm", address="2001:db8::100/64", interface="eth0", present=False),
)
GROUP = GroupPlan(
    holder=Grant(node="n1", incarnation=4, generation=1, epoch=7),
    successor=Grant(node="n2", incarnation=2, generation=1, epoch=8),
    max_epoch=8,
    reason="n2 is the successor",
)


def member(state: MemberState = MemberState.ONLINE) -> MemberRecord:
    return MemberRecord(incarnation=4, generation=1, state=state, by="n1")


def plan(**group: Any) -> Plan:
    return Plan(
        revision=31,
        by="n1",
        voters=Voters(number=1, names=("n1", "n2", "n3")),
        times=Timing(),
        groups={"crm": replace(GROUP, **group)},
    )


def peer(node: str, **changes: Any) -> PeerView:
    reports = (GroupReport("crm", 7, 0, True, True),) if node == "n1" else ()
    view = PeerView(
        node=node,
        last_seen_ago=31 * MILLISECOND,
        rings_ago=(31 * MILLISECOND, 32 * MILLISECOND),
        incarnation=4,
        generation=1,
        lease_state="online",
        acked=True,
        revision=31,
        config="0123456789abcdef",
        version="0.2.0",
        ackers=("n2", "n3"),
        reports=reports,
    )
    return replace(view, **changes)


def group(**changes: Any) -> GroupView:
    is_up = changes.get("phase") == "active"
    return replace(
        GroupView(name="crm", role="successor", phase=Phase.INACTIVE, up=is_up), **changes
    )


def snapshot(**changes: Any) -> Snapshot:
    view = Snapshot(
        cluster="crm",
        cluster_id="5f3a",
        node="n2",
        incarnation=2,
        generation=1,
        lease=LeaseState.ONLINE,
        lease_left=250 * MILLISECOND,
        zookeeper=True,
        zookeeper_reason=None,
        leader=Leader(term=3, node="n1", incarnation=4),
        leading=False,
        plan=plan(),
        members={"n1": member(), "n2": member(), "n3": member()},
        voters=("n1", "n2", "n3"),
        lateness=0,
        peers=(peer("n1"), peer("n3")),
        groups=(group(),),
        requests=(),
        stopping=False,
    )
    return replace(view, **changes)


def status(view: Snapshot | None = None, **changes: Any) -> AgentStatus:
    healthy = AgentStatus(
        process=ProcessStatus(
            pid=812,
            version="0.2.0",
            started_ago_s=86400.0,
            phase="running",
            is_realtime=True,
            realtime="SCHED_RR 40",
            memory_locked=True,
            worst_lateness_ms=6.3,
            deadman_alive=True,
            config_digest="0123456789abcdef",
        ),
        node="n2",
        spec=SPEC,
        rings=RINGS,
        snapshot=view or snapshot(),
        addresses=VIPS,
        expected=Expectations(),
        keys={node.name: (KEY,) for node in SPEC.nodes},
    )
    return replace(healthy, **changes)


def on_holder(maintenance: Maintenance = Maintenance.OFF) -> AgentStatus:
    """Return the status after a failover to n2 that the leader has already recorded."""
    holder = Grant(node="n2", incarnation=2, generation=1, epoch=8)
    view = snapshot(
        plan=plan(holder=holder, successor=None, reason="n2 took over", maintenance=maintenance),
        leading=True,
        leader=Leader(term=4, node="n2", incarnation=2),
        members={"n1": member(MemberState.DEAD), "n2": member(), "n3": member()},
        peers=(
            peer(
                "n1",
                last_seen_ago=42 * SECOND,
                suspected=True,
                suspected_by=("n2", "n3"),
                evicted=True,
                rings_ago=(42 * SECOND, 42 * SECOND),
            ),
            peer("n3"),
        ),
        groups=(
            group(
                role="holder",
                phase="active",
                epoch=8,
                armed=True,
                active_for=41 * SECOND,
                reason="n1 was evicted",
            ),
        ),
    )
    return status(
        view,
        addresses=tuple(replace(vip, present=True, lifetime_s=2) for vip in VIPS),
        layers={"crm": ("deadline", "deadman", "lifetime")},
    )


def replies(*hosts: tuple[str, str]) -> dict[str, ProbeResult]:
    """Return probe results in which the given (MAC, node) pairs replied for every VIP."""
    result = ProbeResult(
        sent=True, replies=tuple(ProbeReply(mac=mac, node=node) for mac, node in hosts)
    )
    return {vip.address: result for vip in VIPS}


N1_REPLIES = replies(("02:00:00:00:00:01", "n1"))
NO_REPLIES = replies()
AGENT_ERROR = "the agent is not running"


def from_agent(agent: AgentStatus, probes: dict[str, ProbeResult] = N1_REPLIES) -> ClusterStatus:
    """Build the status with these local ARP/ND results, and with peers that report no problem."""
    view = agent.snapshot or snapshot()
    epochs = [each.epoch for each in view.groups if each.up]
    epochs += [report.epoch for each in leased_peers(agent) for report in each.reports if report.up]
    results = tuple(
        ProbeStatus(
            name=f"arp {address.partition('/')[0]}",
            group="crm",
            epoch=max(epochs, default=0),
            replies=probe.replies,
        )
        for address, probe in probes.items()
    )
    silent = {
        each.node
        for each in view.peers
        if each.last_seen_ago and each not in reachable_peers(agent)
    }
    statuses = {
        each.name: json.encode(status(snapshot(groups=()), node=each.name)).decode()
        for each in agent.spec.nodes
        if each.name != agent.node and each.name not in silent
    }
    agent = replace(agent, probes=results, peer_statuses=agent.peer_statuses or statuses)
    return build_status(StatusInputs.from_agent(agent))


def records(**changes: Any) -> ClusterRecords:
    healthy = ClusterRecords(
        root=Root(cluster_id="5f3a"),
        leader=Leader(term=3, node="n1"),
        plan=plan(),
        members={node.name: member() for node in SPEC.nodes},
        sessions={node.name: () for node in SPEC.nodes},
    )
    return replace(healthy, **changes)


def without_agent(**changes: Any) -> ClusterStatus:
    """Build the status from ZooKeeper's records, or from nothing if `records` is None."""
    inputs = StatusInputs(
        spec=SPEC,
        vips={"crm": (VIPS[0].address,)},
        records=records(),
        agent_error=AGENT_ERROR,
        agent_down=True,
        zookeeper_error="cannot query ZooKeeper",
    )
    return build_status(replace(inputs, **changes))


def texts(result: ClusterStatus, code: ProblemCode) -> list[str]:
    """Return the texts of the problems that have the given code."""
    return [problem.text for problem in result.problems if problem.code is code]


def codes(result: ClusterStatus) -> list[ProblemCode]:
    return [problem.code for problem in result.problems]
