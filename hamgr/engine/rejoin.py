"""When a node may end its generation voluntarily, and when it must wait before it rejoins.

A voter sends no acks between the end of one generation and ZooKeeper's confirmation of the next.
`RejoinPolicy` ensures that this gap does not cost an active node its majority (rules 18.13, 19.3).
`PriorityDelay` decides which of two partitioned voters rejoins first (rule 5.4).
"""

from hamgr.engine.view import ClusterView, is_confirmed_down, is_stop_confirmed
from hamgr.model.effects import Log
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.reasons import Code
from hamgr.model.records import UNPLANNED
from hamgr.model.types import MILLISECOND, NEVER, Instant, LeaseState, MemberState, NodeName

REJOIN_PAUSE_TIMEOUTS = 10
"""A node refutes stale suspicions at most once in this many `failure_timeout` periods."""


class RejoinPolicy:
    """Decides when a node that runs no groups may voluntarily give up its valid lease."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._suspected_since: Instant = NEVER
        self._not_before: Instant = 0

    def may_refute(self, suspecters: tuple[NodeName, ...], now: Instant) -> bool:
        """Return whether to rejoin with a new lease now, so that `suspecters` trust this node
        again.

        These voters still suspect this node although they reach it again. One network fault often
        leaves several voters in this position, and they rejoin in the order of the voter list. Each
        waits at most one `failure_timeout` per predecessor, because a predecessor may be unable to
        rejoin. A True result starts a pause before the next rejoin (protocol rule 19.2).
        """
        if not suspecters:
            self._suspected_since = NEVER
            return False
        self._suspected_since = min(self._suspected_since, now)
        view = self._view
        timeout = view.timing.failure_timeout
        voters = view.voters.names
        predecessors = voters[: voters.index(view.node)] if view.node in voters else ()
        is_own_turn = now >= self._suspected_since + len(predecessors) * timeout or not any(
            self._needs_to_refute(name, now) for name in predecessors
        )
        if now < self._not_before or view.zk_problem():
            return False
        if not is_own_turn or not self.are_acks_dispensable(now):
            return False
        self._suspected_since = NEVER
        self._not_before = now + REJOIN_PAUSE_TIMEOUTS * timeout
        return True

    def _needs_to_refute(self, node: NodeName, now: Instant) -> bool:
        """Return whether a peer is reachable and runs no groups, but is suspected."""
        detector = self._view.detector
        heartbeat = detector.last_heartbeat(node, now)
        return (
            heartbeat is not None
            and not any(report.epoch for report in heartbeat.groups)
            and bool(detector.suspecters(node, heartbeat.lease_id, now))
        )

    def may_expire_without_rejoining(self, now: Instant) -> bool:
        """Return whether a node without ZooKeeper may give up its lease (protocol rule 18.13).

        The node cannot get a new lease and stops voting, so the other voters must keep a majority
        even after one more failure. If a group has long been down or peers use a newer voter set,
        it is enough that no node that runs a group needs this node's vote.
        """
        view = self._view
        if view.plan_lag.blocks_group or any(
            heartbeat.voters > view.voters.number
            for heartbeat in view.detector.reachable_heartbeats(now)
        ):
            return self.are_acks_dispensable(now)
        voters_with_lease = [
            name
            for name in view.voters.names
            if name != view.node
            and (heartbeat := view.detector.last_heartbeat(name, now)) is not None
            and not heartbeat.expired
        ]
        return len(voters_with_lease) > view.quorum.majority

    def are_acks_dispensable(self, now: Instant) -> bool:
        """Return whether every peer that runs a group can keep its lease without this node's vote.

        A vote is an acknowledgement of the peer's heartbeats.
        """
        view = self._view
        return not view.is_voter or all(
            view.quorum.is_majority(self._other_ackers(heartbeat))
            for heartbeat in view.detector.reachable_heartbeats(now)
            if not heartbeat.expired
            and heartbeat.lease_state != LeaseState.ZK_LEASE.value
            and any(report.epoch and report.armed for report in heartbeat.groups)
        )

    def _other_ackers(self, heartbeat: Heartbeat) -> set[NodeName]:
        """Return the nodes that would still support the lease of a heartbeat's sender.

        These are the sender and the voters that acknowledge its heartbeats, except this node and
        voters that have lost their own lease or are shutting down.
        """
        ackers = {heartbeat.sender}
        for name in heartbeat.ackers:
            peer = self._view.detector.peers.get(name)
            if peer is None:
                continue
            last = peer.heartbeat
            if last is None or not (last.expired or last.shutting_down):
                ackers.add(name)
        return ackers


class PriorityDelay:
    """Delays this node's rejoin if the only other voter holds groups of higher priority.

    Both voters lose their leases in a partition, and the first to acquire a ZooKeeper lease wins.
    The node with more groups to stop would usually lose. Pacemaker's `priority-fencing-delay`
    addresses the same race.
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self.peer: NodeName = ""
        """The voter for which this node is waiting. Empty if it may acquire a ZooKeeper lease."""
        self.until: Instant = NEVER

    def update(self, joining: bool, now: Instant) -> list[Log]:
        """Start, continue or end the wait that lets a higher-priority peer get a new lease first.

        Returns a log entry when the wait starts. `joining` is true if this node has no lease and is
        ready to acquire one.
        """
        other = self._other_voter() if joining else ""
        if not other or self._needs_no_delay(other, now) or not self._has_higher_priority(other):
            self.peer = ""
            self.until = NEVER
            return []
        if self.until == NEVER:
            delay = self._view.spec.priority_delay
            self.peer = other
            self.until = now + delay
            return [
                Log(
                    reason=Code.PRIORITY_DELAY(peer=other, wait_ms=delay // MILLISECOND),
                    node=self._view.node,
                )
            ]
        if now >= self.until:
            self.peer = ""
        return []

    def _other_voter(self) -> NodeName:
        """Return the other of exactly two voters if `priority_delay` is set, otherwise ""."""
        view = self._view
        voters = self._view.voters.names
        if not view.spec.priority_delay or len(voters) != 2 or view.node not in voters:
            return ""
        return next(name for name in voters if name != view.node)

    def _needs_no_delay(self, node: NodeName, now: Instant) -> bool:
        """Return whether a peer already has a lease or is known to be down."""
        view = self._view
        peer = self._view.detector.peers.get(node)
        if peer is None or is_confirmed_down(node, peer.known, view):
            return True
        member = view.members.get(node)
        # `zk-lease` proves no lease, because a fallback may have come too late (rule 20.5).
        if member is not None and member.record.state in (MemberState.DEAD, MemberState.LEFT):
            return True
        return (
            peer.heartbeat is not None
            and not peer.heartbeat.expired
            and peer.last_seen_at is not None
            and now < peer.last_seen_at + view.timing.interval * 3 // 2
        )

    def _has_higher_priority(self, node: NodeName) -> bool:
        """Return whether a peer's running groups have a higher total priority than this node's."""
        view = self._view
        total = {node: 0, view.node: 0}
        for group in view.spec.groups:
            grant = view.planned.get(group.name, UNPLANNED).holder
            if (
                grant is not None
                and grant.node in total
                and not is_stop_confirmed(grant, group.name, view)
            ):
                total[grant.node] += group.priority
        return total[node] > total[view.node]
