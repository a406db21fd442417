"""Derive node eligibility and the input of placement from the cluster view.

Nothing in this module changes the view, so any node can use it to explain the leader's decisions.
"""

from collections.abc import Callable, Collection, Iterable, Mapping

from msgspec.structs import replace

from hamgr.engine.record_cache import KnownMember
from hamgr.engine.view import ClusterView, is_stop_confirmed, rejoined_before_fencing
from hamgr.model.heartbeat import GroupReport, Heartbeat
from hamgr.model.reasons import Code, Reason, text
from hamgr.model.records import UNPLANNED, Grant, GroupPlan, Plan
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    NEVER,
    GroupName,
    Instant,
    LeaseId,
    Maintenance,
    MemberState,
    NodeName,
    RequestKind,
    RequestState,
)
from hamgr.placement.constraints import may_be_moved
from hamgr.placement.explain import move_reason
from hamgr.placement.model import (
    Assignment,
    Ban,
    Decision,
    GroupState,
    Immovable,
    NodeInputs,
    PlacementInput,
    PlacementResult,
)
from hamgr.placement.scheduler import place

HeartbeatLookup = Callable[[NodeName], Heartbeat | None]
"""Returns the latest heartbeat of a node (including this node), or None if it is unreachable."""


def ineligibility(
    node: NodeName,
    group: GroupSpec,
    view: ClusterView,
    heartbeat_of: HeartbeatLookup,
    standby: Collection[NodeName],
) -> Reason | None:
    """Return why the node cannot be given the group now, or None if it is eligible."""
    if node not in group.nodes:
        return Code.NODE_NOT_LISTED()
    reason = node_ineligibility(node, view, heartbeat_of, standby)
    heartbeat = heartbeat_of(node)
    return reason or (
        reported_ineligibility(heartbeat.report(group.name)) if heartbeat is not None else None
    )


def node_ineligibility(
    node: NodeName, view: ClusterView, heartbeat_of: HeartbeatLookup, standby: Collection[NodeName]
) -> Reason | None:
    """Return why the node cannot be given any group now, or None if it can."""
    spec = view.spec.node(node)
    if spec is None:
        return Code.NODE_UNKNOWN()
    if spec.witness:
        return Code.NODE_WITNESS()
    if node in standby:
        return Code.NODE_STANDBY()
    member = view.members.get(node)
    if member is None:
        return Code.NODE_NEVER_JOINED()
    if member.record.state is MemberState.DEAD:
        return Code.NODE_DEAD()
    if member.record.state is MemberState.LEFT:
        return Code.NODE_LEFT()
    heartbeat = heartbeat_of(node)
    if heartbeat is None:
        return Code.NODE_UNREACHABLE()
    if heartbeat.expired:
        return Code.NODE_EXPIRED()
    if heartbeat.shutting_down:
        return Code.NODE_SHUTTING_DOWN()
    return Code.NODE_REJOINING() if heartbeat.lease_id != member.record.lease_id else None


def reported_ineligibility(report: GroupReport | None) -> Reason | None:
    """Return the reason that a node itself reports for being ineligible for a group, or None."""
    if report is None or report.eligible:
        return None
    return report.reason or (Code.RECENT_FAILURE() if report.failed else Code.CONDITION())


def nodes_being_fenced(heartbeats: Iterable[Heartbeat]) -> set[NodeName]:
    """Return the nodes that are being fenced, or will be because a group failed to stop there."""
    fenced: set[NodeName] = set()
    for heartbeat in heartbeats:
        fenced.update([fence.node for fence in heartbeat.fences if not fence.confirmed])
        if any([report.stop_failed for report in heartbeat.groups]):
            fenced.add(heartbeat.sender)
    return fenced


def reported_problem(report: GroupReport | None) -> str:
    """Return the problem that a node reports for a group that it runs and may keep, or ""."""
    if report is not None and report.reason is not None and report.reason.code is Code.UNPREPARED:
        return ""  # The move must remain wanted, or it would be ordered again without a pause.
    return text(report.reason) if report is not None and report.up and report.eligible else ""


