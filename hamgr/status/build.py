"""Build the cluster status from whichever inputs are available.

The ZooKeeper records provide the plan and the membership. The agent adds what the nodes report in
their heartbeats, and the local state adds kernel addresses and probe results. A value that no
available input provides is None.
"""

from collections.abc import Iterator
from datetime import datetime

from msgspec.structs import replace

from hamgr.control import DEADMAN, AgentStatus
from hamgr.model.reasons import Code
from hamgr.model.records import UNPLANNED, MemberRecord, Request
from hamgr.model.snapshot import GroupView, PeerView, Snapshot
from hamgr.model.spec import GroupSpec, NodeSpec
from hamgr.model.types import (
    MILLISECOND,
    SECOND,
    MemberState,
    NodeName,
    Phase,
    RequestState,
    majority,
)
from hamgr.ports import WatchdogStatus
from hamgr.status import peers
from hamgr.status.applications import application_rows
from hamgr.status.causes import with_causes
from hamgr.status.file_backups import with_common_periods
from hamgr.status.inputs import ClusterRecords, StatusInputs
from hamgr.status.jobs import job_rows
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    LastFailover,
    NodeRow,
    NodeState,
    ProbeResult,
    RequirementState,
    Source,
    VipRow,
    overall_health,
)
from hamgr.status.planned import with_planned
from hamgr.status.probes import answering_hosts
from hamgr.status.problems import find_notes
from hamgr.status.recent_changes import with_recent_changes
from hamgr.status.requirements import evaluate
from hamgr.status.services import service_rows

NOT_PROBED = ProbeResult(sent=False, reason="no probe was sent")
ACKING_STATES = (NodeState.ONLINE, NodeState.ZK_LEASE)
"""The node states in which a voter counts towards the failure tolerance."""


def build_status(inputs: StatusInputs) -> ClusterStatus:
    """Return the status of the cluster, including its problems and health."""
    spec = inputs.spec
    agent = inputs.agent
    records = inputs.records
    local = inputs.local
    nodes: tuple[NodeRow, ...] = ()
    groups: tuple[GroupRow, ...] = ()
    if spec is not None and records is not None:
        nodes = tuple(_node(inputs, records, node) for node in spec.nodes)
    if spec is not None and (records is not None or local is not None):
        groups = tuple(_group(inputs, group, nodes) for group in spec.groups)
    requirements = evaluate(inputs, nodes, groups)
    problems = tuple(each for each in requirements if each.state is not RequirementState.MET)
    explained = with_recent_changes(with_causes(problems, inputs, groups), inputs)
    source, source_detail = _source(inputs)
    status = ClusterStatus(
        source=source,
        source_detail=source_detail,
        cluster=spec.name if spec is not None else None,
        node=agent.node if agent is not None else local.node if local is not None else None,
        nodes=nodes,
        groups=with_common_periods(inputs, groups),
        jobs=job_rows(inputs),
        notes=tuple(find_notes(inputs, nodes, groups)),
        counters=agent.counters if agent is not None else {},
        last_failover=_last_failover(inputs),
        met=tuple(requirements[len(problems) :]),
        problems=with_planned(explained, inputs),
        health=overall_health(problems),
    )
    if records is not None:
        status = _with_records(status, records)
    if agent is not None and agent.snapshot is not None:
        status = _with_agent(status, agent, agent.snapshot)
        applications = application_rows(status, inputs, agent.wall_clock)
        status = replace(status, applications=tuple(applications))
    return status


def _last_failover(inputs: StatusInputs, related_s: float = 10.0) -> LastFailover | None:
    moves = list(_failovers(inputs))
    if (last := min(moves, key=lambda each: each.ago_s, default=None)) is None:
        return None
    related = {
        each.group
        for each in moves
        if each.origin == last.origin and each.ago_s <= last.ago_s + (last.down_s or 0) + related_s
    }
    return replace(last, also_moved=tuple(sorted(related - {last.group})))


def _failovers(inputs: StatusInputs) -> Iterator[LastFailover]:
    """Yield each move as seen by the agent that saw it end first, which was not partitioned."""
    moves: dict[tuple[str, int], list[LastFailover]] = {}
    for node, agent in inputs.agents.items():
        timeline = agent.timeline
        for each in timeline.outages:
            if each.ended and each.epoch and each.origin not in ("", each.target):
                # A frozen agent sees a whole failover at once when it continues. The origin cannot
                # tell that it was frozen if its clock has stopped too.
                was_frozen = any(each.began <= p.start <= each.ended for p in timeline.running)
                down_s = round((each.ended - each.began) / SECOND, 3)
                moves.setdefault((each.group, each.epoch), []).append(
                    LastFailover(
                        group=each.group,
                        origin=each.origin,
                        target=each.target,
                        cause=each.cause,
                        ago_s=round((timeline.now - each.ended) / SECOND, 3),
                        down_s=None if was_frozen or node == each.origin else down_s,
                    )
                )
    for seen in moves.values():
        yield max(seen, key=lambda each: (each.down_s is not None, each.ago_s))


