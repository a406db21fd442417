"""The conditions under which a voter may take the leader record (rule 15)."""

from collections.abc import Callable

from hamgr.engine.leader.inputs import (
    evicting_voters,
    node_ineligibility,
    reported_ineligibility,
    zk_lease_expiry,
)
from hamgr.engine.record_cache import KnownMember
from hamgr.engine.view import ClusterView
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, member_path
from hamgr.model.types import (
    NEVER,
    Instant,
    LeaseId,
    MemberState,
    NodeName,
    RequestKind,
    RequestState,
    majority,
)

OwnHeartbeat = Callable[[Instant], Heartbeat]
"""Returns this node's own heartbeat for the given time."""


class Election:
    """Decides whether this node may become leader in place of the current leader."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._problem: tuple[Reason | None, Instant] = (None, NEVER)
        """The leader's current problem, and when it was first observed."""
        self._confirmed_down_since: Instant = NEVER
        self.wake: Instant = NEVER
        """When the result of `reason` can change even if no event occurs."""

    def reason(self, own: OwnHeartbeat, now: Instant) -> Reason | None:
        """Return why this node may become the leader now, or None if it may not."""
        self.wake = NEVER
        view = self._view
        leader = view.leader
        if leader is None or not leader.node:
            return self._no_leader(now)
        member = view.members.get(leader.node)
        if member is None:
            missing = member_path(leader.node) in view.records.versions
            return Code.LEADER_NO_RECORD(node=leader.node) if missing else None
        # Ignore a member record that is older than the incarnation that became leader.
        lease_id = max(member.record.lease_id, LeaseId(leader.incarnation, 0))
        if member.record.lease_id == lease_id and member.record.state in (
            MemberState.DEAD,
            MemberState.LEFT,
        ):
            code = Code.LEADER_DEAD if member.record.state is MemberState.DEAD else Code.LEADER_LEFT
            return code(node=leader.node)
        if lease_id.incarnation != leader.incarnation:
            return Code.LEADER_RESTARTED(node=leader.node)
        if self._holds_zk_lease(member, now) and not self._misses_eligible_node(
            leader.node, own, now
        ):
            return None
        # If few voters remain, the dead voters alone can evict a node. Therefore also require that
        # the leader is unreachable from this node.
        if not view.detector.is_reachable(leader.node, now) and (
            evicting_voters(view, leader.node, lease_id, now)
        ):
            return Code.LEADER_EVICTED(node=leader.node)
        return self._confirmed_down(leader.node, now) or self._after_failure_timeout(
            self._lacks_zookeeper(leader.node, now)
            or self._stop_failed_on_leader(leader.node, own, now),
            now,
        )

    def _no_leader(self, now: Instant) -> Reason | None:
        """Return why this node may become leader while the cluster has none, or None.

        A node that reaches no majority would have to resign again, so it becomes leader only to
        answer an open operator request (protocol rule 15.2).
        """
        view = self._view
        has_open_request = any(
            request.state == RequestState.OPEN for request, _ in view.requests.values()
        )
        if not has_open_request and not is_majority_reachable(view, now):
            return None
        return Code.FIRST_LEADER() if view.leader is None else Code.NO_LEADER()

    def _holds_zk_lease(self, member: KnownMember, now: Instant) -> bool:
        """Return whether the leader must not be replaced, as it renews its lease in ZooKeeper.

        This applies only if at most two voters remain or this node reaches no majority (protocol
        rule 15.8). If the link between two voters fails, each suspects the other, and they would
        otherwise replace each other as leader in turn.
        """
        view = self._view
        expiry = zk_lease_expiry(member, view)
        if now >= expiry or (
            len(view.remaining_voters(now)) > 2 and is_majority_reachable(view, now)
        ):
            return False
        self.wake = min(self.wake, expiry)
        return True

    def _misses_eligible_node(self, leader: NodeName, own: OwnHeartbeat, now: Instant) -> bool:
        """Return whether the leader leaves a group unassigned although this node could run it.

        This counts only if the leader has no group assigned to itself. It indicates that the leader
        does not receive this node's heartbeats (protocol rule 15.8).
        """
        view = self._view
        if view.is_standby() or any(
            grant.node == leader for group in view.planned.values() for grant in group.grants
        ):
            return False
        heartbeat = own(now)
        reports = {
            spec.name: heartbeat.report(spec.name)
            for spec in view.spec.groups
            if view.node in spec.nodes
            and not spec.clone
            and view.planned.get(spec.name, UNPLANNED).holder is None
            and view.planned.get(spec.name, UNPLANNED).stop is None
        }
        return any(report is not None and report.eligible for report in reports.values())

    def _confirmed_down(self, leader: NodeName, now: Instant) -> Reason | None:
        """Return a reason to replace the leader if an operator has confirmed it down, or None.

        The operator must have confirmed all unreachable voters, and the leader must have left the
        request unanswered for longer than a lease in ZooKeeper lasts (protocol rule 15.6).
        """
        unreachable, confirmed = unreachable_and_confirmed_down(self._view, now)
        if leader not in unreachable or not unreachable <= confirmed:
            self._confirmed_down_since = NEVER
            return None
        self._confirmed_down_since = min(self._confirmed_down_since, now)
        timing = self._view.timing
        member = self._view.members.get(leader)
        wait = member.record.lease_wait(timing) if member else timing.lease_ttl
        due = self._confirmed_down_since + wait
        self.wake = min(self.wake, due)
        return Code.LEADER_CONFIRMED_DOWN(node=leader) if now >= due else None

    def _after_failure_timeout(self, problem: Reason | None, now: Instant) -> Reason | None:
        """Return `problem`, a reason to replace the leader, once it has lasted a failure timeout.

        Return None until then.
        """
        if self._problem[0] != problem:
            self._problem = problem, now
        due = self._problem[1] + self._view.timing.failure_timeout
        if problem and now < due:
            self.wake = min(self.wake, due)
        return problem if now >= due else None

    def _lacks_zookeeper(self, leader: NodeName, now: Instant) -> Reason | None:
        """Return a reason to replace the leader if it reports that it cannot use ZooKeeper.

        Otherwise return None (protocol rule 15.5).
        """
        # The last report of an unreachable leader is ignored, because it may be outdated.
        heartbeat = self._view.detector.last_heartbeat(leader, now)
        if heartbeat is None or heartbeat.zk_usable:
            return None
        return Code.LEADER_NO_ZOOKEEPER(node=leader)

    def _stop_failed_on_leader(
        self, leader: NodeName, own: OwnHeartbeat, now: Instant
    ) -> Reason | None:
        """Return a reason to replace the leader if a group failed to stop on it, or None.

        This applies if the group has no successor, the leader can be fenced, and this node reaches
        an eligible node that the leader suspects. A new leader can then let that node fence the old
        leader and take over (protocol rule 15.7).
        """
        view = self._view
        if not view.detector.is_reachable(leader, now) or not any(
            leader in device.nodes for device in view.spec.devices
        ):
            return None
        failed_groups = [
            spec
            for spec in view.spec.groups
            if (group := view.planned.get(spec.name, UNPLANNED)).stop_failed
            and group.successor is None
            and group.holder is not None
            and group.holder.node == leader
            and group.holder.epoch in group.stop_failed
        ]
        if not failed_groups or any(report.stop_failed for report in own(now).groups):
            return None

        def heartbeat_of(node: NodeName) -> Heartbeat | None:
            return own(now) if node == view.node else view.detector.last_heartbeat(node, now)

        standby = view.plan.standby if view.plan is not None else ()
        for spec in failed_groups:
            for node in spec.nodes:
                heartbeat = None if node == leader else heartbeat_of(node)
                if (
                    heartbeat is not None
                    and (leader in view.detector.suspecters(node, heartbeat.lease_id, now))
                    and not node_ineligibility(node, view, heartbeat_of, standby)
                    and (not reported_ineligibility(heartbeat.report(spec.name)))
                ):
                    return Code.LEADER_STOP_FAILED(node=leader, group=spec.name, peer=node)
        return None