def is_last_resort(report: GroupReport | None) -> bool:
    """Return whether a service of the group failed on the reporting node and disqualifies it.

    Such a node gets the group only if no other node can run it.
    """
    return report is not None and not report.eligible and report.failed


def successor_ineligibility(
    node: NodeName, holder: NodeName, view: ClusterView, heartbeat_of: HeartbeatLookup, now: Instant
) -> Reason | None:
    """Return why `node` cannot be the successor of `holder`, or None.

    The node needs a lease that would survive the failure of `holder` (protocol rules 18, 19).
    """
    member = view.members.get(node)
    if member is None or member.record.state is not MemberState.ONLINE:
        return Code.NODE_NOT_ONLINE()
    # The successor must not rely on the holder's acks, so the holder's suspicion is irrelevant.
    suspecters = [
        voter
        for voter in view.detector.suspecters(node, member.record.lease_id, now)
        if voter != holder
    ]
    if suspecters:
        return Code.NODE_SUSPECTED(voters=", ".join(suspecters))
    heartbeat = heartbeat_of(node)
    if heartbeat is not None and not has_quorum_without_holder(
        heartbeat, holder, view, heartbeat_of
    ):
        return Code.NODE_NEEDS_HOLDER()
    return None


def is_partitioned(
    node: NodeName, holder: NodeName, view: ClusterView, heartbeat_of: HeartbeatLookup
) -> bool:
    """Return whether either of the two nodes suspects the other, even if both are online.

    `holder`, which runs a group, then cannot pass the group to `node` without the leader: it would
    not learn that `node` is ready, or `node` would not learn of the stop (protocol rule 12).
    """
    for observer, peer in ((node, holder), (holder, node)):
        heartbeat = heartbeat_of(observer)
        member = view.members.get(peer)
        if (
            heartbeat is not None
            and member is not None
            and any(
                [
                    suspicion.node == peer and suspicion.lease_id >= member.record.lease_id
                    for suspicion in heartbeat.suspicions
                ]
            )
        ):
            return True
    return False


def has_quorum_without_holder(
    heartbeat: Heartbeat, holder: NodeName, view: ClusterView, heartbeat_of: HeartbeatLookup
) -> bool:
    """Return whether the heartbeat's sender would keep its lease if the node `holder` failed.

    That requires a majority of voters, not counting `holder`, to acknowledge its heartbeats
    (protocol rule 18.7). Also return True if too few voters are reachable for any node to achieve
    that (protocol rule 20).
    """
    quorum = view.quorum
    alive = [
        voter
        for voter in quorum.names
        if voter != holder and (other := heartbeat_of(voter)) is not None and not other.expired
    ]
    if len(alive) < quorum.majority:
        return True
    return quorum.is_majority({*heartbeat.ackers, heartbeat.sender} - {holder})


EligibleSince = dict[tuple[GroupName, NodeName], Instant]
"""Since when each node has been continuously eligible for each group."""


def effective_plan(
    view: ClusterView, heartbeat_of: HeartbeatLookup, now: Instant, plan: Plan | None = None
) -> Plan | None:
    """Return the plan as it will be once the leader has recorded the current failovers.

    A successor takes over by itself. The leader records that later, and cannot do so during a
    ZooKeeper outage. The result includes the failovers that are under way or inevitable (rule 18).
    `plan` defaults to the stored plan. Return None if no plan is known.
    """
    plan = plan or view.plan
    if plan is None:
        return None
    groups = dict(plan.groups)
    for name, group in plan.groups.items():
        holder = group.holder
        successor = group.successor
        heartbeat = heartbeat_of(successor.node) if successor is not None else None
        if successor is None or heartbeat is None:
            continue
        report = heartbeat.report(name)
        is_banned = bool(reported_ineligibility(report)) and not is_last_resort(report)
        holder_failed = (
            holder is not None
            and not is_banned
            and heartbeat_of(holder.node) is None
            and has_ended(holder, view, now)
        )
        takes_over = holder_failed or (report is not None and report.epoch == successor.epoch)
        if takes_over and not view.has_released(successor, name):
            groups[name] = replace(
                group,
                holder=successor,
                successor=None,
                handover=False,
                unclean=(),
                reason=str(Code.TAKING_OVER(node=successor.node)),
            )
    return replace(plan, groups=groups)


