"""To whom this node speaks (rule 1), and who needs that, or still has to hear it (rule 21).

When heartbeats are due: once an interval, with the holder's, and at once as an answer.

What this node says: the heartbeat, and which heartbeats of others it credits (rules 1, 2).
"""

from msgspec.structs import replace

from hamgr.engine.controller import GroupController
from hamgr.engine.detector import FailureDetector, Peer
from hamgr.engine.eligibility import (
    NodeAttributes,
    group_problem,
    has_orphans,
    is_last_resort_only,
    is_probe_pending,
    is_replica_starting,
    note_progress,
    unexpected_instance,
    would_wait,
)
from hamgr.engine.grants import ManagedGroup, own_grants
from hamgr.engine.lease import LeaseManager
from hamgr.engine.view import ClusterView
from hamgr.model.effects import SendHeartbeat
from hamgr.model.heartbeat import REASON_MAX, Echo, Fragmenter, GroupReport, Heartbeat, Suspicion
from hamgr.model.reasons import Reason, truncate
from hamgr.model.records import UNPLANNED, Plan
from hamgr.model.types import (
    LEASED_STATES,
    Duration,
    Epoch,
    GroupName,
    Instant,
    Maintenance,
    NodeName,
)


def recipients(view: ClusterView) -> list[NodeName]:
    """Return all others; in a sparse cluster, one without a vote has voters and partners only."""
    others = list(view.detector.peers)
    if not view.spec.is_sparse or view.is_voter:
        return others
    wanted = {*view.voters.voting, *partners(view)}
    return [node for node in others if node in wanted]


def partners(view: ClusterView) -> set[NodeName]:
    """Return who has rights in groups in which we have some (rule 12), or which those require, or
    which require those (rule 10)."""
    planned = view.planned
    ours = [name for name, group in planned.items() if own_grants(view, group)]
    near = dict.fromkeys(ours)
    for spec in view.spec.groups if ours else ():
        if spec.name in ours:
            near |= dict.fromkeys(spec.start_after)
        elif any(name in ours for name in spec.start_after):
            near[spec.name] = None
    return {grant.node for name in near for grant in planned.get(name, UNPLANNED).grants}


def is_awaited(view: ClusterView, now: Instant) -> bool:
    """Tell whether an heir of ours is still to take over, so that we may not leave yet."""
    for name, group in view.planned.items():
        holder, successor = group.holder, group.successor
        if holder is None or successor is None or holder not in own_grants(view, group):
            continue
        word = view.report(successor, name)
        if (word is None or word.epoch != successor.epoch) and (
            view.detector.is_reachable(successor.node, now)
        ):
            return True
    return False


def needs_every_acker(view: ClusterView, peer: Heartbeat, now: Instant) -> bool:
    """Tell whether a peer needs every voter that we hear, or by its word each that credits it.

    Both (PROTOCOL: Times): by its word alone, nodes flapped in the lab at 20 ms.
    """
    names, backers = view.quorum.names, (peer.sender, *peer.ackers)
    heard = sum(view.detector.is_reachable(name, now) for name in names)
    return min(heard, sum(name in backers for name in names)) <= view.quorum.majority


ZK_LEASE_STATES = ("zk-lease", "settling")


