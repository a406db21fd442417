"""The next plan while it is being computed, and the fencing counts stored in the plan."""

from msgspec.structs import replace

from hamgr.engine.leader.inputs import (
    Placer,
    evicting_voters,
    is_ended_by_member_record,
    zk_lease_expiry,
)
from hamgr.engine.power_on import pending_power_ons
from hamgr.engine.view import ClusterView
from hamgr.model.heartbeat import GroupReport, Heartbeat
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import FenceRecord, Grant, GroupPlan, MemberRecord, Plan, Request, Voters
from hamgr.model.timing import Timing
from hamgr.model.types import (
    NEVER,
    SECOND,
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

LIVE_STATES = (MemberState.ZK_LEASE, MemberState.ONLINE)


class Draft:
    """The leader's next plan while it is being computed.

    The draft also collects the other operations of the ZooKeeper transaction that will write the
    plan (protocol rules 16, 17). The leader creates a draft for each planning step. Other modules
    read its attributes and change it only through its methods.
    """

    def __init__(
        self,
        view: ClusterView,
        own: Heartbeat,
        led_since: Instant,
        now: Instant,
        unplaced_since: dict[GroupName, Instant],
    ) -> None:
        assert view.plan is not None
        self.view = view
        self.own = own
        """The leader's own current heartbeat."""
        self.led_since = led_since
        self.now = now
        self.plan_read_at: Instant = now
        """When all live nodes were first known to have read the stored plan."""
        self.plan: Plan = replace(view.plan, groups=dict(view.plan.groups))
        """The next plan. `groups` is a copy, so that it can be changed in place."""
        self.checks: dict[NodeName, int] = {}
        """The member record versions on which the transaction depends."""
        self.members: dict[NodeName, tuple[MemberRecord, int]] = {}
        """The member records to write, each with the version that it replaces."""
        self.requests: dict[str, Request] = {}
        """The request records to write, by request id."""
        self.confirmed_down: dict[NodeName, Reason] = {}
        """The nodes that an operator has confirmed to be down, and the confirmation."""
        self.bump_node: NodeName = ""
        """The node whose generation is being bumped. It receives no new grant (rule 19)."""
        self.lines: list[str] = []
        """A description of each change, for the log and the history."""
        self.placer = Placer(view, lambda: self.plan, self.heartbeat_of, now)
        self.wake: Instant = NEVER
        """When planning must run again even if no event occurs."""
        self._not_evicted: set[NodeName] = set()
        """A cache of the nodes for which `declare_dead` has returned False."""
        self._unplaced_since = unplaced_since
        """Since when each group has waited for a holder. Consecutive drafts share this dict."""

    def heartbeat_of(self, node: NodeName) -> Heartbeat | None:
        """Return the node's latest heartbeat, or None if the node is unreachable."""
        is_own = node == self.view.node
        return self.own if is_own else self.view.detector.last_heartbeat(node, self.now)

    def report(self, grant: Grant, group: GroupName) -> GroupReport | None:
        """Return the group's status from the latest heartbeat of the node named in `grant`.

        Return None if that node is unreachable or has a later incarnation than the grant.
        """
        heartbeat = self.heartbeat_of(grant.node)
        if heartbeat is None or heartbeat.incarnation != grant.incarnation:
            return None
        return heartbeat.report(group)

    def is_waiting(self, grant: Grant, group: GroupName) -> bool:
        """Return whether the grant's node reports an unmet start condition."""
        report = self.report(grant, group)
        return report is not None and report.waiting

    def has_read(self, node: NodeName) -> bool:
        """Return whether the node reports having read the plan now in ZooKeeper.

        Its group reports then show its reaction to that plan (rule 31.8).
        """
        heartbeat = self.heartbeat_of(node)
        return (
            heartbeat is not None
            and heartbeat.revision >= self.view.records.revision
            and self.view.detector.has_all_reports(node)
        )

    def wake_at(self, at: Instant) -> None:
        """Request another planning step no later than the given time."""
        self.wake = min(self.wake, at)

    def note(self, change: Reason) -> None:
        """Describe a change for the log and the history."""
        self.lines.append(str(change))

    def mark_plan_read(self, at: Instant) -> None:
        """Record when all live nodes had read the plan now in ZooKeeper."""
        self.plan_read_at = at

    def mark_unplaced(self, name: GroupName) -> Instant:
        """Record that the group waits to be assigned a node, and return when the wait began."""
        return self._unplaced_since.setdefault(name, self.now)

    def mark_placed(self, name: GroupName) -> None:
        """Record that the group is assigned to a node and no longer waits for one."""
        self._unplaced_since.pop(name, None)

    def mark_confirmed_down(self, node: NodeName, confirmation: Reason) -> None:
        """Treat all groups on the node as stopped, because an operator has confirmed it."""
        self.confirmed_down[node] = confirmation

    def mark_bumping(self, node: NodeName) -> None:
        """Assign no further groups to the node while the leader renumbers the node's lease."""
        self.bump_node = node

    def set_standby(self, node: NodeName, standby: bool) -> None:
        """Add the node to the plan's standby list, or remove it."""
        others = tuple(other for other in self.plan.standby if other != node)
        self.plan = replace(self.plan, standby=(*others, node) if standby else others)

    def set_voters(self, voters: Voters, change: Reason) -> None:
        """Store a new set of voting nodes in the next plan, and log `change`."""
        self.plan = replace(self.plan, voters=voters)
        self.note(change)

    def set_timing(self, timing: Timing, change: Reason) -> None:
        """Store new heartbeat and lease timing in the next plan, and log `change`."""
        self.plan = replace(self.plan, times=timing)
        self.note(change)

    def set_fallback(self, is_allowed: bool) -> None:
        """Allow or forbid that voters fall back to ZooKeeper leases (rule 20.3)."""
        self.plan = replace(self.plan, fallback=self.plan.revision + 1 if is_allowed else 0)
        self.note(Code.FALLBACK_ALLOWED() if is_allowed else Code.FALLBACK_ENDED())

    def set_generation_bump(self, node: NodeName) -> None:
        """Record in the plan which node is to get a new lease number (generation); "" for none.

        This permits the node to renew its current lease through ZooKeeper in the meantime.
        """
        self.plan = replace(self.plan, generation_bump=node)

    def set_fence_record(self, node: NodeName, record: FenceRecord) -> None:
        """Replace the node's fencing record in the plan."""
        self.plan = replace(self.plan, fences={**self.plan.fences, node: record})

    def set_group(self, name: GroupName, group: GroupPlan, change: Reason) -> GroupPlan:
        """Store the group's new entry in the next plan, log `change`, and return it.

        A recorded stop failure is dropped if the assignment no longer lists the run that failed.
        """
        line = str(change)
        self.lines.append(f"{name}: {line}")
        epochs = [grant.epoch for grant in (*group.grants, *group.unclean)]
        self.plan.groups[name] = changed = replace(
            group,
            reason=line,
            stop_failed=tuple(epoch for epoch in group.stop_failed if epoch in epochs),
        )
        return changed

    def answer(self, request: Request, state: RequestState, reason: Reason) -> None:
        """Write the final state of an operator's request and its reason."""
        self.write_request(replace(request, state=state, reason=str(reason)))

    def write_request(self, request: Request) -> None:
        """Add an update of the request record to the transaction."""
        self.requests[request.id] = request

    def write_member(self, node: NodeName, record: MemberRecord) -> None:
        """Add a write of the node's member record to the ZooKeeper transaction.

        The transaction fails if the record has changed since it was last read.
        """
        self.members[node] = (record, self.view.members[node].version)

    def check_member(self, node: NodeName) -> bool:
        """Make the ZooKeeper transaction fail if the node's member record has changed.

        The comparison is with the version last read. Return False if the record has not been read.
        """
        member = self.view.members.get(node)
        if member is None:
            return False
        self.checks[node] = member.version
        return True

    def is_ended(self, grant: Grant, group: GroupName, maintenance: Maintenance) -> bool:
        """Return whether a node can certainly no longer use its grant.

        If the voters have declared that node failed, this also marks it `dead` in the pending
        ZooKeeper transaction (protocol rule 17).
        """
        view = self.view
        if maintenance is Maintenance.ON:
            return False
        if maintenance is Maintenance.ENDING:
            # Only a release by the node counts, but a later incarnation may report it (rule 22).
            if view.is_replaced(grant):
                return view.is_fenced(grant.node, grant.lease_id)
            if grant.node == self.own.sender:
                return self._is_released_locally(grant, group)
            incarnation, epoch = view.groups.released(grant.node, group)
            return incarnation >= grant.incarnation and epoch >= grant.epoch
        if self.is_released(grant, group):
            return True
        if self.now < (lease_end := view.replaced_lease_end(grant)):
            self.wake_at(lease_end)
            return False
        return is_ended_by_member_record(grant, view) or self.declare_dead(grant.node)

    def is_released(self, grant: Grant, group: GroupName) -> bool:
        """Return whether the grant's node has released the grant.

        That node may be the leader itself.
        """
        if grant.node == self.own.sender:
            return grant.incarnation == self.own.incarnation and self._is_released_locally(
                grant, group
            )
        return self.view.has_released(grant, group)

    def _is_released_locally(self, grant: Grant, group: GroupName) -> bool:
        report = self.own.report(group)
        return report is not None and report.released >= grant.epoch

    def declare_evicted_dead(self) -> None:
        """Mark as `dead` every node that is evicted.

        Nodes assigned a group in maintenance are exempt (protocol rule 17). Nodes that run no group
        are included, because a dead voter counts as a vote that other nodes have failed.
        """
        in_maintenance = [
            group.holder.node
            for group in self.plan.groups.values()
            if group.maintenance is not Maintenance.OFF and group.holder is not None
        ]
        for node in self.view.spec.nodes:
            if node.name not in in_maintenance and node.name != self.own.sender:
                self.declare_dead(node.name)

    def declare_dead(self, node: NodeName) -> bool:
        """Mark the node `dead` if it is evicted.

        Return whether the pending ZooKeeper transaction writes its member record as `dead`.
        """
        if node in self.members:
            return self.members[node][0].state is MemberState.DEAD
        if node not in self._not_evicted and self._declare_if_evicted(node):
            return True
        self._not_evicted.add(node)
        return False

    def _declare_if_evicted(self, node: NodeName) -> bool:
        view = self.view
        member = self.view.members.get(node)
        if node == view.node or member is None or member.record.state not in LIVE_STATES:
            return False
        heartbeat = self.heartbeat_of(node)
        if heartbeat is not None and _is_about_to_resume(heartbeat):
            return False
        # A voter counts only if the transaction can check its member record.
        suspecters = [
            voter
            for voter in evicting_voters(view, node, member.record.lease_id, self.now)
            if voter in view.members
        ]
        if not view.quorum.evicts(node, suspecters):
            return False
        if not self.write_dead(node, Code.EVICTED(voters=", ".join(suspecters))):
            return False
        # A voter that was counted as dead may have rejoined without the leader having read it, and
        # may acknowledge the node again. The transaction must then fail (rule 17.3).
        for voter in suspecters:
            self.check_member(voter)
        return True

    def write_dead(self, node: NodeName, reason: Reason) -> bool:
        """Mark the node `dead` in the pending ZooKeeper transaction, and return True.

        Return False instead if the node is not a live member, or if a lease that it renews through
        ZooKeeper may still be valid.
        """
        member = self.view.members.get(node)
        if member is None or member.record.state not in LIVE_STATES:
            return False
        if self.now < (expiry := zk_lease_expiry(member, self.view)):
            self.wake_at(expiry)
            return False
        dead = replace(member.record, state=MemberState.DEAD, by=self.view.node, reason=str(reason))
        self.write_member(node, dead)
        self.note(Code.DECLARED_DEAD(node=node, cause=reason))
        return True


def _is_about_to_resume(heartbeat: Heartbeat) -> bool:
    """Return whether a node has a suspended primary, and has stopped all its groups (32.4).

    No grant waits for such a node to be declared dead, and a new incarnation would delay it.
    """
    reports = heartbeat.groups
    return (
        heartbeat.expired
        and any(report.resumable for report in reports)
        and not any(report.epoch for report in reports)
    )


HOUR: Duration = 3600 * SECOND


class FenceCounter:
    """Maintains the number of times that each node was fenced within the last hour (rule 13).

    The count is stored in the plan, because leaders can be fenced too and would lose a local count.
    The plan has no timestamps, so a new leader starts the hour again for each operation.
    """

    def __init__(self) -> None:
        self._since: dict[NodeName, list[Instant]] = {}
        """When this leader first learned of each counted operation."""

    def note(self, draft: Draft) -> None:
        """Record newly confirmed fencing operations in the plan, and stop counting hour-old ones.

        An operation is recorded even if the fenced node has already rejoined.
        """
        view = draft.view
        for node, lease_id in view.fenced.ended.items():
            record = draft.plan.fences.get(node)
            if view.spec.node(node) is not None and (record is None or record.lease_id < lease_id):
                self._add(draft, node, lease_id, record.count if record is not None else 0)
        for node, record in tuple(draft.plan.fences.items()):
            since = self._since.setdefault(node, [])
            since += [draft.now] * (record.count - len(since))
            del since[record.count :]
            recent = [at for at in since if draft.now < at + HOUR]
            if recent:
                draft.wake_at(recent[0] + HOUR)
            if len(recent) < record.count:
                self._since[node] = recent
                draft.set_fence_record(node, replace(record, count=len(recent)))
                draft.note(Code.FENCING_AGED(node=node))
            heartbeat = view.detector.last_heartbeat(node, draft.now)
            is_back = heartbeat is not None and heartbeat.lease_id > record.lease_id
            if record.by and (is_back or node not in pending_power_ons(view, draft.now)):
                draft.set_fence_record(
                    node, replace(draft.plan.fences[node], by="", by_incarnation=0)
                )
                code = Code.BACK_AFTER_FENCING if is_back else Code.FENCING_FINISHED
                draft.note(code(node=node))

    def _add(self, draft: Draft, node: NodeName, lease_id: LeaseId, count: int) -> None:
        """Record that the node was fenced, and count it unless an operator requested that."""
        power_on = pending_power_ons(draft.view, draft.now).get(node)
        draft.set_fence_record(
            node,
            FenceRecord(
                incarnation=lease_id.incarnation,
                generation=lease_id.generation,
                count=count if _was_requested(draft, node, lease_id) else count + 1,
                by=power_on.by if power_on is not None else "",
                by_incarnation=power_on.incarnation if power_on is not None else 0,
            ),
        )
        draft.note(standby_after_fencing(draft, node, Code.NODE_FENCED(node=node)))


def standby_after_fencing(draft: Draft, node: NodeName, event: Reason) -> Reason:
    """Put a fenced node in standby if it is configured with `standby_after_fencing`.

    Return `event`, extended by a note about the standby if the plan was changed.
    """
    spec = draft.view.spec.node(node)
    if spec is None or not spec.standby_after_fencing or node in draft.plan.standby:
        return event
    draft.set_standby(node, standby=True)
    return Code.STANDBY_AFTER_FENCING(node=node, cause=event)


def _was_requested(draft: Draft, node: NodeName, lease_id: LeaseId) -> bool:
    return any(
        request.kind == RequestKind.FENCE
        and request.node == node
        and request.incarnation == lease_id.incarnation
        for request, _ in draft.view.requests.values()
    )
