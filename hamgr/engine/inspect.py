"""Read-only access to an engine's state. Code outside the engine uses only this module for it.

`snapshot` provides the data for `hamgr status`, and `explain_group` for `hamgr explain`. All
results reflect the view of one node, which can be outdated. Durations are in nanoseconds.
"""

from collections.abc import Iterator
from functools import cache

from msgspec.structs import replace

from hamgr.engine.apply import ConfigState
from hamgr.engine.detector import Peer
from hamgr.engine.engine import BATCH_ABOVE, Engine
from hamgr.engine.group_report import group_problem, has_orphans, unexpected_instance
from hamgr.engine.leader.election import is_majority_reachable
from hamgr.engine.leader.inputs import (
    EligibleSince,
    HeartbeatLookup,
    Placer,
    effective_plan,
    has_quorum_without_holder,
    is_last_resort,
    node_ineligibility,
    reported_ineligibility,
    reported_problem,
)
from hamgr.engine.leader.planner import REPLICA_WAIT_MAX, nodes_with_starting_replica
from hamgr.engine.leader.reconfigure import rebuild_refusal, rebuild_transaction
from hamgr.engine.managed_group import ManagedGroup
from hamgr.engine.sender import HeartbeatBuilder
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Op
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.operation import OperationState
from hamgr.model.reasons import Code, Reason, text
from hamgr.model.records import (
    LEADER,
    REQUESTS,
    UNPLANNED,
    Grant,
    GroupPlan,
    Plan,
    Request,
    operation_in_progress,
)
from hamgr.model.snapshot import GrantRole, GroupView, PeerView, ServiceView, Snapshot
from hamgr.model.spec import ClusterSpec
from hamgr.model.topology import ClusterTopology, Instance, ServiceLocations
from hamgr.model.types import (
    CRASH_WINDOW,
    SECOND,
    Epoch,
    GroupName,
    Instant,
    Maintenance,
    MemberState,
    NodeName,
    OpKind,
    Phase,
    RequestState,
    ServiceName,
)
from hamgr.placement.explain import explain, headline, why_not
from hamgr.placement.model import Decision, Explanation


def snapshot(engine: Engine, now: Instant) -> Snapshot:
    """Return the engine's view of the cluster at `now`."""
    view = engine.view
    lease_manager = engine.lease_manager
    heartbeats = engine.heartbeats
    return Snapshot(
        cluster=view.spec.name,
        cluster_id=view.records.cluster_id,
        node=view.node,
        incarnation=view.incarnation,
        generation=lease_manager.generation,
        lease=lease_manager.state,
        lease_left=lease_manager.deadline - now if lease_manager.deadline else 0,
        zookeeper=not view.zk_problem(),
        zookeeper_reason=view.zk_problem(),
        leader=view.leader,
        leading=engine.leadership.is_leader,
        plan=view.plan,
        members={node: member.record for node, member in view.members.items()},
        voters=view.voters.names,
        lateness=heartbeats.lateness,
        peers=tuple(_peer(peer, view, heartbeats, now) for peer in view.detector.peers.values()),
        groups=tuple(_group(group, view, now) for group in engine.controller.groups.values()),
        requests=tuple(request for request, _ in view.requests.values()),
        stopping=bool(engine.stopping),
        suspected_by=view.detector.suspecters(view.node, lease_manager.lease_id, now),
        has_orphans=has_orphans(engine.controller.groups),
        join_wait=engine.admission.wait_reason,
    )


def is_service_up(engine: Engine, group: GroupName, name: ServiceName) -> bool:
    """Return whether a service is considered to be working in its active role on this node."""
    managed = engine.controller.groups.get(group)
    return (
        managed is not None
        and (managed.local.is_active or managed.local.spec.clone)
        and any(
            service.spec.name == name and service.is_in(service.active_role)
            for service in managed.local.services
        )
    )


def live_peers(engine: Engine, now: Instant) -> list[NodeName]:
    """Return the peers that are reachable, or that are online and send no heartbeats (rule 1.3)."""
    view = engine.view
    return [
        node
        for node in view.detector.peers
        if view.detector.is_reachable(node, now)
        or (
            view.spec.is_sparse
            and not view.is_voter
            and node not in view.voters.voting
            and node in view.members
            and view.members[node].record.state is MemberState.ONLINE
        )
    ]