class HeartbeatTimer:
    """The rhythm of one node.

    Theory. A voter answers a holder's heartbeat at once. If it beats at that very moment, its own
    heartbeat is the answer: one datagram and one wake-up less at either end. So it falls in with
    the holder, and waits a little longer for the next one than the holder does, to hear that first.
    Its heartbeats are half an interval apart at least: a holder between them is answered.
    """

    def __init__(self, now: Instant) -> None:
        self.next: Instant = now
        self._last: Instant = now
        self._patience: Duration = 0

    def synchronize(self, now: Instant, interval: Duration) -> bool:
        """Take in that a holder beats; tell whether our own is due with it, or drawn nearer."""
        since = now - self._last
        follows = since >= interval // 2
        if follows:
            self.next, self._patience = now, interval // 16
        elif since >= interval // 8:
            self.next = min(self.next, now + interval // 2)
        else:
            self.next = now + interval + interval // 16
        return follows

    def advance(self, now: Instant, interval: Duration) -> None:
        """Take in that the next one is sent now."""
        late = now - self.next
        self.next += interval * (1 + late // interval) + self._patience
        self._last, self._patience = now, 0


def needs_reply(heartbeat: Heartbeat, plan: Plan | None, own: NodeName) -> bool:
    """Tell whether a sender is answered at once: who has a right, or is about to need credits.

    So short a lease rests on fresh credits (PROTOCOL: Times). An heir needs none of its holder's
    (`own`; none while heartbeats are lost): it has to go on without them, when that is silent.
    """
    pairs = (
        (one.holder and one.holder.node, one.successor and one.successor.node)
        for one in (plan.groups.values() if plan is not None else ())
    )
    return heartbeat.lease_state in ZK_LEASE_STATES or any(
        holder == heartbeat.sender or (successor == heartbeat.sender and holder != own)
        for holder, successor in pairs
    )


def is_timing_source(node: NodeName, plan: Plan | None) -> bool:
    """Tell whether we beat with a node: the first by name of those that hold a group."""
    holders = [group.holder.node for group in plan.groups.values() if group.holder] if plan else []
    return node == min(holders, default="")


class HeartbeatBuilder:
    """Composes heartbeats; remembers only their numbers, and the attributes of this node."""

    def __init__(
        self,
        view: ClusterView,
        lease_manager: LeaseManager,
        controller: GroupController,
        version: str,
    ) -> None:
        self._view = view
        self._lease_manager = lease_manager
        self._groups, self._fencing = controller.groups, controller.fencing
        self.attributes = NodeAttributes(view, controller.groups)
        self._version = version
        self._sequences: dict[NodeName, int] = {}
        self.shutting_down = False
        self._room_for = view.detector.peers
        self._speech, self._briefly = (
            Fragmenter(self._names()),
            Fragmenter(self._names(), odd_ids=True),
        )
        self._said: list[Heartbeat] = []
        """What the next heartbeats say; empty: to be composed anew."""
        self._brief = self._said
        """The same for who does not vote, and will not credit anybody: without epochs."""
        self.lateness: Duration = 0
        """The worst lateness of our own loop in the last second."""

    def _names(self) -> tuple[NodeName, ...]:
        return (self._view.node, *self._view.detector.peers)

    def acks_heartbeat(self, peer: Peer, now: Instant) -> bool:
        """Tell whether the newest heartbeat of a peer is credited (rule 2)."""
        heartbeat = peer.heartbeat
        if (
            heartbeat is None
            or heartbeat.expired
            or heartbeat.generation == 0
            or not peer.reassembler.is_complete
        ):
            return False
        view = self._view
        if (
            not view.is_voter
            or peer.suspected >= heartbeat.lease_id
            or (not self._lease_manager.is_valid(now) or not view.detector.may_ack(peer, now))
        ):
            return False
        return all(
            word.epoch == 0 or word.epoch >= view.groups.epochs.get(word.group, 0)
            for word in heartbeat.groups
        )

    def invalidate(self) -> None:
        """Compose anew what is said next: something may have changed since."""
        self._said = []

    def build(
        self, to: list[NodeName], now: Instant, *, is_reply: bool = False
    ) -> list[SendHeartbeat]:
        """Return the next heartbeat to each of these peers: one body, an echo for each.

        An answer is there for its echo: of a body in parts it is the first.
        """
        held, detector = self._lease_manager.lease.ackers(now), self._view.detector
        if not self._said or self._said[0].ackers != held:
            if self._room_for is not detector.peers:
                self._room_for = detector.peers
                self._speech.configure(self._names())
                self._briefly.configure(self._names())
            own = self.own(now)
            self._said = self._speech.split(own)
            self._brief = self._briefly.split(replace(own, epochs=()))
        sent = []
        for node in to:
            peer = detector.peers[node]
            self._sequences[node] = sequence = self._sequences.get(node, 0) + 1
            echo, misses = peer.echo, detector.misses(peer, now)
            if echo is not None:
                echo = Echo(
                    echo.incarnation, echo.generation, echo.sent, self.acks_heartbeat(peer, now)
                )
            for part in self._said if node in self._view.voters.voting else self._brief:
                sent.append(
                    SendHeartbeat(
                        to=node,
                        heartbeat=replace(
                            part,
                            sequence=sequence,
                            sent=now,
                            echo=echo,
                            is_reply=is_reply,
                            misses=misses,
                        ),
                    )
                )
                if is_reply:
                    break
        return sent

    def own(self, now: Instant) -> Heartbeat:
        """Return what we say of ourselves: a leader judges itself by the same words."""
        view, lease_manager = self._view, self._lease_manager
        return Heartbeat(
            cluster=view.records.cluster_id,
            sender=view.node,
            incarnation=view.incarnation,
            generation=lease_manager.generation,
            sequence=0,
            sent=now,
            is_reply=False,
            lease_state=lease_manager.state.value,
            expired=not lease_manager.is_valid(now),
            lease=lease_manager.lease.length,
            voters=view.voters.number,
            revision=view.plan.revision if view.plan else 0,
            lateness=self.lateness,
            echo=None,
            groups=self._words(now),
            suspicions=current_suspicions(view.detector) if view.is_voter else (),
            relays=view.relays() if view.is_voter else (),
            ackers=lease_manager.lease.ackers(now),
            epochs=self._epochs(),
            config=view.digest,
            version=self._version,
            stale_suspicions=self.stale_suspicions(now),
            zk_usable=not view.zk_problem(),
            shutting_down=self.shutting_down,
            fences=self._fencing.reports(),
            has_orphans=has_orphans(self._groups),
        )

    def _words(self, now: Instant) -> tuple[GroupReport, ...]:
        return tuple(
            word
            for rights in self._groups.values()
            if (word := self._word(rights, now)) is not None
        )

    def _word(self, rights: ManagedGroup, now: Instant) -> GroupReport | None:
        note_progress(rights, now)
        local, reason = rights.local, rights.ineligibility(now)
        plan = self._view.plan
        group = plan.groups.get(rights.name) if plan is not None else None
        found = unexpected_instance(local)
        unsearched = (
            group is not None and group.maintenance is Maintenance.ON and (is_probe_pending(local))
        )
        speaks = (
            local.is_active
            or rights.released
            or reason
            or rights.score
            or local.spec.clone
            or found
            or unsearched
        )
        if not speaks and (group is None or not own_grants(self._view, group)):
            return None
        successor = group.successor if group is not None and not local.is_active else None
        waits = rights.wait_reason or (
            successor is not None
            and successor.node == self._view.node
            and (would_wait(local.spec, self._groups, self._view.spec))
        )
        reported = found or _in_words(rights, reason, now)
        return GroupReport(
            rights.name,
            local.epoch,
            rights.released,
            not reason,
            local.armed and not rights.keeping,
            rights.is_up(),
            is_last_resort_only(rights, now),
            rights.score,
            truncate(reported, REASON_MAX) if reported else None,
            bool(waits) or unsearched,
            bool(local.stop_failure),
            is_replica_starting(rights),
        )

    def _epochs(self) -> tuple[tuple[GroupName, Epoch], ...]:
        """Epochs in use, by a voter for one that has just started: it has forgotten them (rule 2).

        Those under which we are active ourselves stand in our words.
        """
        groups = self._groups
        epochs = self._view.groups.epochs.items() if self._view.is_voter else ()
        return tuple(
            (name, epoch)
            for name, epoch in epochs
            if name not in groups or groups[name].local.epoch != epoch
        )

    def stale_suspicions(self, now: Instant) -> tuple[NodeName, ...]:
        """Return the voters that accuse our present round and yet hear us (rule 19)."""
        view = self._view
        if self._lease_manager.state not in LEASED_STATES:
            return ()
        found = view.detector.suspecters(view.node, self._lease_manager.lease_id, now)
        return tuple(name for name in found if name in view.voters.names)


def current_suspicions(detector: FailureDetector) -> tuple[Suspicion, ...]:
    """Return our accusations of lives that have not ended."""
    return tuple(
        Suspicion(peer.node, *peer.suspected)
        for peer in detector.peers.values()
        if peer.is_suspected
    )


def _in_words(rights: ManagedGroup, reason: Reason | None, now: Instant) -> Reason | None:
    """What keeps a group down now counts before what made this node unfit for it."""
    is_kept_down = rights.local.stop_failure or rights.stop_wait
    return group_problem(rights, now) if is_kept_down or not reason else reason
