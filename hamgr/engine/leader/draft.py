"""A plan in the making, with all that its transaction must check and write (rules 16, 17).

Whom fencing has ended, by the plan: for its limit, and for a clean start (rule 13).
"""

from msgspec.structs import replace

from hamgr.engine.fencing import pending_power_ons
from hamgr.engine.leader.inputs import (
    Placer,
    evicting_voters,
    is_ended_by_member_record,
    zk_lease_expiry,
)
from hamgr.engine.view import ClusterView
from hamgr.model.heartbeat import GroupReport, Heartbeat
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import FenceRecord, Grant, GroupPlan, MemberRecord, Plan, Request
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
)

LIVE_STATES = (MemberState.ZK_LEASE, MemberState.ONLINE)


class Draft:
    """A plan in the making, with the seats that its transaction checks and writes."""

    def __init__(self, view: ClusterView, own: Heartbeat, led_since: Instant, now: Instant) -> None:
        assert view.plan is not None
        self.view = view
        self.own = own
        self.led_since = led_since
        self.acked_at: Instant = now
        """When every living node was first heard to have read the present plan."""
        self.now = now
        self.plan: Plan = replace(view.plan, groups=dict(view.plan.groups))
        """Its groups are this draft's own until it is written."""
        self.checks: dict[NodeName, int] = {}
        """Seats that must still be at this version."""
        self.members: dict[NodeName, tuple[MemberRecord, int]] = {}
        """Seats that are written, with the version that must be there."""
        self._not_evicted: set[NodeName] = (
            set()
        )  # who cannot be declared dead, by what is known now
        self.requests: dict[str, Request] = {}
        """Requests that are answered or made definite."""
        self.confirmed_down: dict[NodeName, Reason] = {}
        """Nodes that are down by somebody's word, and whose: nobody waits for their rights."""
        self.bump_node: NodeName = ""
        """Whose round is being renewed: it is given no right meanwhile (rule 19)."""
        self.lines: list[str] = []
        self.unplaced_since: dict[GroupName, Instant] = {}
        """Since when groups have no holder that could have one."""
        self.placer = Placer(view, lambda: self.plan, self.says, now)
        self.wake: Instant = NEVER
        """When the same question may have another answer, without any event."""

    def says(self, node: NodeName) -> Heartbeat | None:
        """Return a node's newest word on itself, if it is heard."""
        mine = node == self.view.node
        return self.own if mine else self.view.detector.last_heartbeat(node, self.now)

    def word(self, grant: Grant, group: GroupName) -> GroupReport | None:
        """Return what a right's own incarnation says of a group, if it is heard."""
        said = self.says(grant.node)
        if said is None or said.incarnation != grant.incarnation:
            return None
        return said.report(group)

    def is_waiting(self, grant: Grant, group: GroupName) -> bool:
        """Tell whether a right's node says that something keeps it from starting a group there."""
        word = self.word(grant, group)
        return word is not None and word.waiting

    def has_read(self, node: NodeName) -> bool:
        """Tell whether a node is heard to have read the plan as it stands in ZooKeeper."""
        heartbeat = self.says(node)
        return heartbeat is not None and heartbeat.revision >= self.view.records.revision

    def wake_at(self, at: Instant) -> None:
        """Ask to be asked again at this instant."""
        self.wake = min(self.wake, at)

    def note(self, change: Reason) -> None:
        """Describe a change for the log and the history."""
        self.lines.append(str(change))

    def set_group(self, name: GroupName, group: GroupPlan, change: Reason) -> GroupPlan:
        """Put a changed group into the plan, with the line that says why."""
        line = str(change)
        self.lines.append(f"{name}: {line}")
        named = [grant.epoch for grant in (*group.grants, *group.unclean)]
        self.plan.groups[name] = changed = replace(
            group,
            reason=line,
            stop_failed=tuple(epoch for epoch in group.stop_failed if epoch in named),
        )
        return changed

    def answer(self, request: Request, state: str, reason: Reason) -> None:
        """Answer an operator's request."""
        self.requests[request.id] = replace(request, state=state, reason=str(reason))

    def check_member(self, node: NodeName) -> bool:
        """Make the transaction depend on a seat as it was read; False if it never was."""
        seen = self.view.members.get(node)
        if seen is None:
            return False
        self.checks[node] = seen.version
        return True

    def is_ended(self, grant: Grant, group: GroupName, maintenance: Maintenance) -> bool:
        """Tell whether a right can certainly not be used any more (rule 17)."""
        view = self.view
        if maintenance is Maintenance.ON:
            return False
        if maintenance is Maintenance.ENDING:
            # Only its node's own word counts, whichever incarnation speaks it (rule 22).
            if grant.node == self.own.sender:
                return self._is_released_locally(grant, group)
            incarnation, done = view.groups.released(grant.node, group)
            return incarnation >= grant.incarnation and done >= grant.epoch
        return (
            self.is_released(grant, group)
            or is_ended_by_member_record(grant, view)
            or self.declare_dead(grant.node)
        )

    def is_released(self, grant: Grant, group: GroupName) -> bool:
        """Tell whether a right's owner said `done` for it; we may be that owner."""
        if grant.node == self.own.sender:
            return grant.incarnation == self.own.incarnation and self._is_released_locally(
                grant, group
            )
        return self.view.has_released(grant, group)

    def _is_released_locally(self, grant: Grant, group: GroupName) -> bool:
        word = self.own.report(group)
        return word is not None and word.released >= grant.epoch

    def declare_evicted_dead(self) -> None:
        """Write blocked nodes `dead` that hold no right too, so that they count as gone (rule 17)."""
        maintained = [
            group.holder.node
            for group in self.plan.groups.values()
            if group.maintenance is not Maintenance.OFF and group.holder is not None
        ]
        for node in self.view.spec.nodes:
            if node.name not in maintained and node.name != self.own.sender:
                self.declare_dead(node.name)

    def declare_dead(self, node: NodeName) -> bool:
        """Write a node's seat `dead` if its round is blocked; False if it cannot be relied on."""
        if node in self.members:
            return self.members[node][0].state is MemberState.DEAD
        if node not in self._not_evicted and self._declare_if_evicted(node):
            return True
        self._not_evicted.add(node)
        return False

    def _declare_if_evicted(self, node: NodeName) -> bool:
        view, seen = self.view, self.view.members.get(node)
        if node == view.node or seen is None or seen.record.state not in LIVE_STATES:
            return False
        # Only those count whose seats the transaction can check.
        accusers = [
            one
            for one in evicting_voters(view, node, seen.record.lease_id, self.now)
            if one in view.members
        ]
        if not view.quorum.evicts(node, accusers):
            return False
        if not self.write_dead(node, Code.EVICTED(voters=", ".join(accusers))):
            return False
        for voter in accusers:
            self.check_member(voter)
        return True

    def write_dead(self, node: NodeName, reason: Reason) -> bool:
        """Write a node's seat `dead`, unless it may still renew a claim or is not alive by it."""
        seen = self.view.members.get(node)
        if seen is None or seen.record.state not in LIVE_STATES:
            return False
        if self.now < (abandoned := zk_lease_expiry(seen, self.view)):
            self.wake_at(abandoned)
            return False
        dead = replace(seen.record, state=MemberState.DEAD, by=self.view.node, reason=str(reason))
        self.members[node] = (dead, seen.version)
        self.note(Code.DECLARED_DEAD(node=node, cause=reason))
        return True