def _peer(peer: Peer, view: ClusterView, heartbeats: HeartbeatBuilder, now: Instant) -> PeerView:
    heartbeat = peer.heartbeat
    rings = range(max(peer.rings, default=-1) + 1)
    result = PeerView(
        node=peer.node,
        last_seen_ago=None if peer.last_seen_at is None else now - peer.last_seen_at,
        rings_ago=tuple(now - peer.rings[ring] if ring in peer.rings else None for ring in rings),
        incarnation=peer.known.incarnation,
        generation=peer.known.generation,
        acked=heartbeats.acks_heartbeat(peer, now),
        suspected=peer.is_suspected,
        unjoined=peer.is_unjoined(now - view.timing.failure_timeout),
        foreign=peer.foreign,
        suspected_by=view.detector.suspecters(peer.node, peer.known, now),
        evicted=bool(view.evicted_by(peer.node, peer.known, now)),
    )
    if heartbeat is None:
        return result
    return replace(
        result,
        lease_state=heartbeat.lease_state,
        expired=heartbeat.expired,
        lateness=heartbeat.lateness,
        revision=heartbeat.revision,
        config=heartbeat.config,
        version=heartbeat.version,
        ackers=heartbeat.ackers,
        reports=heartbeat.groups,
        has_orphans=heartbeat.has_orphans,
        disk_failed=heartbeat.disk_failed,
        protection_failed=heartbeat.protection_failed,
    )


def _grant_role(plan: GroupPlan, node: NodeName) -> GrantRole:
    if plan.successor is not None and plan.successor.node == node:
        return "successor"
    if plan.holder is not None and plan.holder.node == node:
        return "holder"
    return "revoked" if any(grant.node == node for grant in plan.revoked) else "none"


def _group(managed: ManagedGroup, view: ClusterView, now: Instant) -> GroupView:
    local = managed.local
    plan = view.plan.groups.get(managed.name) if view.plan is not None else None
    ineligibility = managed.eligibility.ineligibility(now)
    return GroupView(
        name=managed.name,
        role=_grant_role(plan, view.node) if plan is not None else "none",
        phase=local.phase,
        epoch=local.epoch,
        released=managed.grants.released,
        eligible=not ineligibility,
        ineligible_reason=ineligibility,
        failed_lately=managed.eligibility.is_last_resort_only(now),
        armed=local.armed,
        maintenance=managed.maintenance.is_on,
        reason=text(local.cause.reason),
        problem=group_problem(managed, now),
        unexpected=unexpected_instance(local),
        up=local.is_up(),
        restarted_by=local.restarted_by,
        active_for=now - local.active_since if local.phase == Phase.ACTIVE else None,
        services=tuple(
            ServiceView(
                name=service.spec.name,
                state=service.status,
                crashes=sum(now - at < CRASH_WINDOW for at in service.crash_times),
                cleared_at=service.cleared_at,
                reason=service.reason,
                failures=service.failures(now),
                failed_monitors=service.failed_monitors,
                is_unverified=bool(service.last_error and service.spec.monitor_interval)
                and not service.has_worked,
                last_error=service.last_error,
                last_error_ago=now - service.last_error_at if service.last_error else None,
            )
            for service in local.services
        ),
    )