def _with_records(status: ClusterStatus, records: ClusterRecords) -> ClusterStatus:
    leader = records.leader
    return replace(
        status,
        cluster_id=(records.root.cluster_id or None) if records.root is not None else None,
        leader=leader.node if leader is not None else "",
        term=leader.term if leader is not None else None,
        plan_revision=records.plan.revision if records.plan is not None else None,
        zookeeper_connected=True,
        zookeeper="connected",
        voters=(
            len(records.plan.voters.names)
            if records.plan is not None
            else sum(node.voter for node in status.nodes)
        ),
        requests=tuple(
            _describe_request(request)
            for request in records.requests
            if request.state == RequestState.OPEN
        ),
    )


def _describe_request(request: Request) -> str:
    if (operation := request.operation) is None:
        return f"{request.kind} {request.group or request.node}".strip()
    return ": ".join((f"{operation.title} by {request.by}", *operation.checkpoint.log[-1:]))


def _with_agent(status: ClusterStatus, agent: AgentStatus, snapshot: Snapshot) -> ClusterStatus:
    voters = [node for node in status.nodes if node.name in snapshot.voters]
    acking = sum(node.state in ACKING_STATES for node in voters)
    if peers.is_isolated(agent) and not snapshot.zookeeper:
        # The other nodes may have elected another leader.
        nodes = tuple(replace(node, is_leader=False) for node in status.nodes)
        status = replace(status, leader=None, term=None, nodes=nodes)
    return replace(
        status,
        zookeeper_connected=snapshot.zookeeper,
        zookeeper=_zookeeper_state(agent, snapshot),
        voters=len(snapshot.voters),
        voters_reachable=sum(node.alive for node in voters),
        failure_tolerance=max(0, acking - majority(snapshot.voters)),
    )


def _zookeeper_state(agent: AgentStatus, snapshot: Snapshot) -> str:
    if snapshot.zookeeper:
        return "connected"
    cause = agent.zookeeper_error or snapshot.zookeeper_reason
    if cause == Code.ZK_DISCONNECTED():
        cause = "no server is reachable"
    return f"down ({cause})" if cause else "down"


def _source(inputs: StatusInputs) -> tuple[Source, str]:
    """Return where the status data comes from (agent, ZooKeeper or nothing): a name and a
    description.
    """
    if inputs.agent is not None:
        return "agent", _describe_agent(inputs.agent)
    if inputs.records is not None:
        return "zookeeper", f"ZooKeeper, because {inputs.agent_error}"
    return "nothing", "neither the agent nor ZooKeeper is available"


def _describe_agent(agent: AgentStatus) -> str:
    process = agent.process
    details = (
        f"pid {process.pid}",
        process.realtime,
        "memory locked" if process.memory_locked else "memory not locked",
        _describe_watchdog(agent.watchdog),
        f"max delay {process.worst_lateness_ms:.0f} ms",
    )
    return f"agent on {agent.node} ({', '.join(filter(None, details))})"


def _describe_watchdog(watchdog: WatchdogStatus) -> str:
    if not watchdog.device:
        return ""
    if not watchdog.identity:
        return f"watchdog {watchdog.device} {'unavailable' if watchdog.error else 'not in use'}"
    return (
        f"watchdog {watchdog.identity} {watchdog.timeout_s} s{'' if watchdog.held else ' closed'}"
    )


# Nodes


def _node(inputs: StatusInputs, records: ClusterRecords, spec: NodeSpec) -> NodeRow:
    member = records.members.get(spec.name)
    has_session = spec.name in records.sessions
    state, alive = _state_from_record(member, has_session)
    row = NodeRow(
        name=spec.name,
        state=state,
        alive=alive,
        voter=spec.voter,
        witness=spec.witness,
        standby=records.plan is not None and spec.name in records.plan.standby,
        is_leader=records.leader is not None and records.leader.node == spec.name,
        incarnation=member.incarnation if member is not None else None,
        generation=member.generation if member is not None else None,
    )
    row = _with_fence_test(row, inputs)
    agent = inputs.agent
    if agent is None or agent.snapshot is None:
        session = "ZooKeeper session" if has_session else "no ZooKeeper session"
        return replace(row, note=", ".join([*_roles(row), session]))
    own = inputs.agents.get(spec.name)
    row = replace(
        row,
        keys=agent.keys.get(spec.name),
        checks=own.checks if own else None,
        probes=own.probes if own else None,
    )
    if spec.name == agent.node:
        return _local_node(row, agent, agent.snapshot)
    return _peer_node(row, agent, agent.snapshot, member)