HOUR: Duration = 3600 * SECOND


class FenceCounter:
    """Counts how often each node was cut off within an hour.

    The plan has the count, since who is caught in a loop of fences forgets it: leaders are cut off
    as well. A new leader does not know how old each fence is, and counts its hour from when it
    began to lead.
    """

    def __init__(self) -> None:
        self._since: dict[NodeName, list[Instant]] = {}
        """When we first knew of each fence that the plan counts."""

    def note(self, draft: Draft) -> None:
        """Write down what devices have confirmed, also if the node is back, and forget old ones.

        Who shall start clean waits for an operator.
        """
        view = draft.view
        for node, lease_id in view.fenced.ended.items():
            noted = draft.plan.fences.get(node)
            if view.spec.node(node) is not None and (noted is None or noted.lease_id < lease_id):
                self._add(draft, node, lease_id, noted.count if noted is not None else 0)
        for node, noted in tuple(draft.plan.fences.items()):
            since = self._since.setdefault(node, [])
            since += [draft.now] * (noted.count - len(since))
            del since[noted.count :]
            young = [at for at in since if draft.now < at + HOUR]
            if young:
                draft.wake_at(young[0] + HOUR)
            if len(young) < noted.count:
                self._since[node] = young
                _set_fence_record(draft, node, replace(noted, count=len(young)))
                draft.note(Code.FENCING_AGED(node=node))
            there = view.detector.last_heartbeat(node, draft.now)
            is_back = there is not None and there.lease_id > noted.lease_id
            if noted.by and (is_back or node not in pending_power_ons(view, draft.now)):
                _set_fence_record(
                    draft, node, replace(draft.plan.fences[node], by="", by_incarnation=0)
                )
                code = Code.BACK_AFTER_FENCING if is_back else Code.FENCING_FINISHED
                draft.note(code(node=node))

    def _add(self, draft: Draft, node: NodeName, lease_id: LeaseId, times: int) -> None:
        work = pending_power_ons(draft.view, draft.now).get(node)
        _set_fence_record(
            draft,
            node,
            FenceRecord(
                incarnation=lease_id.incarnation,
                generation=lease_id.generation,
                count=times + (not _was_requested(draft, node, lease_id)),
                by=work.by if work is not None else "",
                by_incarnation=work.incarnation if work is not None else 0,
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
    draft.plan = replace(draft.plan, standby=(*draft.plan.standby, node))
    return Code.STANDBY_AFTER_FENCING(node=node, cause=event)


def _set_fence_record(draft: Draft, node: NodeName, noted: FenceRecord) -> None:
    draft.plan = replace(draft.plan, fences={**draft.plan.fences, node: noted})


def _was_requested(draft: Draft, node: NodeName, lease_id: LeaseId) -> bool:
    return any(
        request.kind == RequestKind.FENCE
        and request.node == node
        and request.incarnation == lease_id.incarnation
        for request, _ in draft.view.requests.values()
    )