def explain_group(engine: Engine, group: GroupName, node: NodeName, now: Instant) -> Explanation:
    """Explain a group's placement or, if `node` is not empty, why the group is not on that node."""
    view = engine.view
    own = engine.heartbeats.own(now)

    def heartbeat_of(name: NodeName) -> Heartbeat | None:
        return own if name == engine.node else view.detector.last_heartbeat(name, now)

    if view.plan is None and any(peer.revision for peer in view.detector.reachable_heartbeats(now)):
        return Explanation(lines=(str(Code.PLAN_NOT_READ(node=engine.node)),))
    plan = effective_plan(view, heartbeat_of, now)
    placer = Placer(view, lambda: plan, heartbeat_of, now)
    handovers = {
        name: entry.successor.node
        for name, entry in (plan.groups.items() if plan is not None else ())
        if entry.handover and entry.successor is not None
    }
    placer.reset(handovers, {})
    decision = _decision(engine, placer, group, now)
    if decision is None:
        return Explanation(lines=(str(Code.NO_SUCH_GROUP(group=group)),))
    planned = plan.groups.get(group, UNPLANNED) if plan is not None else UNPLANNED
    successor = planned.successor.node if planned.successor is not None else ""
    halt_reason = _halt_reason(engine, heartbeat_of, now)
    moves = not decision.clone and decision.assignment.node != decision.holder
    successors = _successors(decision, successor, moves, halt_reason, view, heartbeat_of)
    decision = replace(decision, assignment=replace(decision.assignment, successors=successors))
    warnings = (
        (halt_reason,)
        if halt_reason
        else (
            *_staleness_warnings(engine, heartbeat_of),
            *_replica_waits(engine, group, heartbeat_of),
        )
    )
    problems = {
        spec.name: reported
        for spec in view.spec.nodes
        if (reported := _transition_problem(group, heartbeat_of(spec.name)))
    }
    failback_node, failback_s = _failback(engine, placer, group, node or successor, now)
    explanation = Explanation(
        lines=(),
        decision=decision,
        goes_back=failback_node,
        failback_s=failback_s,
        problem=_holder_problem(group, planned, heartbeat_of),
    )
    if node:
        answer = text(_handover_answer(decision, planned, node, heartbeat_of))
        if not answer:
            starts = node in decision.assignment.nodes and node not in decision.up
            problem = problems.pop(node, None) if starts else None
            if problem is not None and problem.code is Code.WAITS:
                problem = problem.cause
            answer = why_not(decision, node, text(problem))
            if halt_reason and starts:
                answer = str(Code.NOT_ON_NODE(group=group, node=node, cause=halt_reason))
                warnings = ()
        return replace(explanation, lines=(answer, *map(str, warnings), *_node_lines(problems)))
    current = (
        *map(str, (*warnings, *_current_state(group, planned, heartbeat_of))),
        *_node_lines(problems),
    )
    lines = (
        _headline(decision, planned, bool(halt_reason and moves), view, heartbeat_of),
        *explain(decision)[1:],
        *map(str, _excluded_successors(decision, view, placer)),
    )
    return replace(explanation, lines=(*current, *lines), now=current)


def _headline(
    decision: Decision,
    planned: GroupPlan,
    is_halted: bool,
    view: ClusterView,
    heartbeat_of: HeartbeatLookup,
) -> str:
    """Return the summary line of `hamgr explain` for a group.

    An outage or a move in progress is reported in preference to the placement result.
    """
    if (
        decision.clone
        and not decision.assignment.nodes
        and view.plan is not None
        and any(
            node_ineligibility(candidate.node, view, heartbeat_of, view.plan.standby)
            == Code.NODE_UNREACHABLE()
            for candidate in decision.candidates
        )
    ):
        return str(Code.NO_REACHABLE_INSTANCE(group=decision.group))
    if is_halted:
        if decision.up:
            return str(Code.STAYS_MEANWHILE(group=decision.group, node=decision.holder))
        return str(Code.DOWN_MEANWHILE(group=decision.group))
    if planned.handover and decision.holder in decision.assignment.nodes:
        if planned.successor is None:
            return str(Code.MOVING_UNDECIDED(group=decision.group, node=decision.holder))
        return str(Code.MOVING(group=decision.group, node=planned.successor.node))
    return headline(decision)


def _successors(
    decision: Decision,
    successor: NodeName,
    moves: bool,
    halt_reason: Reason | None,
    view: ClusterView,
    heartbeat_of: HeartbeatLookup,
) -> tuple[NodeName, ...]:
    """Return the nodes that would take over the group after a failure, in order.

    The successor comes first if it would start the group and could keep its lease without the
    holder. While the leader cannot change assignments, no other node can take over.
    """
    heartbeat = heartbeat_of(successor)
    ranked = decision.assignment.successors
    would_start = (
        not moves and heartbeat is not None and _would_take_over(decision.group, heartbeat)
    )
    needs_holder = heartbeat is not None and not has_quorum_without_holder(
        heartbeat, decision.holder, view, heartbeat_of
    )
    is_first = would_start and not needs_holder and bool(halt_reason or successor in ranked)
    first = (successor,) if is_first else ()
    if halt_reason:
        return first
    if not is_first and not needs_holder:
        return ranked
    return (*first, *(node for node in ranked if node != successor))


