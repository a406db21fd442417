"""Where a group may go, and why not elsewhere: pure functions of what the leader knows.

What decides about places, taken from what the leader knows.
"""

from collections.abc import Callable, Collection, Iterable, Mapping

from msgspec.structs import replace

from hamgr.engine import view
from hamgr.engine.record_cache import KnownMember
from hamgr.engine.view import ClusterView
from hamgr.model.heartbeat import GroupReport, Heartbeat
from hamgr.model.reasons import Code, Reason, text
from hamgr.model.records import UNPLANNED, Grant, GroupPlan, Plan
from hamgr.model.spec import GroupSpec
from hamgr.model.timing import Timing
from hamgr.model.types import (
    NEVER,
    Duration,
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
    NodeState,
    Placement,
    PlacementInput,
)
from hamgr.placement.scheduler import place

HeartbeatLookup = Callable[[NodeName], Heartbeat | None]
"""A node's newest word on itself, if it is heard; our own for ourselves."""


def ineligibility(
    node: NodeName,
    group: GroupSpec,
    view: ClusterView,
    says: HeartbeatLookup,
    standby: Collection[NodeName],
) -> Reason | None:
    """Say why a node cannot be given a group now, or nothing if it can."""
    if node not in group.nodes:
        return Code.NODE_NOT_LISTED()
    reason = node_ineligibility(node, view, says, standby)
    said = says(node)
    return reason or (reported_ineligibility(said.report(group.name)) if said is not None else None)


def node_ineligibility(
    node: NodeName, view: ClusterView, says: HeartbeatLookup, standby: Collection[NodeName]
) -> Reason | None:
    """Say why a node cannot be given any group now, or nothing."""
    spec = view.spec.node(node)
    if spec is None:
        return Code.NODE_UNKNOWN()
    if spec.witness:
        return Code.NODE_WITNESS()
    if node in standby:
        return Code.NODE_STANDBY()
    seen = view.members.get(node)
    if seen is None:
        return Code.NODE_NEVER_JOINED()
    if seen.record.state is MemberState.DEAD:
        return Code.NODE_DEAD()
    if seen.record.state is MemberState.LEFT:
        return Code.NODE_LEFT()
    heartbeat = says(node)
    if heartbeat is None:
        return Code.NODE_UNREACHABLE()
    if heartbeat.expired:
        return Code.NODE_EXPIRED()
    if heartbeat.shutting_down:
        return Code.NODE_SHUTTING_DOWN()
    return Code.NODE_REJOINING() if heartbeat.lease_id != seen.record.lease_id else None


def reported_ineligibility(word: GroupReport | None) -> Reason | None:
    """Say why a node, by its own word, cannot have a group, or nothing."""
    if word is None or word.eligible:
        return None
    return word.reason or (Code.RECENT_FAILURE() if word.failed else Code.CONDITION())


def nodes_being_fenced(heard: Iterable[Heartbeat]) -> set[NodeName]:
    """Return at whose power somebody says to be, or will be again, as they cannot get rid of a
    group: no other is moved there if it can be elsewhere."""
    heard = tuple(heard)
    return {word.node for said in heard for word in said.fences if not word.confirmed} | {
        said.sender for said in heard if any([word.stop_failed for word in said.groups])
    }


def reported_problem(word: GroupReport | None) -> str:
    """Return what does not go on of a group though it is up; or nothing."""
    return text(word.reason) if word is not None and word.up and word.eligible else ""


def is_last_resort(word: GroupReport | None) -> bool:
    """Tell whether a node is to be given a group if no other can have it."""
    return word is not None and not word.eligible and word.failed


def successor_ineligibility(
    node: NodeName, holder: NodeName, view: ClusterView, says: HeartbeatLookup, now: Instant
) -> Reason | None:
    """Say why a node that is fit would be a weak heir, or nothing (rules 18, 19)."""
    seen = view.members.get(node)
    if seen is None or seen.record.state is not MemberState.ONLINE:
        return Code.NODE_NOT_ONLINE()
    # The holder's own credit is not counted on (see `outlives`), so nor is its accusation.
    accusers = [
        one for one in view.detector.suspecters(node, seen.record.lease_id, now) if one != holder
    ]
    if accusers:
        return Code.NODE_SUSPECTED(voters=", ".join(accusers))
    heartbeat = says(node)
    if heartbeat is not None and not has_quorum_without_holder(heartbeat, holder, view, says):
        return Code.NODE_NEEDS_HOLDER()
    return None


