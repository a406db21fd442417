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
from hamgr.engine.view import Knowledge, SeatSeen
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.records import UNPLANNED, seat_path
from hamgr.model.types import NEVER, Instant, Life, NodeName, SeatState

OwnHeartbeat = Callable[[Instant], Heartbeat]
"""What this node says of itself at an instant."""


class Election:
    """Judges the present leader."""

    def __init__(self, knowledge: Knowledge) -> None:
        self._knowledge = knowledge
        self._problem: tuple[str, Instant] = ("", NEVER)
        """What is wrong with the leader, and since when."""
        self._confirmed_down_since: Instant = NEVER
        self.wake: Instant = NEVER
        """When the answer may be another one without any event."""

    def why(self, own: OwnHeartbeat, now: Instant) -> str:
        """Say why the leader record may be taken, or nothing."""
        self.wake = NEVER
        knowledge = self._knowledge
        leader = knowledge.leader
        if leader is None or not leader.node:
            return self._no_leader(now)
        seen = knowledge.seats.get(leader.node)
        if seen is None:
            missing = seat_path(leader.node) in knowledge.versions
            return f"{leader.node} has no seat" if missing else ""
        life = max(seen.seat.life, Life(leader.incarnation, 0))  # a seat of before it led is old
        if seen.seat.life == life and seen.seat.state in (SeatState.DEAD, SeatState.LEFT):
            return f"the seat of {leader.node} says {seen.seat.state.value}"
        if life.incarnation != leader.incarnation:
            return f"{leader.node} has begun another life"
        if self._holds_zk_lease(seen, now) and not self._misses_eligible_node(
            leader.node, own, now
        ):
            return ""
        # Where few voters are left, the dead ones alone may block anybody: hear for oneself too.
        if not knowledge.liveness.is_heard(leader.node, now) and (
            evicting_voters(knowledge, leader.node, life, now)
        ):
            return f"{leader.node} is blocked"
        return self._confirmed_down(leader.node, now) or self._after_failure_timeout(
            self._lacks_zookeeper(leader.node, now)
            or self._stop_failed_on_leader(leader.node, own, now),
            now,
        )

    def _no_leader(self, now: Instant) -> str:
        """Whoever hears no majority would give the record up again, and takes it only where an
        operator waits for an answer."""
        knowledge = self._knowledge
        asked = any(request.state == "open" for request, _ in knowledge.requests.values())
        if not asked and not is_majority_reachable(knowledge, now):
            return ""
        return "there was none" if knowledge.leader is None else "the record was vacant"

    def _holds_zk_lease(self, seen: SeatSeen, now: Instant) -> bool:
        """Tell whether a leader's seat is renewed, where we have no majority without it: with the
        link between two cut, each is blocked for the other, and each would take the lead in turn.
        """
        knowledge = self._knowledge
        abandoned = zk_lease_expiry(seen, knowledge)
        if now >= abandoned or (
            len(knowledge.voters_left(now)) > 2 and is_majority_reachable(knowledge, now)
        ):
            return False
        self.wake = min(self.wake, abandoned)
        return True

    def _misses_eligible_node(self, leader: NodeName, own: OwnHeartbeat, now: Instant) -> bool:
        """Tell whether a leader has no group, and leaves to nobody one that we could have: it does
        not hear that."""
        knowledge = self._knowledge
        if knowledge.is_drained() or any(
            right.node == leader for group in knowledge.planned.values() for right in group.rights
        ):
            return False
        said = own(now)
        words = {
            spec.name: said.word(spec.name)
            for spec in knowledge.spec.groups
            if knowledge.node in spec.nodes
            and not spec.everywhere
            and knowledge.planned.get(spec.name, UNPLANNED).holder is None
        }
        return any(word is not None and word.fit for word in words.values())

    def _confirmed_down(self, leader: NodeName, now: Instant) -> str:
        """Say that all who are silent are down by an operator's word, the leader among them, which
        has not answered him (rule 15)."""
        silent, said = unreachable_and_confirmed_down(self._knowledge, now)
        if leader not in silent or not silent <= said:
            self._confirmed_down_since = NEVER
            return ""
        self._confirmed_down_since = min(self._confirmed_down_since, now)
        due = self._confirmed_down_since + zk_lease_wait(self._knowledge.timing)
        self.wake = min(self.wake, due)
        return f"{leader} is down by an operator's word" if now >= due else ""

    def _after_failure_timeout(self, fault: str, now: Instant) -> str:
        """Return what is wrong with the leader once that has been so for `detection`."""
        if self._problem[0] != fault:
            self._problem = fault, now
        due = self._problem[1] + self._knowledge.timing.detection
        if fault and now < due:
            self.wake = min(self.wake, due)
        return fault if now >= due else ""

    def _lacks_zookeeper(self, leader: NodeName, now: Instant) -> str:
        """Say that the leader, by its own word, lacks ZooKeeper."""
        said = self._knowledge.liveness.says(leader, now)  # a silent one may have changed its mind
        return f"{leader} cannot use ZooKeeper" if said is not None and not said.sound else ""

    def _stop_failed_on_leader(self, leader: NodeName, own: OwnHeartbeat, now: Instant) -> str:
        """Say that the leader cannot get rid of a group, and names nobody who would cut it off and
        take over, since it does not hear the one that we know (rule 15)."""
        knowledge = self._knowledge
        if not knowledge.liveness.is_heard(leader, now) or not any(
            leader in device.nodes for device in knowledge.spec.devices
        ):
            return ""
        kept = [
            spec
            for spec in knowledge.spec.groups
            if (group := knowledge.planned.get(spec.name, UNPLANNED)).stuck
            and group.heir is None
            and group.holder is not None
            and group.holder.node == leader
            and group.holder.epoch in group.stuck
        ]
        if not kept or any(word.stuck for word in own(now).groups):
            return ""

        def says(node: NodeName) -> Heartbeat | None:
            return own(now) if node == knowledge.node else knowledge.liveness.says(node, now)

        standby = knowledge.plan.standby if knowledge.plan is not None else ()
        for spec in kept:
            for node in spec.nodes:
                said = None if node == leader else says(node)
                if (
                    said is not None
                    and (leader in knowledge.liveness.accusers(node, said.life, now))
                    and not node_ineligibility(node, knowledge, says, standby)
                    and (not reported_ineligibility(said.word(spec.name)))
                ):
                    return f"{leader} cannot get rid of {spec.name}, and does not hear {node}"
        return ""