def _excluded_successors(decision: Decision, view: ClusterView, placer: Placer) -> Iterator[Reason]:
    """Yield a message for each node that only an anti-colocation keeps from taking a group over.

    Nothing is yielded if the group has a node to fail over to.
    """
    assignment = decision.assignment
    if decision.clone or not assignment.node or assignment.successors:
        return
    allowed = [
        candidate.node
        for candidate in decision.candidates
        if candidate.ban is None and candidate.node != assignment.node
    ]
    for other in view.spec.anti_colocated.get(decision.group, ()):
        yield from (
            Code.OCCUPIED(node=node, group=other)
            for node in allowed
            if node in placer.assignment(other).nodes
        )


def _would_take_over(group: GroupName, heartbeat: Heartbeat) -> bool:
    """Return whether a successor's heartbeat shows that it would start the group.

    See protocol rule 10.
    """
    report = heartbeat.report(group)
    waits = report is not None and report.waiting
    return not waits and (not reported_ineligibility(report) or is_last_resort(report))


def _decision(engine: Engine, placer: Placer, group: GroupName, now: Instant) -> Decision | None:
    """Return the placement decision for a group, or None if the group is unknown.

    Only the leader tracks how long nodes have been eligible for failback. Other nodes first assume
    that the delay has passed. If the group would then have moved, they assume that it has not.
    """
    if not engine.leadership.is_leader:
        placer.reset(placer.requested, _eligible_long_enough(engine, now))
        decision = placer.decision(group)
        if decision is None or decision.holder in decision.assignment.nodes:
            return decision
    eligible_since = engine.leadership.eligible_since if engine.leadership.is_leader else {}
    placer.reset(placer.requested, eligible_since)
    return placer.decision(group)


def _eligible_long_enough(engine: Engine, now: Instant) -> EligibleSince:
    """Return made-up "eligible since" times, as if every group's failback delay had just passed."""
    return {
        (spec.name, node): now - (spec.failback or 0)
        for spec in engine.view.spec.groups
        for node in spec.nodes
    }


def _holder_problem(group: GroupName, planned: GroupPlan, heartbeat_of: HeartbeatLookup) -> str:
    """Return the problem that the node running a group reports for it, or an empty string."""
    heartbeat = heartbeat_of(planned.holder.node) if planned.holder is not None else None
    return reported_problem(heartbeat.report(group) if heartbeat is not None else None)


def _failback(
    engine: Engine, placer: Placer, group: GroupName, node: NodeName, now: Instant
) -> tuple[NodeName, float | None]:
    """Predict the failback that would follow a move of the group to `node`.

    Returns the node to which the group would go back (empty if it would stay), and the failback
    delay in seconds (None if failback does not apply).
    """
    spec = engine.view.spec.group(group)
    if spec is None or spec.failback is None or not node:
        return "", None
    placer.reset({**placer.requested, group: node}, _eligible_long_enough(engine, now))
    target = placer.assignment(group).node
    return (target if target != node else ""), spec.failback / SECOND


def _transition_problem(group: GroupName, heartbeat: Heartbeat | None) -> Reason | None:
    """Return the reported reason why a node cannot finish starting or stopping a group."""
    report = heartbeat.report(group) if heartbeat is not None else None
    if report is None:
        return None
    if report.epoch and not report.up:
        return report.reason or Code.IN_TRANSITION()
    if report.eligible or (report.reason is not None and report.reason.code is Code.WAITS):
        return report.reason
    return None