def _state_from_record(member: MemberRecord | None, has_session: bool) -> tuple[NodeState, bool]:
    """Return a node's state and whether it is alive, judging by ZooKeeper alone."""
    if member is None:
        return NodeState.JOINING if has_session else NodeState.NEVER_SEEN, False
    if member.state is MemberState.DEAD:
        return NodeState.DOWN, False
    if member.state is MemberState.LEFT:
        return NodeState.LEFT, False
    return NodeState(member.state.value) if has_session else NodeState.UNREACHABLE, has_session


def _local_node(row: NodeRow, agent: AgentStatus, snapshot: Snapshot) -> NodeRow:
    row = replace(
        row,
        state=NodeState(snapshot.lease),
        alive=True,
        incarnation=snapshot.incarnation,
        generation=snapshot.generation,
        suspected_by=snapshot.suspected_by,
        version=agent.process.version,
    )
    return replace(row, note=", ".join(["this node", *_roles(row), *_suspicions(row)]))


def _peer_node(
    row: NodeRow, agent: AgentStatus, snapshot: Snapshot, member: MemberRecord | None
) -> NodeRow:
    peer = next((peer for peer in snapshot.peers if peer.node == row.name), PeerView(node=row.name))
    reachable = peers.is_reachable(peer, agent.spec.timing)
    # In a large cluster, two non-voters exchange heartbeats only if they share a group (rule 1).
    no_heartbeats_expected = (
        not reachable
        and agent.spec.is_sparse
        and {agent.node, peer.node}.isdisjoint(snapshot.voters)
    )
    state, alive = _peer_state(peer, member, reachable, no_heartbeats_expected)
    age = peer.last_seen_ago
    row = replace(
        row,
        state=state,
        alive=alive,
        last_seen_ms=None if age is None else round(age / MILLISECOND, 1),
        incarnation=peer.incarnation or row.incarnation,
        generation=peer.generation or row.generation,
        suspected_by=peer.suspected_by,
        version=peer.version or None,
    )
    notes = [*_roles(row)]
    if no_heartbeats_expected:
        notes.append("no direct heartbeats")
    else:
        notes += _suspicions(row)
    if reachable:
        notes += _peer_anomalies(agent, peer)
    return replace(row, note=", ".join(notes))


def _peer_state(
    peer: PeerView, member: MemberRecord | None, reachable: bool, no_heartbeats_expected: bool
) -> tuple[NodeState, bool]:
    """Return a peer's state and whether it is alive, as seen by the local agent."""
    if reachable:
        return NodeState.EXPIRED if peer.expired else NodeState(
            peer.lease_state or NodeState.JOINING
        ), True
    if member is not None and member.state is MemberState.LEFT:
        return NodeState.LEFT, False
    if member is None and peer.last_seen_ago is None:
        return NodeState.NEVER_SEEN, False
    if peer.suspected or peer.evicted or (member is not None and member.state is MemberState.DEAD):
        return NodeState.DOWN, False
    if no_heartbeats_expected and member is not None:
        return NodeState(member.state.value), True
    return NodeState.UNREACHABLE, False


def _roles(row: NodeRow) -> Iterator[str]:
    if row.witness:
        yield "witness"
    elif not row.voter:
        yield "non-voter"
    if row.standby:
        yield "standby"


def _suspicions(row: NodeRow) -> Iterator[str]:
    # Peers also suspect a node that has left in order, but that says nothing about its health.
    if row.suspected_by and row.state != NodeState.LEFT:
        yield f"suspected by {', '.join(row.suspected_by)}"


def _peer_anomalies(agent: AgentStatus, peer: PeerView) -> Iterator[str]:
    if rings := peers.failed_rings(agent, peer):
        yield f"unreachable on ring {', '.join(map(str, rings))}"
    if peers.has_other_config(agent, peer):
        yield "different configuration"
    if peer.version not in ("", agent.process.version):
        yield f"version {peer.version}"


def _with_fence_test(row: NodeRow, inputs: StatusInputs) -> NodeRow:
    configured = inputs.spec.devices if inputs.spec is not None else ()
    devices = tuple(
        device.name
        for device in sorted(configured, key=lambda device: device.level)
        if row.name in device.nodes
    )
    history = inputs.fence_tests
    if not devices or row.name not in history.last:
        return replace(row, fence_devices=devices)
    test = history.last[row.name]
    return replace(
        row,
        fence_devices=devices,
        fence_tested=test is not None,
        fence_test=test,
        fence_test_age_s=None if test is None else _age_s(test.at, history.now),
    )


