"""To whom this node speaks (rule 1), and who needs that, or still has to hear it (rule 21).

When heartbeats are due: once an interval, with the holder's, and at once as an answer.

What this node says: the heartbeat, and which heartbeats of others it credits (rules 1, 2).
"""

from msgspec.structs import replace

from hamgr.engine.controller import GroupController
from hamgr.engine.detector import Liveness, Peer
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
from hamgr.engine.lease import HOLDING, SeatKeeper
from hamgr.engine.view import Knowledge
from hamgr.model.effects import SendHeartbeat
from hamgr.model.heartbeat import WHY_MAX, Accusation, Echo, GroupWord, Heartbeat, Speech
from hamgr.model.records import UNPLANNED, Plan
from hamgr.model.types import Duration, Epoch, GroupName, Instant, Maintenance, NodeName


def receivers(knowledge: Knowledge) -> list[NodeName]:
    """Return all others; in a sparse cluster, one without a vote has voters and partners only."""
    others = list(knowledge.liveness.peers)
    if not knowledge.spec.is_sparse or knowledge.votes:
        return others
    wanted = {*knowledge.voters.voting, *partners(knowledge)}
    return [node for node in others if node in wanted]


def partners(knowledge: Knowledge) -> set[NodeName]:
    """Return who has rights in groups in which we have some (rule 12), or which those require, or
    which require those (rule 10)."""
    planned = knowledge.planned
    ours = [name for name, group in planned.items() if own_grants(knowledge, group)]
    near = dict.fromkeys(ours)
    for spec in knowledge.spec.groups if ours else ():
        if spec.name in ours:
            near |= dict.fromkeys(spec.requires)
        elif any(name in ours for name in spec.requires):
            near[spec.name] = None
    return {right.node for name in near for right in planned.get(name, UNPLANNED).rights}


def is_awaited(knowledge: Knowledge, now: Instant) -> bool:
    """Tell whether an heir of ours is still to take over, so that we may not leave yet."""
    for name, group in knowledge.planned.items():
        holder, heir = group.holder, group.heir
        if holder is None or heir is None or holder not in own_grants(knowledge, group):
            continue
        word = knowledge.word(heir, name)
        if (word is None or word.epoch != heir.epoch) and (
            knowledge.liveness.is_heard(heir.node, now)
        ):
            return True
    return False


def can_spare_none(knowledge: Knowledge, peer: Heartbeat, now: Instant) -> bool:
    """Tell whether a peer needs every voter that we hear, or by its word each that credits it.

    Both (PROTOCOL: Times): by its word alone, nodes flapped in the lab at 20 ms.
    """
    names, backers = knowledge.electorate.names, (peer.sender, *peer.credits)
    heard = sum(knowledge.liveness.is_heard(name, now) for name in names)
    return min(heard, sum(name in backers for name in names)) <= knowledge.electorate.majority


ON_A_CLAIM = ("claimed", "settling")