def peer_has_newer_config(view: ClusterView, now: Instant) -> bool:
    """Return whether this node rejected the applied configuration but another voter uses it.

    The other voter must be able to lead. This node should then not lead, because its plans would
    ignore the configuration change (rule 15.10).
    """
    return bool(view.refused) and any(
        heartbeat.config == view.refused
        and heartbeat.zk_usable
        and not heartbeat.expired
        and heartbeat.sender in view.voters.names
        for heartbeat in view.detector.reachable_heartbeats(now)
    )


def is_majority_reachable(view: ClusterView, now: Instant) -> bool:
    """Return whether this node reaches a majority of the voters that have not died or left.

    This node counts itself. The result is always True if at most two voters remain.
    """
    names = view.remaining_voters(now)
    reachable = sum(view.detector.is_reachable(name, now) for name in names)
    return len(names) <= 2 or reachable >= majority(names)


def unreachable_and_confirmed_down(
    view: ClusterView, now: Instant
) -> tuple[set[NodeName], set[NodeName]]:
    """Return two sets: the unreachable voters, and the nodes that an operator declares down.

    The first omits voters that are known to have died or left. The second comes from open requests,
    ignoring those made before the node's agent last restarted.
    """
    unreachable = {
        name
        for name in view.remaining_voters(now)
        if name != view.node and not view.detector.is_reachable(name, now)
    }
    return unreachable, {
        request.node
        for request, _ in view.requests.values()
        if request.kind == RequestKind.CONFIRM_DOWN
        and request.state == RequestState.OPEN
        and request.node in view.members
        and view.members[request.node].record.incarnation <= request.incarnation
    }
