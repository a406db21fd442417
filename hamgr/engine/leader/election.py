"""When a voter may take the leader record (rule 15)."""

from collections.abc import Callable

from hamgr.engine.detector import majority
from hamgr.engine.leader.inputs import (
    evicting_voters,
    node_ineligibility,
    reported_ineligibility,
    zk_lease_expiry,
    zk_lease_wait,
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
)

OwnHeartbeat = Callable[[Instant], Heartbeat]
"""What this node says of itself at an instant."""


class Election:
    """Judges the present leader."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._problem: tuple[Reason | None, Instant] = (None, NEVER)
        """What is wrong with the leader, and since when."""
        self._confirmed_down_since: Instant = NEVER
        self.wake: Instant = NEVER
        """When the answer may be another one without any event."""

    def reason(self, own: OwnHeartbeat, now: Instant) -> Reason | None:
        """Say why the leader record may be taken, or nothing."""
        self.wake = NEVER
        view = self._view
        leader = view.leader
        if leader is None or not leader.node:
            return self._no_leader(now)
        seen = view.members.get(leader.node)
        if seen is None:
            missing = member_path(leader.node) in view.records.versions
            return Code.LEADER_NO_RECORD(node=leader.node) if missing else None
        lease_id = max(
            seen.record.lease_id, LeaseId(leader.incarnation, 0)
        )  # a seat of before it led is old
        if seen.record.lease_id == lease_id and seen.record.state in (
            MemberState.DEAD,
            MemberState.LEFT,
        ):
            code = Code.LEADER_DEAD if seen.record.state is MemberState.DEAD else Code.LEADER_LEFT
            return code(node=leader.node)
        if lease_id.incarnation != leader.incarnation:
            return Code.LEADER_RESTARTED(node=leader.node)
        if self._holds_zk_lease(seen, now) and not self._misses_eligible_node(
            leader.node, own, now
        ):
            return None
        # Where few voters are left, the dead ones alone may block anybody: hear for oneself too.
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
        """Whoever hears no majority would give the record up again, and takes it only where an
        operator waits for an answer."""
        view = self._view
        asked = any(request.state == RequestState.OPEN for request, _ in view.requests.values())
        if not asked and not is_majority_reachable(view, now):
            return None
        return Code.FIRST_LEADER() if view.leader is None else Code.NO_LEADER()

    def _holds_zk_lease(self, seen: KnownMember, now: Instant) -> bool:
        """Tell whether a leader's seat is renewed, where we have no majority without it: with the
        link between two cut, each is blocked for the other, and each would take the lead in turn.
        """
        view = self._view
        abandoned = zk_lease_expiry(seen, view)
        if now >= abandoned or (
            len(view.remaining_voters(now)) > 2 and is_majority_reachable(view, now)
        ):
            return False
        self.wake = min(self.wake, abandoned)
        return True

    def _misses_eligible_node(self, leader: NodeName, own: OwnHeartbeat, now: Instant) -> bool:
        """Tell whether a leader has no group, and leaves to nobody one that we could have: it does
        not hear that."""
        view = self._view
        if view.is_standby() or any(
            grant.node == leader for group in view.planned.values() for grant in group.grants
        ):
            return False
        said = own(now)
        words = {
            spec.name: said.report(spec.name)
            for spec in view.spec.groups
            if view.node in spec.nodes
            and not spec.clone
            and view.planned.get(spec.name, UNPLANNED).holder is None
        }
        return any(word is not None and word.eligible for word in words.values())

    def _confirmed_down(self, leader: NodeName, now: Instant) -> Reason | None:
        """Say that all who are silent are down by an operator's word, the leader among them, which
        has not answered him (rule 15)."""
        silent, said = unreachable_and_confirmed_down(self._view, now)
        if leader not in silent or not silent <= said:
            self._confirmed_down_since = NEVER
            return None
        self._confirmed_down_since = min(self._confirmed_down_since, now)
        due = self._confirmed_down_since + zk_lease_wait(self._view.timing)
        self.wake = min(self.wake, due)
        return Code.LEADER_CONFIRMED_DOWN(node=leader) if now >= due else None

    def _after_failure_timeout(self, fault: Reason | None, now: Instant) -> Reason | None:
        """Return what is wrong with the leader once that has been so for `detection`."""
        if self._problem[0] != fault:
            self._problem = fault, now
        due = self._problem[1] + self._view.timing.failure_timeout
        if fault and now < due:
            self.wake = min(self.wake, due)
        return fault if now >= due else None

    def _lacks_zookeeper(self, leader: NodeName, now: Instant) -> Reason | None:
        """Say that the leader, by its own word, lacks ZooKeeper."""
        said = self._view.detector.last_heartbeat(
            leader, now
        )  # a silent one may have changed its mind
        if said is None or said.zk_usable:
            return None
        return Code.LEADER_NO_ZOOKEEPER(node=leader)

    def _stop_failed_on_leader(
        self, leader: NodeName, own: OwnHeartbeat, now: Instant
    ) -> Reason | None:
        """Say that the leader cannot get rid of a group, and names nobody who would cut it off and
        take over, since it does not hear the one that we know (rule 15)."""
        view = self._view
        if not view.detector.is_reachable(leader, now) or not any(
            leader in device.nodes for device in view.spec.devices
        ):
            return None
        kept = [
            spec
            for spec in view.spec.groups
            if (group := view.planned.get(spec.name, UNPLANNED)).stop_failed
            and group.successor is None
            and group.holder is not None
            and group.holder.node == leader
            and group.holder.epoch in group.stop_failed
        ]
        if not kept or any(word.stop_failed for word in own(now).groups):
            return None

        def says(node: NodeName) -> Heartbeat | None:
            return own(now) if node == view.node else view.detector.last_heartbeat(node, now)

        standby = view.plan.standby if view.plan is not None else ()
        for spec in kept:
            for node in spec.nodes:
                said = None if node == leader else says(node)
                if (
                    said is not None
                    and (leader in view.detector.suspecters(node, said.lease_id, now))
                    and not node_ineligibility(node, view, says, standby)
                    and (not reported_ineligibility(said.report(spec.name)))
                ):
                    return Code.LEADER_STOP_FAILED(node=leader, group=spec.name, peer=node)
        return None


def peer_has_newer_config(view: ClusterView, now: Instant) -> bool:
    """Tell whether the applied configuration cannot be used here, and a voter that could lead has
    it: we would plan nothing of what is new in it (rule 15)."""
    return bool(view.refused) and any(
        said.config == view.refused
        and said.zk_usable
        and not said.expired
        and said.sender in view.voters.names
        for said in view.detector.reachable_heartbeats(now)
    )


def is_majority_reachable(view: ClusterView, now: Instant) -> bool:
    """Tell whether we hear a majority of the voters that are left, ourselves counted; where these
    are two it is always so."""
    names = view.remaining_voters(now)
    heard = sum(view.detector.is_reachable(name, now) for name in names)
    return len(names) <= 2 or heard >= majority(names)


def unreachable_and_confirmed_down(
    view: ClusterView, now: Instant
) -> tuple[set[NodeName], set[NodeName]]:
    """Return the voters that are left and not heard, and whom operators say to be down just now."""
    silent = {
        name
        for name in view.remaining_voters(now)
        if name != view.node and not view.detector.is_reachable(name, now)
    }
    return silent, {
        request.node
        for request, _ in view.requests.values()
        if request.kind == RequestKind.CONFIRM_DOWN
        and request.state == RequestState.OPEN
        and request.node in view.members
        and view.members[request.node].record.incarnation <= request.incarnation
    }