class Beat:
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

    def follow(self, now: Instant, interval: Duration) -> bool:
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

    def pass_by(self, now: Instant, interval: Duration) -> None:
        """Take in that the next one is sent now."""
        late = now - self.next
        self.next += interval * (1 + late // interval) + self._patience
        self._last, self._patience = now, 0


def wants_answer(heartbeat: Heartbeat, plan: Plan | None, own: NodeName) -> bool:
    """Tell whether a sender is answered at once: who has a right, or is about to need credits.

    So short a lease rests on fresh credits (PROTOCOL: Times). An heir needs none of its holder's
    (`own`; none while heartbeats are lost): it has to go on without them, when that is silent.
    """
    pairs = (
        (one.holder and one.holder.node, one.heir and one.heir.node)
        for one in (plan.groups.values() if plan is not None else ())
    )
    return heartbeat.seat in ON_A_CLAIM or any(
        holder == heartbeat.sender or (heir == heartbeat.sender and holder != own)
        for holder, heir in pairs
    )


def sets_beat(node: NodeName, plan: Plan | None) -> bool:
    """Tell whether we beat with a node: the first by name of those that hold a group."""
    holders = [group.holder.node for group in plan.groups.values() if group.holder] if plan else []
    return node == min(holders, default="")


class Voice:
    """Composes heartbeats; remembers only their numbers, and the attributes of this node."""

    def __init__(
        self, knowledge: Knowledge, seat: SeatKeeper, controller: GroupController, version: str
    ) -> None:
        self._knowledge = knowledge
        self._seat = seat
        self._groups, self._fencing = controller.groups, controller.fencing
        self.attributes = NodeAttributes(knowledge, controller.groups)
        self._version = version
        self._sequences: dict[NodeName, int] = {}
        self.leaving = False
        self._room_for = knowledge.liveness.peers
        self._speech, self._briefly = Speech(self._names()), Speech(self._names(), odd=True)
        self._said: list[Heartbeat] = []
        """What the next heartbeats say; empty: to be composed anew."""
        self._brief = self._said
        """The same for who does not vote, and will not credit anybody: without epochs."""
        self.lateness: Duration = 0
        """The worst lateness of our own loop in the last second."""

    def _names(self) -> tuple[NodeName, ...]:
        return (self._knowledge.node, *self._knowledge.liveness.peers)

    def credits(self, peer: Peer, now: Instant) -> bool:
        """Tell whether the newest heartbeat of a peer is credited (rule 2)."""
        heartbeat = peer.heartbeat
        if (
            heartbeat is None
            or heartbeat.lapsed
            or heartbeat.round == 0
            or not peer.hearing.is_whole
        ):
            return False
        knowledge = self._knowledge
        if (
            not knowledge.votes
            or peer.accused >= heartbeat.life
            or (not self._seat.holds(now) or not knowledge.liveness.knows(peer, now))
        ):
            return False
        return all(
            word.epoch == 0 or word.epoch >= knowledge.epochs.get(word.group, 0)
            for word in heartbeat.groups
        )

    def reconsider(self) -> None:
        """Compose anew what is said next: something may have changed since."""
        self._said = []

    def heartbeats(
        self, to: list[NodeName], now: Instant, *, answer: bool = False
    ) -> list[SendHeartbeat]:
        """Return the next heartbeat to each of these peers: one body, an echo for each.

        An answer is there for its echo: of a body in parts it is the first.
        """
        held, liveness = self._seat.lease.creditors(now), self._knowledge.liveness
        if not self._said or self._said[0].credits != held:
            if self._room_for is not liveness.peers:
                self._room_for = liveness.peers
                self._speech.configure(self._names())
                self._briefly.configure(self._names())
            own = self.own(now)
            self._said = self._speech.split(own)
            self._brief = self._briefly.split(replace(own, epochs=()))
        sent = []
        for node in to:
            peer = liveness.peers[node]
            self._sequences[node] = sequence = self._sequences.get(node, 0) + 1
            echo, misses = peer.echo, liveness.misses(peer, now)
            if echo is not None:
                echo = Echo(echo.incarnation, echo.round, echo.sent, self.credits(peer, now))
            for part in self._said if node in self._knowledge.voters.voting else self._brief:
                sent.append(
                    SendHeartbeat(
                        to=node,
                        heartbeat=replace(
                            part,
                            sequence=sequence,
                            sent=now,
                            echo=echo,
                            answer=answer,
                            misses=misses,
                        ),
                    )
                )
                if answer:
                    break
        return sent

    def own(self, now: Instant) -> Heartbeat:
        """Return what we say of ourselves: a leader judges itself by the same words."""
        knowledge, seat = self._knowledge, self._seat
        return Heartbeat(
            cluster=knowledge.cluster_id,
            sender=knowledge.node,
            incarnation=knowledge.incarnation,
            round=seat.round,
            sequence=0,
            sent=now,
            answer=False,
            seat=seat.standing.value,
            lapsed=not seat.holds(now),
            lease=seat.lease.length,
            voters=knowledge.voters.number,
            revision=knowledge.plan.revision if knowledge.plan else 0,
            lateness=self.lateness,
            echo=None,
            groups=self._words(now),
            accusations=standing_accusations(knowledge.liveness) if knowledge.votes else (),
            relays=knowledge.relays() if knowledge.votes else (),
            credits=seat.lease.creditors(now),
            epochs=self._epochs(),
            config=knowledge.digest,
            version=self._version,
            scars=self.scars(now),
            sound=not knowledge.unsound(),
            leaving=self.leaving,
            fences=self._fencing.reports(),
            clears=has_orphans(self._groups),
        )

    def _words(self, now: Instant) -> tuple[GroupWord, ...]:
        return tuple(
            word
            for rights in self._groups.values()
            if (word := self._word(rights, now)) is not None
        )

    def _word(self, rights: ManagedGroup, now: Instant) -> GroupWord | None:
        note_progress(rights, now)
        local, why = rights.local, rights.ineligibility(now)
        plan = self._knowledge.plan
        group = plan.groups.get(rights.name) if plan is not None else None
        found = unexpected_instance(local)
        unsearched = (
            group is not None and group.maintenance is Maintenance.ON and (is_probe_pending(local))
        )
        speaks = (
            local.is_active
            or rights.released
            or why
            or rights.score
            or local.spec.everywhere
            or found
            or unsearched
        )
        if not speaks and (group is None or not own_grants(self._knowledge, group)):
            return None
        heir = group.heir if group is not None and not local.is_active else None
        waits = rights.wait_reason or (
            heir is not None
            and heir.node == self._knowledge.node
            and (would_wait(local.spec, self._groups, self._knowledge.spec))
        )
        return GroupWord(
            rights.name,
            local.epoch,
            rights.released,
            not why,
            local.armed and not rights.keeping,
            rights.is_up(),
            is_last_resort_only(rights, now),
            rights.score,
            (found or _in_words(rights, why, now)).encode()[:WHY_MAX].decode(errors="ignore"),
            bool(waits) or unsearched,
            bool(local.stop_failure),
            is_replica_starting(rights),
        )

    def _epochs(self) -> tuple[tuple[GroupName, Epoch], ...]:
        """Epochs in use, by a voter for one that has just started: it has forgotten them (rule 2).

        Those under which we are active ourselves stand in our words.
        """
        groups = self._groups
        epochs = self._knowledge.epochs.items() if self._knowledge.votes else ()
        return tuple(
            (name, epoch)
            for name, epoch in epochs
            if name not in groups or groups[name].local.epoch != epoch
        )

    def scars(self, now: Instant) -> tuple[NodeName, ...]:
        """Return the voters that accuse our present round and yet hear us (rule 19)."""
        knowledge = self._knowledge
        if self._seat.standing not in HOLDING:
            return ()
        found = knowledge.liveness.accusers(knowledge.node, self._seat.life, now)
        return tuple(name for name in found if name in knowledge.voters.names)


def standing_accusations(liveness: Liveness) -> tuple[Accusation, ...]:
    """Return our accusations of lives that have not ended."""
    return tuple(
        Accusation(peer.node, *peer.accused) for peer in liveness.peers.values() if peer.is_accused
    )


def _in_words(rights: ManagedGroup, why: str, now: Instant) -> str:
    """What keeps a group down now counts before what made this node unfit for it."""
    is_kept_down = rights.local.stop_failure or rights.stop_wait
    return group_problem(rights, now) if is_kept_down or not why else why