def is_partitioned(
    node: NodeName, holder: NodeName, view: ClusterView, says: HeartbeatLookup
) -> bool:
    """Tell whether one of two nodes accuses the other, whom others may hear: a holder would not
    know its heir to be ready, or that one not that it was released (rule 12)."""
    for one, other in ((node, holder), (holder, node)):
        said, seen = says(one), view.members.get(other)
        if (
            said is not None
            and seen is not None
            and any(
                [
                    word.node == other and word.lease_id >= seen.record.lease_id
                    for word in said.suspicions
                ]
            )
        ):
            return True
    return False


def has_quorum_without_holder(
    heartbeat: Heartbeat, holder: NodeName, view: ClusterView, says: HeartbeatLookup
) -> bool:
    """Tell whether a node has credits from a majority that does not need the holder (rule 18).

    Where so few voters are left that nobody could, it is not asked (rule 20).
    """
    quorum = view.quorum
    alive = [
        voter
        for voter in quorum.names
        if voter != holder and (said := says(voter)) is not None and not said.expired
    ]
    if len(alive) < quorum.majority:
        return True
    return quorum.is_majority({*heartbeat.ackers, heartbeat.sender} - {holder})


EligibleSince = dict[tuple[GroupName, NodeName], Instant]
"""Since when a node could have had a group without a break."""


def effective_plan(
    view: ClusterView, says: HeartbeatLookup, now: Instant, plan: Plan | None = None
) -> Plan | None:
    """Return the plan with every group at the heir that takes it over: that one has begun to, or
    will, as nobody else can (rule 18). The leader notes it later, and without ZooKeeper not at all.
    """
    plan = plan or view.plan
    if plan is None:
        return None
    groups = dict(plan.groups)
    for name, group in plan.groups.items():
        holder, successor = group.holder, group.successor
        said = says(successor.node) if successor is not None else None
        if successor is None or said is None:
            continue
        word = said.report(name)
        is_barred = bool(reported_ineligibility(word)) and not is_last_resort(word)
        is_lost = (
            holder is not None
            and not is_barred
            and says(holder.node) is None
            and has_ended(holder, view, now)
        )
        takes_over = is_lost or (word is not None and word.epoch == successor.epoch)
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
    """Tell whether the round of a right is over: by its node's seat, or since it is blocked and its
    node does not live by a claim that it renews (rule 17)."""
    if is_ended_by_member_record(grant, view):
        return True
    seen = view.members.get(grant.node)
    claims = seen is not None and now < zk_lease_expiry(seen, view)
    return not claims and bool(evicting_voters(view, grant.node, grant.lease_id, now))


def zk_lease_wait(timing: Timing) -> Duration:
    """Return how long a leader must have seen one seat version to overrule a claim (rule 17)."""
    return timing.lease_ttl * 11 // 10


def zk_lease_expiry(seen: KnownMember, view: ClusterView) -> Instant:
    """Return until when a seat's node may live by its claim, if that is not renewed (rule 17)."""
    claimed = seen.record.state is MemberState.ZK_LEASE
    return seen.since + zk_lease_wait(view.timing) if claimed else 0


def evicting_voters(
    view: ClusterView, node: NodeName, lease_id: LeaseId, now: Instant
) -> tuple[NodeName, ...]:
    """Return the accusers if a life is blocked (rule 9), where dead and left voters count too
    (rule 17); or nothing.

    They count only once this node has seen that seat version for `detection`: their last credits
    must have run out.
    """
    gone = [voter for voter in view.voters.voting if voter != node and view.is_gone(voter, now)]
    accusers = tuple(dict.fromkeys((*view.detector.suspecters(node, lease_id, now), *gone)))
    return accusers if view.quorum.evicts(node, accusers) else ()


def is_ended_by_member_record(grant: Grant, view: ClusterView) -> bool:
    """Tell whether the seat of a right's node shows that its round is over (rule 17)."""
    seen = view.members.get(grant.node)
    return seen is not None and (
        seen.record.lease_id > grant.lease_id
        or (
            seen.record.incarnation == grant.incarnation
            and seen.record.state in (MemberState.DEAD, MemberState.LEFT)
        )
    )