def _replica_waits(
    engine: Engine, group: GroupName, heartbeat_of: HeartbeatLookup
) -> Iterator[Reason]:
    """Yield messages naming the starting replicas that the leader awaits before placing a group.

    This includes the replicas of groups linked to it by a mandatory constraint (protocol rule
    18.5).
    """
    cluster = engine.view.spec
    plan = engine.view.plan
    own_spec = cluster.group(group)
    if own_spec is None or plan is None or plan.groups.get(group, UNPLANNED).holder is not None:
        return
    for name in (
        group,
        *(constraint.group for constraint in own_spec.colocate_with if constraint.mandatory),
        *cluster.anti_colocated.get(group, ()),
    ):
        spec = cluster.group(name)
        is_up = spec is None or spec.clone or plan.groups.get(name, UNPLANNED).holder
        if (
            spec is not None
            and not is_up
            and (
                starting := nodes_with_starting_replica(
                    spec, engine.view, heartbeat_of, plan.standby
                )
            )
        ):
            yield Code.REPLICAS_STARTING(
                group=name, nodes=", ".join(starting), seconds=REPLICA_WAIT_MAX // SECOND
            )


def _node_lines(problems: dict[NodeName, Reason]) -> list[str]:
    return [f"{node}: {problem}" for node, problem in problems.items()]


def _handover_answer(
    decision: Decision, planned: GroupPlan, node: NodeName, heartbeat_of: HeartbeatLookup
) -> Reason | None:
    """Explain why a group is not on `node` while the leader is moving the group, or return None."""
    holder = planned.holder
    successor = planned.successor
    if holder is None or successor is None or not planned.handover:
        return None
    if node == successor.node:
        status = _handover_status(decision.group, holder.node, heartbeat_of)
        return Code.MOVING(group=decision.group, node=node, cause=status)
    if any(candidate.node == node and candidate.ban is None for candidate in decision.candidates):
        return Code.MOVING_ELSEWHERE(group=decision.group, node=node, target=successor.node)
    return None


def _handover_status(group: GroupName, holder: NodeName, heartbeat_of: HeartbeatLookup) -> Reason:
    """Return a message on a move that the leader has ordered for a group.

    It says that the node running the group is either stopping it, or cannot have read
    the order because it has no access to ZooKeeper.
    """
    heartbeat = heartbeat_of(holder)
    report = heartbeat.report(group) if heartbeat is not None else None
    if heartbeat is None or heartbeat.zk_usable or (report is not None and not report.up):
        return Code.HANDING_OVER(node=holder)
    return Code.HANDOVER_UNREAD(node=holder)


def _halt_reason(engine: Engine, heartbeat_of: HeartbeatLookup, now: Instant) -> Reason | None:
    """Return why the cluster cannot assign groups to nodes now, such as lost quorum, or None."""
    view = engine.view
    delay = engine.priority_delay
    if delay.peer:
        seconds = f"{(delay.until - now) / SECOND:.1f}"
        return Code.REJOIN_DELAYED(node=engine.node, peer=delay.peer, seconds=seconds)
    leader = view.leader.node if view.leader is not None else ""
    voters = view.voters.names
    reachable = [heartbeat for name in voters if (heartbeat := heartbeat_of(name)) is not None]
    no_other_leader = leader in ("", engine.node) or heartbeat_of(leader) is None
    if no_other_leader and not is_majority_reachable(view, now):
        return Code.NO_QUORUM(node=engine.node, reachable=len(reachable), voters=len(voters))
    if not leader:
        return Code.LEADERLESS()
    return None if any(heartbeat.zk_usable for heartbeat in reachable) else Code.NO_ZOOKEEPER()


def _staleness_warnings(engine: Engine, heartbeat_of: HeartbeatLookup) -> Iterator[Reason]:
    """Yield a warning if this node may lack information that the leader has."""
    leader = engine.view.leader
    if engine.view.zk_problem():
        yield Code.MAY_BE_OUTDATED(node=engine.node)
    elif leader is not None and leader.node and heartbeat_of(leader.node) is None:
        yield Code.LEADER_UNREACHABLE(node=engine.node, leader=leader.node)


def _has_lost_group(holder: Grant, group: GroupName, heartbeat_of: HeartbeatLookup) -> bool:
    """Return whether a group in maintenance no longer runs because its node has rebooted."""
    heartbeat = heartbeat_of(holder.node)
    report = heartbeat.report(group) if heartbeat is not None else None
    return (
        heartbeat is not None
        and heartbeat.incarnation > holder.incarnation
        and (report is None or not report.epoch)
    )


