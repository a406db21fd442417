"""What an engine shows of itself: the local half of `hamgr status`, and what tests look at.

Why a group is where it is, and why not elsewhere: by what one engine knows now.
"""

from collections.abc import Iterator
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from hamgr.engine.detector import Peer
from hamgr.engine.eligibility import group_problem, has_orphans, is_last_resort_only
from hamgr.engine.engine import Engine
from hamgr.engine.grants import ManagedGroup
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
from hamgr.engine.lease import LeaseManager
from hamgr.engine.sender import HeartbeatBuilder
from hamgr.engine.view import ClusterView
from hamgr.model.heartbeat import GroupReport, Heartbeat
from hamgr.model.reasons import Code, Reason, text
from hamgr.model.records import UNPLANNED, Grant, GroupPlan, Leader, MemberRecord, Plan, Request
from hamgr.model.types import (
    SECOND,
    Duration,
    Epoch,
    GroupName,
    Instant,
    Maintenance,
    NodeName,
    ServiceName,
)
from hamgr.placement.explain import explain, headline, why_not
from hamgr.placement.model import Decision


class PeerView(Struct, frozen=True, kw_only=True):
    """One other node, as this one sees it."""

    node: NodeName
    last_seen_ago: Duration | None = None
    """None: never heard in this incarnation of ours."""
    rings_ago: tuple[Duration | None, ...] = ()
    incarnation: int = 0
    generation: int = 0
    lease_state: str = ""
    expired: bool = False
    acked: bool = False
    """We credit its newest heartbeat."""
    acks_us: bool = False
    """It has credited a heartbeat of ours that has not run out."""
    suspected: bool = False
    """We have accused its present life."""
    suspected_by: tuple[NodeName, ...] = ()
    evicted: bool = False
    lateness: Duration = 0
    revision: int = 0
    config: str = ""
    version: str = ""
    ackers: tuple[NodeName, ...] = ()
    """The voters whose credits it says it holds."""
    reports: tuple[GroupReport, ...] = ()
    """What it says of its groups in its newest heartbeat."""
    has_orphans: bool = False


class ServiceView(Struct, frozen=True, kw_only=True):
    """One service of a group on this node."""

    name: ServiceName
    state: str
    """stopped, promoting, promoted, demoting or failed."""
    failures: int = 0
    reason: str = ""


class GroupView(Struct, frozen=True, kw_only=True):
    """One group on this node."""

    name: GroupName
    role: str
    """holder, heir, leaving or none: what the plan, as read here, gives this node."""
    phase: str
    """inactive, starting, active, stopping or failed."""
    epoch: Epoch = 0
    """The epoch in use, 0 when inactive."""
    released: Epoch = 0
    eligible: bool = True
    ineligible_reason: Reason | None = None
    failed_lately: bool = False
    """Not fit for one reason alone: a service failed there beyond its limit."""
    armed: bool = False
    maintenance: bool = False
    up: bool = False
    """All of it is started here, as the active node's or as rests here; but for what is new."""
    active_for: Duration | None = None
    reason: str = ""
    """The reason of the last change, in words."""
    problem: Reason | None = None
    """What does not go on by itself here, or takes its time; `Code.WAITS` before it is started by
    the right that this node has. As others are told."""
    services: tuple[ServiceView, ...] = ()


class Snapshot(Struct, frozen=True, kw_only=True):
    """One node's view of everything, at one instant."""

    cluster: str
    cluster_id: str
    node: NodeName
    incarnation: int
    generation: int
    lease: str
    """joining, claimed, member or lapsed."""
    lease_left: Duration
    """Negative: passed so long ago."""
    zookeeper: bool
    zookeeper_reason: Reason | None
    leader: Leader | None
    leading: bool
    plan: Plan | None
    members: dict[NodeName, MemberRecord]
    voters: tuple[NodeName, ...]
    lateness: Duration
    peers: tuple[PeerView, ...]
    groups: tuple[GroupView, ...]
    requests: tuple[Request, ...]
    stopping: bool
    has_orphans: bool = False
    """Something is still to be stopped here that the configuration has no more; so in PeerView."""


