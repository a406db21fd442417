"""What fence devices have done to nodes, by all that this node has done and heard (rule 13).

Which stops had failed and are over: what was once said of a node must not outlive it (rule 13).

A word that is remembered and a plan may each be older than the other. Whichever said last that a
node has got rid of a group after all is right, until that node says again that it has not.

What this node has read and heard: records, other nodes' words; and which rights are out.

Nothing is decided here. Records of a lower version or revision than known are dropped, since a
ZooKeeper server that lags may answer a new session with older data (rule 25).

Who cannot get rid of a group: by its last word, or as the plan remembers it (rule 13).
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.engine.detector import Electorate, Liveness, Peer
from hamgr.model import records as rec
from hamgr.model.effects import Op
from hamgr.model.heartbeat import FenceWord, GroupWord, Heartbeat, Relay
from hamgr.model.records import UNPLANNED, Plan, Right
from hamgr.model.spec import ClusterSpec
from hamgr.model.timing import Timing, timing_faults
from hamgr.model.types import NEVER, NO_LIFE, Epoch, GroupName, Instant, Life, NodeName, SeatState


class Work(NamedTuple):
    """Who was last at a node's power: to cut it off, and to switch it on again after that."""

    by: NodeName
    incarnation: int
    """Of the one who was: its next one knows nothing of it."""
    life: Life
    """Which life of the node it was about."""
    is_over: bool = False


class FencedNodes:
    """The last life of each node that fencing ended, until the plan has it; and who is at it."""

    def __init__(self) -> None:
        self.ended: dict[NodeName, Life] = {}
        self.works: dict[NodeName, Work] = {}

    def hear(self, by: NodeName, incarnation: int, words: Collection[FenceWord]) -> None:
        """Take in all that a node says: what it does not speak of any more is over."""
        at_work = set()
        for word in words:
            if word.confirmed:
                self.end(word.node, word.life)
            if word.at_work:
                at_work.add(word.node)
                self.works[word.node] = Work(by, incarnation, word.life)
        for node, work in self.works.items():
            if node not in at_work and (work.by, work.incarnation) == (by, incarnation):
                self.works[node] = work._replace(is_over=True)

    def end(self, node: NodeName, life: Life) -> None:
        """Remember that a device has confirmed the end of a life."""
        self.ended[node] = max(self.ended.get(node, life), life)

    def has_ended(self, node: NodeName, life: Life) -> bool:
        """Tell whether a device has confirmed the end of this life."""
        return self.ended.get(node, NO_LIFE) >= life


class Freed:
    """The rights, by their epochs, that were stuck and are not any more."""

    def __init__(self) -> None:
        self._epochs: dict[GroupName, set[Epoch]] = {}

    def hear(self, before: GroupWord | None, word: GroupWord) -> None:
        """Take in what a node says of a group, after what it had said before."""
        if word.stuck:
            self._epochs.get(word.group, set()).discard(word.epoch)
        elif before is not None and before.stuck:
            self._epochs.setdefault(word.group, set()).add(before.epoch)

    def read(self, before: Plan | None, plan: Plan) -> None:
        """Take in a plan, after the one before it."""
        known = before.groups if before is not None else {}
        for name in dict.fromkeys((*known, *plan.groups)):
            was, now = known.get(name, UNPLANNED).stuck, plan.groups.get(name, UNPLANNED).stuck
            if was != now:
                epochs = self._epochs.setdefault(name, set())
                epochs.update(epoch for epoch in was if epoch not in now)
                epochs.difference_update(epoch for epoch in now if epoch not in was)

    def has(self, group: GroupName, epoch: Epoch) -> bool:
        """Tell whether a stop under this epoch had failed, and is over."""
        return epoch in self._epochs.get(group, ())


class SeatSeen(NamedTuple):
    """A seat as read: `since` when this very version is known here."""

    seat: rec.Seat
    version: int
    since: Instant