def _current_state(
    group: GroupName, planned: GroupPlan, heartbeat_of: HeartbeatLookup
) -> Iterator[Reason]:
    """Yield messages on a group's maintenance, unconfirmed stops, move and last reassignment."""
    holder = planned.holder
    successor = planned.successor
    if planned.maintenance is not Maintenance.OFF:
        if planned.maintenance is Maintenance.ENTERING:
            yield Code.MAINTENANCE_PENDING()
        else:
            yield Code.MAINTENANCE_STATE(state=planned.maintenance.value)
        if holder is not None and heartbeat_of(holder.node) is None:
            yield Code.MAINTENANCE_HOLDER_UNREACHABLE(node=holder.node)
        elif holder is not None and _has_lost_group(holder, group, heartbeat_of):
            yield Code.MAINTENANCE_NOT_RUNNING(node=holder.node, group=group)
    elif planned.unclean and holder is not None:
        others = dict.fromkeys(grant.node for grant in planned.unclean if grant.node != holder.node)
        if others:
            yield Code.AWAITS_PREDECESSOR(node=holder.node, nodes=", ".join(others))
        else:
            yield Code.AWAITS_OWN_STOP(node=holder.node)
    for node in planned.strays:
        yield Code.STRAY_ON(node=node)
    if planned.revoked:
        yield Code.NOT_RELEASED(nodes=", ".join(grant.node for grant in planned.revoked))
    if holder is not None and planned.handover:
        status = _handover_status(group, holder.node, heartbeat_of)
        yield Code.MOVING(group=group, node=successor.node, cause=status) if successor else status
    if planned.failure:
        yield Code.LAST_FAILURE(detail=planned.failure)
    if planned.reason:
        yield Code.LAST_CHANGE(detail=planned.reason)


def config_state(engine: Engine) -> ConfigState:
    """Return the engine state needed to decide when to switch to a new configuration."""
    view = engine.view
    groups = engine.controller.groups
    return ConfigState(
        spec=view.spec,
        plan=view.plan,
        zookeeper_problem=view.zk_problem(),
        operation=operation_in_progress([request for request, _ in view.requests.values()]),
        is_leader=engine.leadership.is_leader,
        is_config_checked=engine.controller.is_config_checked,
        refused_digest=view.refused,
        has_orphans=has_orphans(groups),
        active_groups=tuple(name for name, group in groups.items() if group.local.is_active),
        peer_digests=tuple(
            (name, peer.heartbeat.config)
            for name, peer in view.detector.peers.items()
            if peer.heartbeat is not None
        ),
    )


def running_operation(engine: Engine) -> Request | None:
    """Return the request of the operation that the leader has admitted, if there is one."""
    for _, (request, _) in sorted(engine.view.requests.items()):
        if request.operation_state is OperationState.RUNNING:
            return request
    return None


def leader_term(engine: Engine) -> int:
    """Return the term in which this node is the leader and can use ZooKeeper, or 0."""
    leader = engine.view.leader
    is_leading = engine.leadership.is_leader and not engine.view.zk_problem()
    return leader.term if leader is not None and is_leading else 0


def self_contained_plan(engine: Engine) -> Plan | None:
    """Return a single node's plan if its stop orders alone decide what may start (rule 28.11)."""
    view = engine.view
    plan = view.plan
    if plan is None or not view.spec.has_one_node or plan.standby:
        return None
    has_peers = {*plan.voters.voting} != {view.node}
    has_request = any(each.state == RequestState.OPEN for each, _ in view.requests.values())
    has_maintenance = any(each.maintenance is not Maintenance.OFF for each in plan.groups.values())
    return None if has_peers or has_request or has_maintenance else plan


def request_update(engine: Engine, request: Request) -> tuple[Op, ...]:
    """Return a transaction that replaces a known request, unless it or the leader has changed."""
    path = f"{REQUESTS}/{request.id}"
    version = engine.view.requests[request.id][1]
    return (
        Op(kind=OpKind.CHECK, path=LEADER, version=engine.view.records.leader_version),
        Op(kind=OpKind.SET, path=path, version=version, record=request),
    )


def zookeeper_data_problem(engine: Engine) -> Reason | None:
    """Return why no leader can work with the data in ZooKeeper, or None."""
    problem = engine.view.zk_problem()
    lasting = (Code.ZK_PLAN_OUTDATED, Code.ZK_ROOT_MISSING, Code.ZK_RECORD_REJECTED)
    return problem if problem is not None and problem.code in lasting else None