def snapshot(engine: Engine, now: Instant) -> Snapshot:
    """Return one node's view of everything at `now`."""
    view, lease_manager, voice = engine.view, engine.lease_manager, engine.heartbeats
    return Snapshot(
        cluster=view.spec.name,
        cluster_id=view.records.cluster_id,
        node=view.node,
        incarnation=view.incarnation,
        generation=lease_manager.generation,
        lease=lease_manager.state.value,
        lease_left=lease_manager.deadline - now if lease_manager.deadline else 0,
        zookeeper=not view.zk_problem(),
        zookeeper_reason=view.zk_problem(),
        leader=view.leader,
        leading=engine.leadership.is_leader,
        plan=view.plan,
        members={node: seen.record for node, seen in view.members.items()},
        voters=view.voters.names,
        lateness=voice.lateness,
        peers=tuple(
            _peer(peer, view, lease_manager, voice, now) for peer in view.detector.peers.values()
        ),
        groups=tuple(_group(rights, view, now) for rights in engine.controller.groups.values()),
        requests=tuple(request for request, _ in view.requests.values()),
        stopping=bool(engine.stopping),
        has_orphans=has_orphans(engine.controller.groups),
    )


def _peer(
    peer: Peer,
    view: ClusterView,
    lease_manager: LeaseManager,
    voice: HeartbeatBuilder,
    now: Instant,
) -> PeerView:
    heartbeat = peer.heartbeat
    rings = range(max(peer.rings, default=-1) + 1)
    result = PeerView(
        node=peer.node,
        last_seen_ago=None if peer.last_seen_at is None else now - peer.last_seen_at,
        rings_ago=tuple(now - peer.rings[ring] if ring in peer.rings else None for ring in rings),
        incarnation=peer.known.incarnation,
        generation=peer.known.generation,
        acked=voice.acks_heartbeat(peer, now),
        acks_us=peer.node in lease_manager.lease.ackers(now),
        suspected=peer.is_suspected,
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
    )


def _group(rights: ManagedGroup, view: ClusterView, now: Instant) -> GroupView:
    local = rights.local
    plan = view.plan.groups.get(rights.name) if view.plan is not None else None
    role = "none"
    if plan is not None:
        for grant, name in ((plan.holder, "holder"), (plan.successor, "successor")):
            if grant is not None and grant.node == view.node:
                role = name
        if role == "none" and any(grant.node == view.node for grant in plan.revoked):
            role = "revoked"
    unfit = rights.ineligibility(now)
    return GroupView(
        name=rights.name,
        role=role,
        phase=local.phase.value,
        epoch=local.epoch,
        released=rights.released,
        eligible=not unfit,
        ineligible_reason=unfit,
        failed_lately=is_last_resort_only(rights, now),
        armed=local.armed,
        maintenance=bool(rights.maintenance_epoch),
        reason=text(local.cause.reason),
        problem=group_problem(rights, now),
        up=rights.is_up(),
        active_for=now - local.active_since if local.phase.value == "active" else None,
        services=tuple(
            ServiceView(
                name=one.spec.name, state=one.state, reason=one.reason, failures=one.failures(now)
            )
            for one in local.services
        ),
    )


class Explanation(Struct, frozen=True, kw_only=True):
    """What is said of one group, or of one node for it."""

    lines: tuple[str, ...]
    """For people."""
    decision: Decision | None = None
    """How its place was decided; None: there is no such group."""
    now: tuple[str, ...] = ()
    """What is so of it now, beside its place."""
    goes_back: NodeName = ""
    """Where failback would take it, once an operator has moved it to the node that was asked for,
    or else to its heir. Nothing: it would stay."""
    failback_s: float | None = None
    """How long the better node must have been fit; None: it never goes back."""
    problem: str = ""
    """What does not go on of it though it is up, and may keep it from stopping, or from coming up
    elsewhere; or nothing."""