def has_ended(grant: Grant, view: ClusterView, now: Instant) -> bool:
    """Return whether the lease of a grant has ended.

    Either the node's member record shows this, or the node is evicted and it has no valid ZooKeeper
    lease (protocol rule 17).
    """
    if is_ended_by_member_record(grant, view):
        return now >= view.replaced_lease_end(grant)
    member = view.members.get(grant.node)
    has_zk_lease = member is not None and now < zk_lease_expiry(member, view)
    return not has_zk_lease and bool(evicting_voters(view, grant.node, grant.lease_id, now))


def zk_lease_expiry(member: KnownMember, view: ClusterView) -> Instant:
    """Return the time until which a lease that the node renews in ZooKeeper may be valid.

    Return 0 if the node does not renew its lease that way.
    """
    has_zk_lease = member.record.state is MemberState.ZK_LEASE
    # An eviction does not end a ZooKeeper lease. Without this wait, the leader would name a new
    # holder while the old one's last renewal is still valid (rules 6.2, 17.2).
    return member.since + member.record.lease_wait(view.timing) if has_zk_lease else 0


def evicting_voters(
    view: ClusterView, node: NodeName, lease_id: LeaseId, now: Instant
) -> tuple[NodeName, ...]:
    """Return the voters that suspect the node, if they suffice to end its lease, or ().

    They suffice if the other voters cannot form a majority (protocol rules 9, 17.4). A `dead` or
    `left` voter is included once its record has been unchanged for the failure timeout, because its
    last acks have expired by then.
    """
    gone = [voter for voter in view.voters.voting if voter != node and view.is_gone(voter, now)]
    suspecters = tuple(dict.fromkeys((*view.detector.suspecters(node, lease_id, now), *gone)))
    return suspecters if view.quorum.evicts(node, suspecters) else ()


def is_ended_by_member_record(grant: Grant, view: ClusterView) -> bool:
    """Return whether ZooKeeper shows that a node's grant has ended.

    It has if the node has since rejoined, been declared dead, or left (protocol rule 17.1).
    """
    member = view.members.get(grant.node)
    return member is not None and (
        member.record.lease_id > grant.lease_id
        or (
            member.record.incarnation == grant.incarnation
            and member.record.state in (MemberState.DEAD, MemberState.LEFT)
        )
    )