def node_and_spec(engine: Engine) -> tuple[NodeName, ClusterSpec]:
    """Return the name of the local node and the configuration that the engine uses."""
    return engine.node, engine.view.spec


def is_reachable_peer(engine: Engine, node: NodeName, now: Instant) -> bool:
    """Return whether the engine currently receives heartbeats from `node`."""
    detector = engine.view.detector
    return node in detector.peers and detector.is_reachable(node, now)


def current_heartbeats(engine: Engine, now: Instant) -> tuple[Heartbeat, ...]:
    """Return the local node's heartbeat, followed by the last one of each reachable peer."""
    return (engine.heartbeats.own(now), *engine.view.detector.reachable_heartbeats(now))


def unsent_heartbeat(engine: Engine, now: Instant) -> Heartbeat | None:
    """Return the local node's heartbeat if there is no peer to send it to, and otherwise None."""
    return None if engine.view.detector.peers else engine.heartbeats.own(now)


def groups_in_maintenance(engine: Engine) -> set[GroupName]:
    """Return the groups that are entering, in or leaving maintenance according to the plan."""
    groups = engine.view.plan.groups if engine.view.plan is not None else {}
    return {name for name, group in groups.items() if group.maintenance is not Maintenance.OFF}


def check_rebuild(engine: Engine, down: tuple[NodeName, ...], now: Instant) -> Reason | None:
    """Return why the ZooKeeper data must not be rebuilt now, or None if it may be (rule 25).

    `down` lists the nodes that the operator has confirmed to be powered off.
    """
    return rebuild_refusal(engine.view, down, now)


def rebuild_operations(
    engine: Engine, cluster_id: str, down: tuple[NodeName, ...]
) -> tuple[tuple[Op, ...], str]:
    """Return the transaction that rebuilds the ZooKeeper data, and a one-line summary of it."""
    return rebuild_transaction(engine.view, cluster_id, down)


def may_be_in_maintenance(engine: Engine, group: GroupName) -> bool:
    """Return whether a group is in maintenance, or this node has not read the plan yet."""
    plan = engine.view.plan
    return plan is None or plan.groups.get(group, UNPLANNED).maintenance is not Maintenance.OFF


def cluster_topology(engine: Engine, now: Instant) -> ClusterTopology:
    """Return the nodes and service locations as this engine sees them, for service drivers."""
    view = engine.view
    nodes = tuple(node.name for node in view.spec.nodes)
    request = running_operation(engine)
    return ClusterTopology(
        closed=request.operation.checkpoint.closed if request and request.operation else (),
        nodes=nodes,
        quorate=engine.lease_manager.is_valid(now),
        online=tuple(node for node in nodes if _is_online(view, node, now)),
        reachable=tuple(node for node in nodes if view.detector.is_reachable(node, now)),
        maintenance=tuple(
            name
            for name, plan in view.planned.items()
            if plan.maintenance in (Maintenance.ON, Maintenance.ENDING)
        ),
        stopped=tuple(
            name for name, plan in view.planned.items() if plan.stop and not plan.stop.during
        ),
        locate=lambda group, service: _service_locations(engine, group, service, now),
        instances=lambda group: tuple(_instances(engine, group, now)),
    )


def topology_version(engine: Engine) -> int | None:
    """Return a number that changes whenever `cluster_topology` may have, or None if there is none.

    Only a voter has timers for its peers, and an engine with many groups postpones evaluations.
    """
    is_prompt = engine.view.is_voter and len(engine.controller.groups) <= BATCH_ABOVE
    return engine.evaluations if is_prompt else None


class TopologyCache:
    """Shares one result of `cluster_topology` between the callers while the engine is idle."""

    def __init__(self) -> None:
        self._source: tuple[Engine, int] | None = None
        self._topology = ClusterTopology(nodes=(), online=())

    def get(self, engine: Engine, now: Instant) -> ClusterTopology:
        """Return the present topology. If it is the same object as before, it has not changed."""
        version = topology_version(engine)
        # After a stall, the lease may have expired before the engine has handled its timer.
        if version is None or now >= engine.deadline() or not engine.is_idle(now):
            self._source = None
            return cluster_topology(engine, now)
        if self._source != (engine, version):
            self._source = engine, version
            topology = cluster_topology(engine, now)
            self._topology = replace(topology, instances=cache(topology.instances))
        return self._topology