def explain_group(engine: Engine, group: GroupName, node: NodeName, now: Instant) -> Explanation:
    """Explain a group's place; `node`: why it is not there."""
    view, own = engine.view, engine.heartbeats.own(now)

    def says(name: NodeName) -> Heartbeat | None:
        return own if name == engine.node else view.detector.last_heartbeat(name, now)

    if view.plan is None and any(one.revision for one in view.detector.reachable_heartbeats(now)):
        return Explanation(lines=(f"{engine.node} has yet to read the plan: ask another node",))
    plan = effective_plan(view, says, now)
    placer = Placer(view, lambda: plan, says, now)
    placer.requested = {
        name: one.successor.node
        for name, one in (plan.groups.items() if plan is not None else ())
        if one.handover and one.successor is not None
    }
    decision = _account(engine, placer, group, now)
    if decision is None:
        return Explanation(lines=(f"there is no group {group!r}",))
    planned = plan.groups.get(group, UNPLANNED) if plan is not None else UNPLANNED
    successor = planned.successor.node if planned.successor is not None else ""
    halts = _halts(engine, says, now)
    moves = not decision.clone and decision.assignment.node != decision.holder
    heirs = _heirs(decision, successor, moves, halts, view, says)
    decision = replace(decision, assignment=replace(decision.assignment, successors=heirs))
    doubts = (halts,) if halts else (*_knows_better(engine, says), *_late(engine, group, says))
    troubles = {
        one.name: group_problem
        for one in view.spec.nodes
        if (group_problem := _trouble(group, says(one.name)))
    }
    more = _goes_back(engine, placer, group, node or successor, now) | _ails(group, planned, says)
    if node:
        if not (because := _on_its_way(decision, planned, node, says)):
            starts = node in decision.assignment.nodes and node not in decision.up
            problem = troubles.pop(node, None) if starts else None
            if problem is not None and problem.code is Code.WAITS:
                problem = problem.cause
            because = why_not(decision, node, text(problem))
            if halts and starts:
                because = f"{group} is not on {node}: {halts}"
        return Explanation(
            lines=(because, *(one for one in doubts if one not in because), *_by_node(troubles)),
            decision=decision,
            **more,
        )
    now_so = (*doubts, *_now(group, planned, says), *_by_node(troubles))
    lines = (
        _headline(decision, planned, bool(halts and moves), view, says),
        *explain(decision)[1:],
        *_no_heir(decision, view, placer),
    )
    return Explanation(lines=(*now_so, *lines), decision=decision, now=now_so, **more)


def _headline(
    decision: Decision, planned: GroupPlan, halts: bool, view: ClusterView, says: HeartbeatLookup
) -> str:
    """Say what becomes of a group, whatever its place says if nobody moves it, or somebody does."""
    if (
        decision.clone
        and not decision.assignment.nodes
        and view.plan is not None
        and any(
            node_ineligibility(candidate.node, view, says, view.plan.standby)
            == Code.NODE_UNREACHABLE()
            for candidate in decision.candidates
        )
    ):
        return f"{decision.group} runs on no node that is heard"
    if halts:
        stays = f"stays on {decision.holder}" if decision.up else "runs nowhere"
        return f"{decision.group} {stays} until then"
    if planned.handover and decision.holder in decision.assignment.nodes:
        to = planned.successor.node if planned.successor is not None else "another node"
        return f"{decision.group} is on its way to {to}"
    return headline(decision)


def _heirs(
    decision: Decision,
    successor: NodeName,
    moves: bool,
    halts: str,
    view: ClusterView,
    says: HeartbeatLookup,
) -> tuple[NodeName, ...]:
    """Return who would take a group over, one after the other: first whoever is heir, if it can
    live on without the holder; and where nobody decides, none else."""
    said, ranked = says(successor), decision.assignment.successors
    able = not moves and said is not None and _would_take_over(decision.group, said)
    alone = said is not None and not has_quorum_without_holder(said, decision.holder, view, says)
    first = (successor,) if able and not alone and (halts or successor in ranked) else ()
    if not (first or halts or alone):
        return ranked
    return (*first, *(() if halts else (one for one in ranked if one != successor)))


def _no_heir(decision: Decision, view: ClusterView, placer: Placer) -> Iterator[str]:
    """Yield what the table does not show: who keeps a node that is not barred from being heir."""
    assignment = decision.assignment
    if decision.clone or not assignment.node or assignment.successors:
        return
    able = [
        one.node for one in decision.candidates if one.ban is None and one.node != assignment.node
    ]
    for foe in view.spec.anti_colocated.get(decision.group, ()):
        yield from (
            f"{node} could not take over at once: {foe}, which must be apart, has it"
            for node in able
            if node in placer.assignment(foe).nodes
        )