class Knowledge:
    """The facts that decisions on this node rest on."""

    def __init__(
        self,
        spec: ClusterSpec,
        node: NodeName,
        incarnation: int,
        now: Instant,
        cluster_id: str,
        revision: int,
        digest: str = "",
    ) -> None:
        self.spec, self.digest, self.configured_at, self.refused = spec, digest, now, ""
        self.node = node
        self.incarnation = incarnation
        self.started = now
        self.timing: Timing = spec.timing
        self.voters = rec.Voters(number=0, names=spec.voters)
        self.electorate = Electorate(spec.voters)
        """The voters that count now."""
        others = (one.name for one in spec.nodes if one.name != node)
        self.liveness = Liveness(node, incarnation, others, spec.timing, now)
        self.connected = self.missed = self.behind = False  # missed a later plan; behind for long
        self.cluster_id = cluster_id
        self.revision = revision
        """The highest plan revision ever known here, also in former lives."""
        self.root: rec.Root | None = None
        self.root_read = False
        self.leader: rec.Leader | None = None
        self.leader_version = -1
        self.leader_read = False
        self.plan: rec.Plan | None = None
        self.plan_version = -1
        self.plan_read = False
        self._unsafe_times = ""
        self.seats: dict[NodeName, SeatSeen] = {}
        self.versions: dict[str, int] = {}
        """Of all but requests as last read, believed or not; -1: not there (rule 25)."""
        self._contradicted, self._begins_anew = set[str](), False
        self._revision_read = 0
        """Of the plan as last read, believed or not: a server may lag, or have an old copy."""
        self.requests: dict[str, tuple[rec.Request, int]] = {}
        self._groups = {group.name for group in spec.groups}  # and those that there were
        self.epochs: dict[GroupName, Epoch] = {}
        """The greatest epoch heard in use, by group; our own included."""
        self.words: dict[GroupName, dict[NodeName, tuple[int, GroupWord]]] = {}
        """The newest word of a node on a group, with the incarnation that spoke."""
        self.fenced, self.freed = FencedNodes(), Freed()
        self.dones: dict[tuple[NodeName, GroupName], tuple[int, Epoch]] = {}

    def configure(self, spec: ClusterSpec, digest: str, refused: str, now: Instant) -> None:
        """Go by another file, or by the same though another one is applied (`refused`)."""
        self.spec, self.digest, self.configured_at, self.refused = spec, digest, now, refused
        self._groups |= {group.name for group in spec.groups}
        self._follow(now)

    def _follow(self, now: Instant) -> None:
        """Have for peers, with the lives known of them, whom the file names, and whatever it says
        who votes or has a right (rule 8)."""
        names = (
            *(node.name for node in self.spec.nodes),
            *self.voters.voting,
            *(right.node for group in self.planned.values() for right in group.rights),
        )
        self.liveness.follow(dict.fromkeys(name for name in names if name != self.node), now)
        for name, seen in self.seats.items():
            self.liveness.learn(name, seen.seat.life, now)

    @property
    def planned(self) -> dict[GroupName, rec.GroupPlan]:
        """The groups of the plan; none without a plan."""
        return self.plan.groups if self.plan is not None else {}

    @property
    def votes(self) -> bool:
        """Tell whether this node is a voter."""
        return self.node in self.voters.voting

    def unsound(self) -> str:
        """Say why ZooKeeper's data cannot be built on, or nothing if it can (rule 25)."""
        if not self.connected:
            return "not connected"
        if self._unsafe_times:
            return self._unsafe_times
        if self.foreign():
            return self.foreign()
        if not (self.root_read and self.plan_read and self.leader_read):
            return "not read yet"
        if self._revision_read < self.revision:
            return f"its plan has revision {self._revision_read}, and {self.revision} is known here"
        return ""

    def foreign(self) -> str:
        """Say why what ZooKeeper has is not this cluster's data, or nothing (rule 25)."""
        if not self.cluster_id or not self.root_read:
            return ""
        if self.root is None:
            return "the cluster's root record is missing"
        if self.cluster_id != self.root.cluster_id and self.cluster_id not in self.root.follows:
            return f"it carries cluster id {self.root.cluster_id}, ours is {self.cluster_id}"
        return ""

    def begins_anew(self) -> bool:
        """Tell once that everything must be read again: it is ours now, and was not before."""
        begins, self._begins_anew = self._begins_anew, False
        return begins

    def take(self, path: str, record: rec.Record | None, version: int, now: Instant) -> bool:
        """Take in a record that was read; True if it is news."""
        folder, _, name = path.partition("/")
        if folder != rec.REQUESTS:
            if path in self._contradicted and 0 <= version < self._believed(path):
                self.forget_records()
            self._contradicted.discard(path)
            self.versions[path] = version
        if path == rec.ROOT:
            return self._take_root(record)
        if self.foreign():
            return False
        if path == rec.LEADER:
            return self._take_leader(record, version, now)
        if path == rec.PLAN:
            return self._take_plan(record, version, now)
        if folder == rec.SEATS:
            return self._take_seat(name, record, version, now)
        if folder == rec.REQUESTS:
            return self._take_request(name, record, version)
        return False

    def _take_root(self, record: rec.Record | None) -> bool:
        assert record is None or isinstance(record, rec.Root)
        news = not self.root_read or self.root != record
        was_foreign = bool(self.foreign())
        self.root, self.root_read = record, True
        if record is not None and not self.foreign():
            if was_foreign or self.cluster_id in record.follows:
                self.forget_records()
            self.cluster_id = record.cluster_id
        return news

    def contradicted(self, ops: Iterable[Op]) -> None:
        """A write met other versions than known here: what is read next is the truth (rule 25).

        Else a lower version is of a server that lags; now it is of data that was restored.
        """
        self._contradicted |= {op.path for op in ops}

    def _believed(self, path: str) -> int:
        """Return the version of a record that decisions here rest on; -1: none."""
        seen = self.seats.get(path.removeprefix(f"{rec.SEATS}/"))
        return {rec.LEADER: self.leader_version, rec.PLAN: self.plan_version}.get(
            path, seen.version if seen is not None else -1
        )

    def forget_records(self) -> None:
        """Begin anew, as versions do with other data; the plan stays until a newer one is read."""
        self.leader, self.leader_version, self.plan_version = None, -1, -1
        self.leader_read = self.plan_read = False
        self.seats.clear()
        self.requests.clear()
        self._begins_anew = True

    def _take_leader(self, record: rec.Record | None, version: int, now: Instant) -> bool:
        assert record is None or isinstance(record, rec.Leader)
        if self.leader_read and record is not None and version < self.leader_version:
            return False
        news = not self.leader_read or self.leader != record
        self.leader, self.leader_version, self.leader_read = record, version, True
        if record is not None and record.node:
            self.liveness.learn(record.node, Life(record.incarnation, 0), now)
        return news

    def _take_plan(self, record: rec.Record | None, version: int, now: Instant) -> bool:
        assert record is None or isinstance(record, rec.Plan)
        self._revision_read = record.revision if record is not None else 0
        if record is not None and self.plan is not None and record.revision < self.plan.revision:
            self.plan_read = True
            return False
        self._unsafe_times = _unsafe(record)
        if self._unsafe_times:
            return False
        news = not self.plan_read or (record is not None and record != self.plan)
        self.plan_read = True
        if record is None:
            return news
        self.freed.read(self.plan, record)
        self.plan, self.plan_version = record, version
        # Before the first plan nothing was known of what can have been given.
        self.epochs = {
            group: epoch for group, epoch in self.epochs.items() if epoch <= self._given(group)
        }
        self._groups |= record.groups.keys()
        voted = self.votes
        if record.revision >= self.revision:
            self.revision = record.revision
            self.voters = record.voters
            self.electorate = Electorate(record.voters.names, record.voters.former)
            if record.times != self.timing:
                self.timing = record.times
                self.liveness.set_timing(record.times)
        rights = [right for group in record.groups.values() for right in group.rights]
        named = {self.node, *self.liveness.peers}.issuperset
        if not named((*self.voters.voting, *(right.node for right in rights))):
            self._follow(now)
        if self.votes and not voted:
            self.liveness.begin_voting(now)
        for right in rights:
            self.liveness.learn(right.node, right.life, now)
        return news

    def _take_seat(
        self, node: NodeName, record: rec.Record | None, version: int, now: Instant
    ) -> bool:
        assert record is None or isinstance(record, rec.Seat)
        seen = self.seats.get(node)
        if record is None:
            return self.seats.pop(node, None) is not None
        if seen is not None and version <= seen.version:
            return False
        self.seats[node] = SeatSeen(record, version, now)
        self.liveness.learn(node, record.life, now)
        return True

    def _take_request(self, name: str, record: rec.Record | None, version: int) -> bool:
        assert record is None or isinstance(record, rec.Request)
        if record is None:
            return self.requests.pop(name, None) is not None
        seen = self.requests.get(name)
        if seen is not None and version <= seen[1]:
            return False
        # The path is its name: whatever an operator's script wrote into the record.
        self.requests[name] = (replace(record, id=name), version)
        return True

    def hear(self, heartbeat: Heartbeat, ring: int, now: Instant) -> bool:
        """Take in a heartbeat and all it says; False if it is not news (rule 3)."""
        if not self.liveness.hear(heartbeat, ring, now):
            return False
        if not self.cluster_id:
            # An empty disk: the others know which cluster this is (rule 25).
            self.cluster_id = heartbeat.cluster
        for word in heartbeat.groups:
            if word.group in self._groups:
                words = self.words.setdefault(word.group, {})
                self.freed.hear(words.get(heartbeat.sender, (0, None))[1], word)
                words[heartbeat.sender] = (heartbeat.incarnation, word)
                self.heard_epoch(word.group, word.epoch)
                self._heard_done(heartbeat.sender, heartbeat.incarnation, word.group, word.done)
        for group, epoch in heartbeat.epochs:
            self.heard_epoch(group, epoch)
        self.fenced.hear(
            heartbeat.sender,
            heartbeat.incarnation,
            [one for one in heartbeat.fences if self.spec.node(one.node) is not None],
        )
        for relay in heartbeat.relays:
            if relay.group in self._groups and relay.node in self.liveness.peers:
                self._heard_done(relay.node, relay.incarnation, relay.group, relay.done)
        return True

    def is_drained(self) -> bool:
        """Tell whether this node is in standby, as far as a plan says so."""
        return self.plan is None or self.node in self.plan.standby

    def is_fenced(self, node: NodeName, life: Life) -> bool:
        """Tell whether a fence device has confirmed the end of this life of a node."""
        noted = self.plan.fences.get(node) if self.plan is not None else None
        return (noted is not None and noted.life >= life) or self.fenced.has_ended(node, life)

    def heard_epoch(self, group: GroupName, epoch: Epoch) -> None:
        """Remember an epoch heard in use, our own included, unless nobody can have given it."""
        if group in self._groups and self.epochs.get(group, 0) < epoch <= self._given(group):
            self.epochs[group] = epoch

    def _given(self, group: GroupName) -> Epoch:
        """Return an epoch beyond all that can have been given, two rebuilds ahead of our plan."""
        top = self.plan.groups.get(group, rec.UNPLANNED).top_epoch if self.plan else NEVER
        return top + 2 * rec.EPOCHS_SKIPPED

    def _heard_done(self, node: NodeName, incarnation: int, group: GroupName, done: Epoch) -> None:
        self.dones[node, group] = max(self.dones.get((node, group), (0, 0)), (incarnation, done))

    def word(self, right: rec.Right, group: GroupName) -> GroupWord | None:
        """Return the newest word of a right's own incarnation on a group."""
        incarnation, word = self.words.get(group, {}).get(right.node, (0, None))
        return word if word is not None and incarnation == right.incarnation else None

    def relays(self) -> tuple[Relay, ...]:
        """Return the `done` of others that the plan waits for (rule 12)."""
        found = []
        for name, group in self.planned.items():
            for right in group.rights:
                incarnation, done = self.dones.get((right.node, name), (0, 0))
                if (
                    right.node != self.node
                    and incarnation == right.incarnation
                    and (done >= right.epoch)
                ):
                    found.append(Relay(right.node, incarnation, name, done))
        return tuple(found)

    def said_done(self, right: rec.Right, group: GroupName, aloud: bool = False) -> bool:
        """Tell whether a right's own incarnation said `done` for it; `aloud`: in that very word.

        A later incarnation that is heard has said it for all before: it cleaned up before its
        first heartbeat (rule 21).
        """
        peer = self.liveness.peers.get(right.node)
        if (
            peer is not None
            and peer.heartbeat is not None
            and (peer.heartbeat.incarnation > right.incarnation)
        ):
            return True
        incarnation, done = self.dones.get((right.node, group), (0, 0))
        return (not aloud and self._lapsed_idle(peer, right, group)) or (
            incarnation == right.incarnation and done >= right.epoch
        )

    def _lapsed_idle(self, peer: Peer | None, right: rec.Right, group: GroupName) -> bool:
        """Tell whether a right's own round is heard lapsed, with nothing of the group active.

        A lapse is final (rule 4), also for rights that its node has yet to read.
        """
        said = peer.heartbeat if peer is not None else None
        if peer is None or said is None or not said.lapsed or said.life != right.life:
            return False
        word = said.word(group)
        return peer.hearing.is_whole and (word is None or word.epoch == 0)

    def blocked(self, node: NodeName, life: Life, now: Instant) -> tuple[NodeName, ...]:
        """Return the accusers if this life is blocked in our own view (rule 9), or nothing."""
        accusers = self.liveness.accusers(node, life, now)
        return accusers if self.electorate.blocks(node, accusers) else ()

    def is_gone(self, node: NodeName, now: Instant) -> bool:
        """Tell whether a node's seat has said dead or left for `detection`."""
        seen = self.seats.get(node)
        return (
            seen is not None
            and seen.seat.state in (SeatState.DEAD, SeatState.LEFT)
            and now - seen.since >= self.timing.detection
        )

    def voters_left(self, now: Instant) -> list[NodeName]:
        """Return the voters whose seats are not dead or left."""
        return [name for name in self.voters.names if not self.is_gone(name, now)]

    def stopped_by_seat(self, right: rec.Right) -> bool:
        """Tell whether a right's node has verified, by its seat alone, that nothing runs any more.

        A round is claimed only with nothing exclusive active (rule 5), an incarnation begins only
        when its leftovers are gone (rule 21), and `left` is written when all has stopped.
        """
        seen = self.seats.get(right.node)
        return seen is not None and (
            seen.seat.life > right.life
            or (seen.seat.life == right.life and seen.seat.state is SeatState.LEFT)
        )