def _instances(engine: Engine, name: GroupName, now: Instant) -> Iterator[Instance]:
    """Yield a group's state on this node and, from their heartbeats, on the reachable peers.

    An agent that has not joined may not have probed its services yet, so it is left out unless the
    group is up there.
    """
    view = engine.view
    spec = view.spec.group(name)
    standby = view.plan.standby if view.plan is not None else ()
    for node in spec.nodes if spec is not None else ():
        if node == engine.node and (managed := engine.controller.groups.get(name)) is not None:
            generation = engine.lease_manager.generation
            instance = Instance(
                node=node,
                up=managed.local.is_up(),
                epoch=managed.local.epoch,
                eligible=managed.eligibility.is_eligible(now),
                leaving=node in standby or engine.heartbeats.shutting_down,
            )
        elif (heartbeat := view.detector.last_heartbeat(node, now)) is not None:
            generation = heartbeat.generation
            report = heartbeat.report(name)
            seen = view.members.get(node)
            is_absent = seen is not None and seen.record.state is MemberState.DEAD
            is_excluded = report is not None and not report.eligible
            instance = Instance(
                node=node,
                up=report is not None and report.up,
                epoch=report.epoch if report is not None else 0,
                eligible=report is None or report.eligible,
                is_stale=heartbeat.config != view.digest and (is_absent or is_excluded),
                leaving=node in standby or heartbeat.shutting_down,
            )
        else:
            continue
        if generation or instance.up:
            yield instance


def _is_online(view: ClusterView, node: NodeName, now: Instant) -> bool:
    """Return whether service drivers should see a node as online.

    It is online if it is reachable, or if it is still a cluster member that is not evicted and that
    has not been fenced. A single broken link must not make the primary look offline, or its
    replicas would elect another primary.
    """
    if view.detector.is_reachable(node, now):
        return True
    seen = view.members.get(node)
    return (
        seen is not None
        and seen.record.state in (MemberState.ZK_LEASE, MemberState.ONLINE)
        and not view.evicted_by(node, seen.record.lease_id, now)
        and not view.is_fenced(node, seen.record.lease_id)
    )


def _service_locations(
    engine: Engine, name: GroupName, service: ServiceName, now: Instant
) -> ServiceLocations:
    """Return the nodes on which a service runs, by role.

    This is taken from heartbeats and, for unreachable nodes, from the leader's assignments.
    """
    view = engine.view
    group = view.spec.group(name)
    if group is None:
        return ServiceLocations()
    spec = next((spec for spec in group.services if spec.name == service), None)
    if spec is None:
        return ServiceLocations()
    holder = view.planned.get(name, UNPLANNED).holder
    active = list[NodeName]()
    passive = list[NodeName]()
    for node in group.nodes:
        if not _is_online(view, node, now):
            continue
        epoch, eligible = _epoch_and_eligibility(engine, node, name, now)
        if epoch and holder is not None and node == holder.node:
            active.append(node)
        elif eligible:
            passive.append(node)
    return ServiceLocations(
        max_instances=len(group.nodes),
        promoted=tuple(active) if spec.promotable else (),
        unpromoted=tuple(passive if spec.promotable or group.clone else active),
    )


def _epoch_and_eligibility(
    engine: Engine, node: NodeName, group: GroupName, now: Instant
) -> tuple[Epoch, bool]:
    """Return the epoch under which a node runs a group, and whether it is fit to run it.

    The token is 0 if the node does not run the group.
    """
    view = engine.view
    if node == engine.node:
        managed = engine.controller.groups.get(group)
        return (
            (0, True)
            if managed is None
            else (managed.local.epoch, managed.eligibility.is_eligible(now))
        )
    heartbeat = view.detector.last_heartbeat(node, now)
    if heartbeat is not None:
        report = heartbeat.report(group)
        return (0, True) if report is None else (report.epoch, report.eligible)
    holder = view.planned.get(group, UNPLANNED).holder
    if holder is not None and holder.node == node and not view.has_released(holder, group):
        return holder.epoch, True
    return 0, True