def _would_take_over(group: GroupName, said: Heartbeat) -> bool:
    """Tell whether an heir would use its right, by its own word (rule 10)."""
    word = said.report(group)
    waits = word is not None and word.waits
    return not waits and (not reported_ineligibility(word) or is_last_resort(word))


def _account(engine: Engine, placer: Placer, group: GroupName, now: Instant) -> Decision | None:
    """Return how a group comes to its place. The leader alone counts since when nodes are fit, for
    failback; others see what it does: where that was long enough, the group would have moved."""
    if not engine.leadership.is_leader:
        placer.eligible_since = _for_long(engine, now)
        decision = placer.decision(group)
        if decision is None or decision.holder in decision.assignment.nodes:
            return decision
    placer.eligible_since = engine.leadership.eligible_since if engine.leadership.is_leader else {}
    return placer.decision(group)


def _for_long(engine: Engine, now: Instant) -> EligibleSince:
    return {
        (spec.name, node): now - (spec.failback or 0)
        for spec in engine.view.spec.groups
        for node in spec.nodes
    }


def _ails(group: GroupName, planned: GroupPlan, says: HeartbeatLookup) -> dict[str, Any]:
    """Return what of a group does not go on where it runs."""
    said = says(planned.holder.node) if planned.holder is not None else None
    return {"problem": reported_problem(said.report(group) if said is not None else None)}


def _goes_back(
    engine: Engine, placer: Placer, group: GroupName, node: NodeName, now: Instant
) -> dict[str, Any]:
    """Return what failback would do to a group that an operator has moved to this node."""
    spec = engine.view.spec.group(group)
    if spec is None or spec.failback is None or not node:
        return {}
    placer.reset({**placer.requested, group: node}, _for_long(engine, now))
    there = placer.assignment(group).node
    return {"goes_back": there if there != node else "", "failback_s": spec.failback / SECOND}


def _trouble(group: GroupName, said: Heartbeat | None) -> Reason | None:
    """Return the reported reason why a node cannot finish starting or stopping a group."""
    word = said.report(group) if said is not None else None
    if word is None:
        return None
    if word.epoch and not word.up:
        return word.reason or Code.IN_TRANSITION()
    if word.eligible or (word.reason is not None and word.reason.code is Code.WAITS):
        return word.reason
    return None


def _late(engine: Engine, group: GroupName, says: HeartbeatLookup) -> Iterator[str]:
    """Yield what a group that is nowhere waits for, though a node could have it: also where another
    group does, which it must be with or apart from."""
    file, plan = engine.view.spec, engine.view.plan
    found = file.group(group)
    if found is None or plan is None or plan.groups.get(group, UNPLANNED).holder is not None:
        return
    for name in (
        group,
        *(tie.group for tie in found.colocate_with if tie.mandatory),
        *file.anti_colocated.get(group, ()),
    ):
        spec = file.group(name)
        is_up = spec is None or spec.clone or plan.groups.get(name, UNPLANNED).holder
        if (
            spec is not None
            and not is_up
            and (late := nodes_with_starting_replica(spec, engine.view, says, plan.standby))
        ):
            yield (
                f"{name} waits for its replica on {', '.join(late)}, which is being started and "
                f"may be the best one; {REPLICA_WAIT_MAX // SECOND} s at most"
            )


def _by_node(troubles: dict[NodeName, Reason]) -> list[str]:
    return [f"{node}: {group_problem}" for node, group_problem in troubles.items()]


def _on_its_way(
    decision: Decision, planned: GroupPlan, node: NodeName, says: HeartbeatLookup
) -> str:
    """Say why a group that is handed over is not there yet, or is not to stay; or nothing."""
    holder, successor = planned.holder, planned.successor
    if holder is None or successor is None or not planned.handover:
        return ""
    if node == successor.node:
        return (
            f"{decision.group} is on its way to {node}: {holder.node} "
            f"{', and '.join(_hand_over(decision.group, planned, says))}"
        )
    if any(one.node == node and one.ban is None for one in decision.candidates):
        return f"{decision.group} is not to be on {node}: it is on its way to {successor.node}"
    return ""