def _age_s(then: str, now: str) -> float | None:
    """Return the seconds between two ISO 8601 times, at least 0; None if either is invalid."""
    try:
        age = datetime.fromisoformat(now) - datetime.fromisoformat(then)
    except (ValueError, TypeError):
        return None
    return max(0.0, age.total_seconds())


# Groups


def _group(inputs: StatusInputs, spec: GroupSpec, nodes: tuple[NodeRow, ...]) -> GroupRow:
    row = GroupRow(
        name=spec.name,
        clone=spec.clone,
        vips=tuple(_vip(inputs, address) for address in inputs.vips.get(spec.name, ())),
        services=service_rows(inputs, spec),
    )
    if inputs.records is None:
        return row
    plan = inputs.records.plan
    planned = plan.groups.get(spec.name, UNPLANNED) if plan is not None else UNPLANNED
    holder = planned.holder.node if planned.holder is not None else ""
    row = replace(
        row,
        holder=holder,
        successor=planned.successor.node if planned.successor is not None else "",
        epoch=planned.holder.epoch if planned.holder is not None else 0,
        maintenance=planned.maintenance,
        handover=planned.handover,
        reason=planned.reason or ("runs on every eligible node" if spec.clone else ""),
    )
    if inputs.agent is not None:
        row = _with_reports(row, spec, inputs.agent, inputs.group_view(spec.name))
        vips = (replace(vip, probe=answering_hosts(inputs, row, vip.address)) for vip in row.vips)
        return replace(row, vips=tuple(vips))
    if spec.clone:
        return row  # ZooKeeper does not record where a clone runs.
    active = tuple(node.name for node in nodes if node.name == holder and node.alive)
    return _with_virtual_mac_identified(replace(row, active=active), inputs)


def _with_virtual_mac_identified(row: GroupRow, inputs: StatusInputs) -> GroupRow:
    """Attribute the probe replies from a group's virtual MAC address to the remote holder."""
    local = inputs.local
    remote = [node for node in row.active or (row.holder,) if local and node != local.node]
    if local is None or not remote:
        return row
    macs = {vip.virtual_mac for vip in local.addresses if vip.group == row.name}

    def identified(probe: ProbeResult) -> ProbeResult:
        replies = (
            replace(reply, node=remote[0]) if reply.mac in macs else reply
            for reply in probe.replies
        )
        return replace(probe, replies=tuple(replies))

    return replace(row, vips=tuple(replace(vip, probe=identified(vip.probe)) for vip in row.vips))


def _with_reports(
    row: GroupRow, spec: GroupSpec, agent: AgentStatus, local: GroupView | None
) -> GroupRow:
    """Return a group's status row completed with the state that the peers and the local agent
    report.
    """
    granted = {
        node: report
        for node, report in peers.reports(peers.leased_peers(agent), spec.name).items()
        if report.epoch
    }
    # A clone needs neither a lease nor a grant.
    running = peers.reports(peers.reachable_peers(agent), spec.name) if spec.clone else granted
    active = [node for node, report in running.items() if report.up]
    moving = [node for node, report in granted.items() if not report.up]
    armed = any(report.armed for report in granted.values())
    row = replace(row, phase=Phase.INACTIVE, guarded_by=(DEADMAN,) if armed else ())
    if local is not None:
        row = replace(row, phase=local.phase)
        if local.up:
            active.append(agent.node)
        if local.phase in (Phase.STARTING, Phase.STOPPING):
            moving.append(agent.node)
        if local.phase == Phase.ACTIVE:
            row = replace(row, guarded_by=agent.layers.get(spec.name, ()))
        if local.phase != Phase.INACTIVE and local.reason:
            row = replace(row, reason=local.reason)
        if local.active_for is not None:
            row = replace(row, active_for_s=round(local.active_for / SECOND, 1))
    return replace(row, active=_sorted_nodes(active, spec), moving=_sorted_nodes(moving, spec))


def _sorted_nodes(nodes: list[NodeName], spec: GroupSpec) -> tuple[NodeName, ...]:
    """Sort nodes by name, with those that are not configured for the group last."""
    return tuple(sorted(nodes, key=lambda node: (node not in spec.nodes, node)))


def _vip(inputs: StatusInputs, address: str) -> VipRow:
    if inputs.local is None:
        return VipRow(address=address, probe=NOT_PROBED)
    kernel = next(vip for vip in inputs.local.addresses if vip.address == address)
    probe = inputs.local.probes.get(address, NOT_PROBED)
    return VipRow(
        address=address,
        present=kernel.present,
        interface=kernel.interface,
        lifetime_s=kernel.lifetime_s,
        probe=probe,
    )