def _unsafe(plan: rec.Plan | None) -> str:
    """Say why a plan's times cannot be used: no agent wrote them."""
    faults = timing_faults(plan.times) if plan is not None else []
    return f"its plan has unsafe times: {faults[0][1]}" if faults else ""


def is_over(right: Right, group: GroupName, knowledge: Knowledge) -> bool:
    """Tell whether nothing runs under a right any more: by its node's word, its seat or a fence."""
    return (
        knowledge.said_done(right, group)
        or knowledge.stopped_by_seat(right)
        or knowledge.is_fenced(right.node, right.life)
    )


def is_stuck(right: Right, group: GroupName, knowledge: Knowledge) -> bool:
    """Tell whether a right's node cannot get rid of a group, by its last word or the plan."""
    if knowledge.freed.has(group, right.epoch):
        return False
    word = knowledge.word(right, group)
    return (word is not None and word.stuck and word.epoch == right.epoch) or (
        right.epoch in knowledge.planned.get(group, UNPLANNED).stuck
    )


def said_down(node: NodeName, life: Life, knowledge: Knowledge, *, done: bool = False) -> bool:
    """Tell whether an operator has said that a life of a node is down (`hamgr fence --confirm`);
    `done`: also nobody who voted heard it."""
    for request, _ in knowledge.requests.values():
        if request.kind != "down" or request.node != node or request.state == "refused":
            continue
        if life <= (request.incarnation, request.round) or (
            request.state != "done" and not done and life.incarnation <= request.incarnation
        ):
            return True
    return False


def without_right(group: GroupName, knowledge: Knowledge, now: Instant) -> tuple[Right, ...]:
    """Return the former rights of nodes that are heard to be unable to get rid of a group, and that
    the plan took for stopped: it names them no more.

    Of a silent one the leader may not have heard that. It counts until somebody has been active
    since: whoever that was has waited for it.
    """
    plan = knowledge.planned.get(group, UNPLANNED)
    found = []
    for node, (incarnation, word) in knowledge.words.get(group, {}).items():
        peer = knowledge.liveness.peers.get(node)
        if (
            not word.stuck
            or peer is None
            or peer.known.incarnation != incarnation
            or any(right.epoch == word.epoch for right in (*plan.rights, *plan.unverified))
        ):
            continue
        counts = not knowledge.freed.has(group, word.epoch) and (
            knowledge.liveness.is_heard(node, now)
            or (
                knowledge.epochs.get(group, 0) <= word.epoch
                and not said_down(node, peer.known, knowledge, done=True)
            )
        )
        if counts and not knowledge.is_fenced(node, peer.known):
            found.append(
                Right(node=node, incarnation=incarnation, round=peer.known.round, epoch=word.epoch)
            )
    return tuple(found)