class Placer:
    """Where every group shall be, decided when somebody asks."""

    def __init__(
        self,
        view: ClusterView,
        plan: Callable[[], Plan | None],
        says: HeartbeatLookup,
        now: Instant,
    ) -> None:
        self._view = view
        self._plan = plan
        self._says = says
        self._now = now
        self._placement: Placement | None = None
        self._accounts: dict[GroupName, Decision] | None = None
        """Of the groups that their policy may move."""
        self.requested: Mapping[GroupName, NodeName] = {}
        """Where operators move groups: others go by that already."""
        self.eligible_since: EligibleSince = {}
        self._cut_off = nodes_being_fenced(
            said for node in view.spec.nodes if (said := says(node.name)) is not None
        )

    def assignment(self, group: GroupName) -> Assignment:
        """Return where a group shall be; nowhere if it is not in the file."""
        return self._all.assignments.get(group, Assignment())

    @property
    def wake(self) -> Instant:
        """Return when a node will have been fit for long enough to be moved to."""
        return self._all.wake

    def order(self, group: GroupName) -> int:
        """Return how many groups are decided before this one."""
        return list(self._all.assignments).index(group)

    def ranked(self, spec: GroupSpec, but: NodeName) -> list[NodeName]:
        """Return the nodes that could have a group beside this one, the best first."""
        assignment = self.assignment(spec.name)
        return [node for node in (*assignment.nodes, *assignment.successors) if node != but]

    def decision(self, group: GroupName) -> Decision | None:
        """Return how a group comes to its spot."""
        return self._decide((group,)).decisions.get(group)

    def move_cause(self, group: GroupName) -> Reason | None:
        """Say why a group moves, by its policy or an operator; or nothing."""
        if group in self.requested:
            asked = [
                request.by
                for request, _ in self._view.requests.values()
                if (request.kind, request.group, request.state)
                == (RequestKind.SWITCHOVER, group, RequestState.OPEN)
            ]
            return Code.REQUESTED_BY(operator=asked[-1]) if asked and asked[-1] else None
        if self._accounts is None:  # of all at once: a thousand groups may go back together
            self._accounts = self._decide(
                [
                    spec.name
                    for spec in self._view.spec.groups
                    if may_be_moved(self._view.spec, spec)
                ]
            ).decisions
        decision = self._accounts.get(group)
        return (
            Code.TEXT(detail=move_reason(decision))
            if decision is not None and decision.assignment.node not in ("", decision.holder)
            else None
        )

    def decision_if_moved(self, group: GroupName, target: NodeName) -> Decision | None:
        """Return what would become of a group that an operator moves to this node."""
        other = Placer(self._view, self._plan, self._says, self._now)
        other.requested = {**self.requested, group: target}
        return other.decision(group)

    @property
    def _all(self) -> Placement:
        if self._placement is None:
            self._placement = self._decide(())
        return self._placement

    def reset(self, wanted: Mapping[GroupName, NodeName], eligible_since: EligibleSince) -> None:
        """Go by these from now on."""
        self.requested, self.eligible_since = wanted, eligible_since
        self._placement = self._accounts = None

    def _decide(self, account_for: Collection[GroupName]) -> Placement:
        view = self._view
        plan = effective_plan(view, self._says, self._now, self._plan())
        nodes: dict[NodeName, NodeState] = {}
        if plan is not None:
            for node in view.spec.nodes:
                reason = node_ineligibility(node.name, view, self._says, plan.standby)
                nodes[node.name] = NodeState(
                    ban=Ban(
                        str(reason),
                        spares_running=reason.code is Code.NODE_STANDBY,
                        transient=reason.code is Code.NODE_REJOINING,
                    )
                    if reason
                    else None,
                    score=_health_score(self._says(node.name)),
                )
        return place(
            PlacementInput(
                now=self._now,
                nodes=nodes,
                specs=tuple([self._policy(spec) for spec in view.spec.groups]),
                groups={spec.name: self._state(spec, plan) for spec in view.spec.groups},
            ),
            account_for,
        )

    def _policy(self, spec: GroupSpec) -> GroupSpec:
        """What an operator moves goes there first; failback counts from then on."""
        return replace(spec, failback=None) if spec.name in self.requested else spec

    def _state(self, spec: GroupSpec, plan: Plan | None) -> GroupState:
        group = plan.groups.get(spec.name, UNPLANNED) if plan is not None else UNPLANNED
        bans: dict[NodeName, Ban] = {}
        scores: dict[NodeName, int] = {}
        since: dict[NodeName, Instant] = {}
        ails = ""
        fences = plan.fences if plan is not None else {}
        holder = self.requested.get(spec.name, "") or (
            group.holder.node if group.holder is not None and not spec.clone else ""
        )
        for node in spec.nodes:
            said = self._says(node)
            word = said.report(spec.name) if said is not None else None
            reason = reported_ineligibility(word)
            if node == holder:
                ails = reported_problem(word)
            if (
                word is not None and word.score > 0
            ):  # A negative score is reported as ineligibility.
                scores[node] = word.score
            if reason:
                # Who has it gives it up of its own accord, and only to one that is fit (rule 12).
                bans[node] = Ban(
                    str(reason),
                    last_resort=is_last_resort(word),
                    spares_running=True,
                    transient=word is not None and word.replica_starting,
                )
            elif node in self._cut_off and node != holder and not spec.clone:
                bans[node] = Ban(str(Code.NODE_BEING_FENCED()), last_resort=True)
            if spec.failback is not None and (spec.name, node) in self.eligible_since:
                since[node] = self.eligible_since[spec.name, node]
            if node in fences and fences[node].count >= self._view.spec.fences_per_hour:
                since[node] = NEVER  # nobody could take over from there
        return GroupState(
            holder=holder,
            up=self._up(spec, group),
            problem=ails,
            bans=bans,
            scores=scores,
            eligible_since=since,
            maintenance=group.maintenance in (Maintenance.ON, Maintenance.ENDING),
            immovable=None if spec.clone else self._immovable(spec, group),
            unfenced=self._unfenced(spec, group),
        )

    def _unfenced(self, spec: GroupSpec, group: GroupPlan) -> tuple[NodeName, Instant]:
        """Return the former owner that a group waits for until it is cut off, and since when that
        one is gone; or nothing."""
        for grant in group.unclean if spec.fencing_required or group.stop_failed else ():
            seen = self._view.members.get(grant.node)
            if seen is not None and not view.is_stop_confirmed(grant, spec.name, self._view):
                return grant.node, seen.since
        return "", 0

    def _immovable(self, spec: GroupSpec, group: GroupPlan) -> Immovable | None:
        """Say why others have to arrange themselves with where a group is, or nothing: it neither
        stops nor can be ended there, or nobody knows yet whether it is."""
        file, holder = self._view.spec, group.holder
        said = self._says(holder.node) if holder is not None else None
        word = said.report(spec.name) if said is not None else None
        if holder is not None and said is None and not has_ended(holder, self._view, self._now):
            return Immovable.HOLDER_UNREACHABLE
        if holder is None or word is None or not word.stop_failed or word.epoch != holder.epoch:
            return None
        can_be_fenced = any(holder.node in device.nodes for device in file.devices)
        is_tied = (
            spec.colocate_with
            or spec.anti_colocate_with
            or any(
                tie.group == spec.name
                for one in file.groups
                for tie in (*one.colocate_with, *one.anti_colocate_with)
            )
        )
        return Immovable.STOP_FAILED if is_tied and not can_be_fenced else None

    def _up(self, spec: GroupSpec, group: GroupPlan) -> tuple[NodeName, ...]:
        found = []
        for node in (
            spec.nodes if spec.clone else ([group.holder.node] if group.holder is not None else [])
        ):
            said = self._says(node)
            word = said.report(spec.name) if said is not None else None
            epoch = group.holder.epoch if group.holder is not None and not spec.clone else 0
            if word is not None and word.up and word.epoch == epoch:
                found.append(node)
        return tuple(found)


def _health_score(heartbeat: Heartbeat | None) -> int:
    """Return the health score that a node reports, or 0 if the node is unreachable."""
    reports = heartbeat.groups if heartbeat is not None else ()
    return next((report.health for report in reports if report.health), 0)