def _hand_over(group: GroupName, planned: GroupPlan, says: HeartbeatLookup) -> tuple[str, str]:
    """Return what the holder does that shall hand over, and what it has yet to do."""
    assert planned.holder is not None
    said = says(planned.holder.node)
    word = said.report(group) if said is not None else None
    reads = said is None or said.zk_usable or (word is not None and not word.up)
    return (
        ("hands over", "has yet to stop")
        if reads
        else ("shall hand over", "cannot read that without ZooKeeper")
    )


def _halts(engine: Engine, says: HeartbeatLookup, now: Instant) -> str:
    """Say why nobody can decide anything now, or nothing."""
    view, leader = engine.view, engine.view.leader
    if engine.priority_delay.peer:
        left = (engine.priority_delay.until - now) / SECOND
        return (
            f"{engine.node} leaves {engine.priority_delay.peer} {left:.1f} s more to stop and to go "
            "on, as it has more to lose (priority_delay)"
        )
    node = leader.node if leader is not None else ""
    is_here = node in ("", engine.node)
    if (is_here or says(node) is None) and not is_majority_reachable(view, now):
        names = view.voters.names
        heard = sum(says(name) is not None for name in names)
        return (
            f"only {heard} of {len(names)} voters {'is' if heard == 1 else 'are'} heard, no "
            f"majority: nothing is decided {'' if is_here else 'here '}until more are, or "
            "until you say that all others are down: `hamgr fence --confirm`"
        )
    if not node:
        return "nobody leads, so nothing is decided now"
    voters = [said for name in view.voters.names if (said := says(name)) is not None]
    return (
        ""
        if any(said.zk_usable for said in voters)
        else ("no voter that is heard can use ZooKeeper, so nothing is decided now")
    )


def _knows_better(engine: Engine, says: HeartbeatLookup) -> Iterator[str]:
    """Yield what keeps this node from knowing what will be decided."""
    leader = engine.view.leader
    if engine.view.zk_problem():
        yield (f"{engine.node} cannot use ZooKeeper: others may know better than what is said here")
    elif leader is not None and leader.node and says(leader.node) is None:
        yield (
            f"{leader.node} leads, and {engine.node} does not hear it: it may know better than "
            "what is said here"
        )


def _is_gone_from(holder: Grant, group: GroupName, says: HeartbeatLookup) -> bool:
    """Tell whether a group in maintenance is not in place: the machine was switched off since."""
    said = says(holder.node)
    word = said.report(group) if said is not None else None
    return (
        said is not None
        and said.incarnation > holder.incarnation
        and (word is None or not word.epoch)
    )


def _now(group: GroupName, planned: GroupPlan, says: HeartbeatLookup) -> Iterator[str]:
    holder, successor = planned.holder, planned.successor
    if planned.maintenance is not Maintenance.OFF:
        state = planned.maintenance
        yield f"in maintenance ({state.value}): " + (
            "what is under way there ends first"
            if state is Maintenance.ENTERING
            else "nothing is moved, started or stopped"
        )
        if holder is not None and says(holder.node) is None:
            yield f"{holder.node}, which has it, is not heard; nobody takes over in maintenance"
        elif holder is not None and _is_gone_from(holder, group, says):
            yield (
                f"{holder.node} does not run it any more, and nothing starts it before `hamgr "
                f"maintenance off --group {group}`"
            )
    elif planned.unclean and holder is not None:
        nodes = ", ".join(
            dict.fromkeys(grant.node for grant in planned.unclean if grant.node != holder.node)
        )
        former = f"it has stopped on {nodes}" if nodes else "its former life has stopped"
        yield f"{holder.node} makes sure first that {former}"
    if planned.revoked:
        yield f"{', '.join(grant.node for grant in planned.revoked)} has yet to stop"
    if holder is not None and planned.handover:
        does, yet = _hand_over(group, planned, says)
        yield f"{holder.node} {does} to {successor.node if successor is not None else 'nobody'}, and {yet}"
    if planned.reason:
        yield f"last change: {planned.reason}"