def peer_has_newer_config(knowledge: Knowledge, now: Instant) -> bool:
    """Tell whether the applied configuration cannot be used here, and a voter that could lead has
    it: we would plan nothing of what is new in it (rule 15)."""
    return bool(knowledge.refused) and any(
        said.config == knowledge.refused
        and said.sound
        and not said.lapsed
        and said.sender in knowledge.voters.names
        for said in knowledge.liveness.heard(now)
    )


def is_majority_reachable(knowledge: Knowledge, now: Instant) -> bool:
    """Tell whether we hear a majority of the voters that are left, ourselves counted; where these
    are two it is always so."""
    names = knowledge.voters_left(now)
    heard = sum(knowledge.liveness.is_heard(name, now) for name in names)
    return len(names) <= 2 or heard >= majority(names)


def unreachable_and_confirmed_down(
    knowledge: Knowledge, now: Instant
) -> tuple[set[NodeName], set[NodeName]]:
    """Return the voters that are left and not heard, and whom operators say to be down just now."""
    silent = {
        name
        for name in knowledge.voters_left(now)
        if name != knowledge.node and not knowledge.liveness.is_heard(name, now)
    }
    return silent, {
        request.node
        for request, _ in knowledge.requests.values()
        if request.kind == "down"
        and request.state == "open"
        and request.node in knowledge.seats
        and knowledge.seats[request.node].seat.incarnation <= request.incarnation
    }