class Placer:
    """Computes which nodes the groups should run on when first asked, and caches the result."""

    def __init__(
        self,
        view: ClusterView,
        plan: Callable[[], Plan | None],
        heartbeat_of: HeartbeatLookup,
        now: Instant,
    ) -> None:
        self._view = view
        self._plan = plan
        self._heartbeat_of = heartbeat_of
        self._now = now
        self._placement: PlacementResult | None = None
        self._move_decisions: dict[GroupName, Decision] | None = None
        """The cached decisions for all groups that a constraint or failback can move."""
        self.requested: Mapping[GroupName, NodeName] = {}
        """The targets of requested moves. Placement treats these groups as already moved."""
        self.eligible_since: EligibleSince = {}
        self._being_fenced = nodes_being_fenced(
            heartbeat
            for node in view.spec.nodes
            if (heartbeat := heartbeat_of(node.name)) is not None
        ) | rejoined_before_fencing(view)

    def assignment(self, group: GroupName) -> Assignment:
        """Return the nodes selected for the group; none if the group is not configured."""
        return self._all.assignments.get(group, Assignment())

    @property
    def wake(self) -> Instant:
        """The next time at which a delay, such as for failback, ends and may change placement."""
        return self._all.wake

    def order(self, group: GroupName) -> int:
        """Return the group's index in the order in which groups are assigned their nodes."""
        return list(self._all.assignments).index(group)

    def ranked(self, spec: GroupSpec, excluded: NodeName) -> list[NodeName]:
        """Return the group's selected node and then its possible successors, except `excluded`."""
        assignment = self.assignment(spec.name)
        return [node for node in (*assignment.nodes, *assignment.successors) if node != excluded]

    def decision(self, group: GroupName) -> Decision | None:
        """Return the nodes selected for the group and why, or None if it is not configured."""
        return self._decide((group,)).decisions.get(group)

    def move_cause(self, group: GroupName) -> Reason | None:
        """Return the operator request or placement decision that moves the group, or None."""
        if group in self.requested:
            operators = [
                request.by
                for request, _ in self._view.requests.values()
                if (request.kind, request.group, request.state)
                == (RequestKind.SWITCHOVER, group, RequestState.OPEN)
            ]
            return (
                Code.REQUESTED_BY(operator=operators[-1]) if operators and operators[-1] else None
            )
        if self._move_decisions is None:  # Explain all at once: many groups may fail back together.
            self._move_decisions = self._decide(
                [
                    spec.name
                    for spec in self._view.spec.groups
                    if may_be_moved(self._view.spec, spec)
                ]
            ).decisions
        decision = self._move_decisions.get(group)
        return (
            Code.TEXT(detail=move_reason(decision))
            if decision is not None and decision.assignment.node not in ("", decision.holder)
            else None
        )

    def decision_if_moved(self, group: GroupName, target: NodeName) -> Decision | None:
        """Return the placement, with reasons, that a switchover to node `target` would produce."""
        other = Placer(self._view, self._plan, self._heartbeat_of, self._now)
        other.reset({**self.requested, group: target}, {})
        return other.decision(group)

    @property
    def _all(self) -> PlacementResult:
        if self._placement is None:
            self._placement = self._decide(())
        return self._placement

    def reset(self, requested: Mapping[GroupName, NodeName], eligible_since: EligibleSince) -> None:
        """Discard the cached placement and set new inputs for the next one.

        These are the target nodes of requested moves, and since when each node has been eligible
        for each group (for failback delays).
        """
        self.requested = requested
        self.eligible_since = eligible_since
        self._placement = self._move_decisions = None

    def _decide(self, explain: Collection[GroupName]) -> PlacementResult:
        view = self._view
        plan = effective_plan(view, self._heartbeat_of, self._now, self._plan())
        nodes: dict[NodeName, NodeInputs] = {}
        if plan is not None:
            for node in view.spec.nodes:
                reason = node_ineligibility(node.name, view, self._heartbeat_of, plan.standby)
                nodes[node.name] = NodeInputs(
                    ban=Ban(
                        str(reason),
                        spares_running=reason.code is Code.NODE_STANDBY,
                        transient=reason.code is Code.NODE_REJOINING,
                    )
                    if reason
                    else None,
                )
        return place(
            PlacementInput(
                now=self._now,
                nodes=nodes,
                specs=tuple([self._effective_spec(spec) for spec in view.spec.groups]),
                groups={spec.name: self._state(spec, plan) for spec in view.spec.groups},
            ),
            explain,
        )

    def _effective_spec(self, spec: GroupSpec) -> GroupSpec:
        """Return the group's configuration, with failback disabled during a requested move.

        The failback delay starts again after the move.
        """
        return replace(spec, failback=None) if spec.name in self.requested else spec

    def _state(self, spec: GroupSpec, plan: Plan | None) -> GroupState:
        group = plan.groups.get(spec.name, UNPLANNED) if plan is not None else UNPLANNED
        bans: dict[NodeName, Ban] = {}
        scores: dict[NodeName, int] = {}
        health: dict[NodeName, int] = {}
        since: dict[NodeName, Instant] = {}
        problem = ""
        fences = plan.fences if plan is not None else {}
        holder = self.requested.get(spec.name, "") or (
            group.holder.node if group.holder is not None and not spec.clone else ""
        )
        for node in spec.nodes:
            heartbeat = self._heartbeat_of(node)
            report = heartbeat.report(spec.name) if heartbeat is not None else None
            reason = reported_ineligibility(report)
            if node == holder:
                problem = reported_problem(report)
            # A negative score is reported as ineligibility.
            if report is not None and report.score > 0:
                scores[node] = report.score
            if report is not None and report.health:
                health[node] = report.health
            if reason:
                # An ineligible holder steps down by itself, but only for an eligible node.
                bans[node] = Ban(
                    str(reason),
                    last_resort=is_last_resort(report),
                    spares_running=True,
                    transient=report is not None and report.replica_starting,
                )
            elif node in self._being_fenced and node != holder and not spec.clone:
                bans[node] = Ban(str(Code.NODE_BEING_FENCED()), last_resort=True)
            if spec.failback is not None and (spec.name, node) in self.eligible_since:
                since[node] = self.eligible_since[spec.name, node]
            if node in fences and fences[node].count >= self._view.spec.fences_per_hour:
                since[node] = NEVER  # A failover from this node could not fence it.
        if group.stop is not None:
            ban = Ban(str(Code.STOP_ORDERED(operator=group.stop.by)))
            bans = dict.fromkeys(spec.nodes, ban)
        elif group.last_holder not in bans:
            holder = holder or group.last_holder
        return GroupState(
            holder=holder,
            up=self._up(spec, group),
            problem=problem,
            bans=bans,
            scores=scores,
            health=health,
            eligible_since=since,
            maintenance=group.maintenance in (Maintenance.ON, Maintenance.ENDING),
            immovable=None if spec.clone else self._immovable(spec, group),
            unfenced=self._unfenced(spec, group),
        )

    def _unfenced(self, spec: GroupSpec, group: GroupPlan) -> tuple[NodeName, Instant]:
        """Return a node that may still run the group and must be fenced before the next start.

        The result is (node, time at which its member record last changed), or ("", 0).
        """
        for grant in group.unclean if spec.fencing_required or group.stop_failed else ():
            member = self._view.members.get(grant.node)
            if member is not None and not is_stop_confirmed(grant, spec.name, self._view):
                return grant.node, member.since
        return "", 0

    def _immovable(self, spec: GroupSpec, group: GroupPlan) -> Immovable | None:
        """Return why the group cannot be moved, so that other groups must adapt to it, or None."""
        cluster = self._view.spec
        holder = group.holder
        heartbeat = self._heartbeat_of(holder.node) if holder is not None else None
        report = heartbeat.report(spec.name) if heartbeat is not None else None
        if (
            holder is not None
            and heartbeat is None
            and not has_ended(holder, self._view, self._now)
        ):
            return Immovable.HOLDER_UNREACHABLE
        if (
            holder is None
            or report is None
            or not report.stop_failed
            or report.epoch != holder.epoch
        ):
            return None
        can_be_fenced = any(holder.node in device.nodes for device in cluster.devices)
        is_constrained = (
            spec.colocate_with
            or spec.anti_colocate_with
            or any(
                constraint.group == spec.name
                for other in cluster.groups
                for constraint in (*other.colocate_with, *other.anti_colocate_with)
            )
        )
        return Immovable.STOP_FAILED if is_constrained and not can_be_fenced else None

    def _up(self, spec: GroupSpec, group: GroupPlan) -> tuple[NodeName, ...]:
        """Return the nodes on which the group has fully started under its current assignment."""
        if spec.clone:
            nodes = spec.nodes
            epoch = 0
        elif group.holder is not None:
            nodes = (group.holder.node,)
            epoch = group.holder.epoch
        else:
            return ()
        up = []
        for node in nodes:
            heartbeat = self._heartbeat_of(node)
            report = heartbeat.report(spec.name) if heartbeat is not None else None
            if report is not None and report.up and report.epoch == epoch:
                up.append(node)
        return tuple(up)
