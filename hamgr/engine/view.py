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

from hamgr.engine.detector import FailureDetector, Peer, Quorum
from hamgr.model import records as rec
from hamgr.model.effects import Op
from hamgr.model.heartbeat import FenceReport, GroupReport, Heartbeat, Relay
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, Grant, Plan
from hamgr.model.spec import ClusterSpec
from hamgr.model.timing import Timing, timing_violations
from hamgr.model.types import (
    NEVER,
    NO_LEASE_ID,
    Epoch,
    GroupName,
    Instant,
    LeaseId,
    MemberState,
    NodeName,
)


class FenceOperation(NamedTuple):
    """Who was last at a node's power: to cut it off, and to switch it on again after that."""

    by: NodeName
    incarnation: int
    """Of the one who was: its next one knows nothing of it."""
    lease_id: LeaseId
    """Which life of the node it was about."""
    finished: bool = False


class FenceTracker:
    """The last life of each node that fencing ended, until the plan has it; and who is at it."""

    def __init__(self) -> None:
        self.ended: dict[NodeName, LeaseId] = {}
        self.operations: dict[NodeName, FenceOperation] = {}

    def hear(self, by: NodeName, incarnation: int, words: Collection[FenceReport]) -> None:
        """Take in all that a node says: what it does not speak of any more is over."""
        at_work = set()
        for word in words:
            if word.confirmed:
                self.end(word.node, word.lease_id)
            if word.in_progress:
                at_work.add(word.node)
                self.operations[word.node] = FenceOperation(by, incarnation, word.lease_id)
        for node, work in self.operations.items():
            if node not in at_work and (work.by, work.incarnation) == (by, incarnation):
                self.operations[node] = work._replace(finished=True)

    def end(self, node: NodeName, lease_id: LeaseId) -> None:
        """Remember that a device has confirmed the end of a life."""
        self.ended[node] = max(self.ended.get(node, lease_id), lease_id)

    def has_ended(self, node: NodeName, lease_id: LeaseId) -> bool:
        """Tell whether a device has confirmed the end of this life."""
        return self.ended.get(node, NO_LEASE_ID) >= lease_id


class Freed:
    """The rights, by their epochs, that were stuck and are not any more."""

    def __init__(self) -> None:
        self._epochs: dict[GroupName, set[Epoch]] = {}

    def hear(self, before: GroupReport | None, word: GroupReport) -> None:
        """Take in what a node says of a group, after what it had said before."""
        if word.stop_failed:
            self._epochs.get(word.group, set()).discard(word.epoch)
        elif before is not None and before.stop_failed:
            self._epochs.setdefault(word.group, set()).add(before.epoch)

    def read(self, before: Plan | None, plan: Plan) -> None:
        """Take in a plan, after the one before it."""
        known = before.groups if before is not None else {}
        for name in dict.fromkeys((*known, *plan.groups)):
            was, now = (
                known.get(name, UNPLANNED).stop_failed,
                plan.groups.get(name, UNPLANNED).stop_failed,
            )
            if was != now:
                epochs = self._epochs.setdefault(name, set())
                epochs.update(epoch for epoch in was if epoch not in now)
                epochs.difference_update(epoch for epoch in now if epoch not in was)

    def has(self, group: GroupName, epoch: Epoch) -> bool:
        """Tell whether a stop under this epoch had failed, and is over."""
        return epoch in self._epochs.get(group, ())


class KnownMember(NamedTuple):
    """A seat as read: `since` when this very version is known here."""

    record: rec.MemberRecord
    version: int
    since: Instant


class ClusterView:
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
        self.quorum = Quorum(spec.voters)
        """The voters that count now."""
        others = (one.name for one in spec.nodes if one.name != node)
        self.detector = FailureDetector(node, incarnation, others, spec.timing, now)
        self.connected = self.missed_plan = self.is_behind = (
            False  # missed a later plan; behind for long
        )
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
        self._unsafe_times: Reason | None = None
        self.members: dict[NodeName, KnownMember] = {}
        self.versions: dict[str, int] = {}
        """Of all but requests as last read, believed or not; -1: not there (rule 25)."""
        self._contradicted, self._begins_anew = set[str](), False
        self._revision_read = 0
        """Of the plan as last read, believed or not: a server may lag, or have an old copy."""
        self.requests: dict[str, tuple[rec.Request, int]] = {}
        self._groups = {group.name for group in spec.groups}  # and those that there were
        self.epochs: dict[GroupName, Epoch] = {}
        """The greatest epoch heard in use, by group; our own included."""
        self.reports: dict[GroupName, dict[NodeName, tuple[int, GroupReport]]] = {}
        """The newest word of a node on a group, with the incarnation that spoke."""
        self.fenced, self.freed = FenceTracker(), Freed()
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
            *(grant.node for group in self.planned.values() for grant in group.grants),
        )
        self.detector.set_peers(dict.fromkeys(name for name in names if name != self.node), now)
        for name, seen in self.members.items():
            self.detector.learn(name, seen.record.lease_id, now)

    @property
    def planned(self) -> dict[GroupName, rec.GroupPlan]:
        """The groups of the plan; none without a plan."""
        return self.plan.groups if self.plan is not None else {}

    @property
    def is_voter(self) -> bool:
        """Tell whether this node is a voter."""
        return self.node in self.voters.voting

    def zk_problem(self) -> Reason | None:
        """Say why ZooKeeper's data cannot be built on, or nothing if it can (rule 25)."""
        if not self.connected:
            return Code.ZK_DISCONNECTED()
        if self._unsafe_times:
            return self._unsafe_times
        if self.foreign_reason():
            return self.foreign_reason()
        if not (self.root_read and self.plan_read and self.leader_read):
            return Code.ZK_NOT_READ()
        if self._revision_read < self.revision:
            return Code.ZK_PLAN_OUTDATED(stored=self._revision_read, known=self.revision)
        return None

    def foreign_reason(self) -> Reason | None:
        """Say why what ZooKeeper has is not this cluster's data, or nothing (rule 25)."""
        if not self.cluster_id or not self.root_read:
            return None
        if self.root is None:
            return Code.ZK_ROOT_MISSING()
        if self.cluster_id != self.root.cluster_id and self.cluster_id not in self.root.follows:
            return Code.ZK_OTHER_CLUSTER(stored=self.root.cluster_id, known=self.cluster_id)
        return None

    def begins_anew(self) -> bool:
        """Tell once that everything must be read again: it is ours now, and was not before."""
        begins, self._begins_anew = self._begins_anew, False
        return begins

    def apply_record(
        self, path: str, record: rec.Record | None, version: int, now: Instant
    ) -> bool:
        """Take in a record that was read; True if it is news."""
        folder, _, name = path.partition("/")
        if folder != rec.REQUESTS:
            if path in self._contradicted and 0 <= version < self._believed(path):
                self.forget_records()
            self._contradicted.discard(path)
            self.versions[path] = version
        if path == rec.ROOT:
            return self._take_root(record)
        if self.foreign_reason():
            return False
        if path == rec.LEADER:
            return self._take_leader(record, version, now)
        if path == rec.PLAN:
            return self._take_plan(record, version, now)
        if folder == rec.MEMBERS:
            return self._take_seat(name, record, version, now)
        if folder == rec.REQUESTS:
            return self._take_request(name, record, version)
        return False

    def _take_root(self, record: rec.Record | None) -> bool:
        assert record is None or isinstance(record, rec.Root)
        news = not self.root_read or self.root != record
        was_foreign = bool(self.foreign_reason())
        self.root, self.root_read = record, True
        if record is not None and not self.foreign_reason():
            if was_foreign or self.cluster_id in record.follows:
                self.forget_records()
            self.cluster_id = record.cluster_id
        return news

    def note_conflict(self, ops: Iterable[Op]) -> None:
        """A write met other versions than known here: what is read next is the truth (rule 25).

        Else a lower version is of a server that lags; now it is of data that was restored.
        """
        self._contradicted |= {op.path for op in ops}

    def _believed(self, path: str) -> int:
        """Return the version of a record that decisions here rest on; -1: none."""
        seen = self.members.get(path.removeprefix(f"{rec.MEMBERS}/"))
        return {rec.LEADER: self.leader_version, rec.PLAN: self.plan_version}.get(
            path, seen.version if seen is not None else -1
        )

    def forget_records(self) -> None:
        """Begin anew, as versions do with other data; the plan stays until a newer one is read."""
        self.leader, self.leader_version, self.plan_version = None, -1, -1
        self.leader_read = self.plan_read = False
        self.members.clear()
        self.requests.clear()
        self._begins_anew = True

    def _take_leader(self, record: rec.Record | None, version: int, now: Instant) -> bool:
        assert record is None or isinstance(record, rec.Leader)
        if self.leader_read and record is not None and version < self.leader_version:
            return False
        news = not self.leader_read or self.leader != record
        self.leader, self.leader_version, self.leader_read = record, version, True
        if record is not None and record.node:
            self.detector.learn(record.node, LeaseId(record.incarnation, 0), now)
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
        voted = self.is_voter
        if record.revision >= self.revision:
            self.revision = record.revision
            self.voters = record.voters
            self.quorum = Quorum(record.voters.names, record.voters.outgoing)
            if record.times != self.timing:
                self.timing = record.times
                self.detector.set_timing(record.times)
        rights = [grant for group in record.groups.values() for grant in group.grants]
        named = {self.node, *self.detector.peers}.issuperset
        if not named((*self.voters.voting, *(grant.node for grant in rights))):
            self._follow(now)
        if self.is_voter and not voted:
            self.detector.begin_voting(now)
        for grant in rights:
            self.detector.learn(grant.node, grant.lease_id, now)
        return news

    def _take_seat(
        self, node: NodeName, record: rec.Record | None, version: int, now: Instant
    ) -> bool:
        assert record is None or isinstance(record, rec.MemberRecord)
        seen = self.members.get(node)
        if record is None:
            return self.members.pop(node, None) is not None
        if seen is not None and version <= seen.version:
            return False
        self.members[node] = KnownMember(record, version, now)
        self.detector.learn(node, record.lease_id, now)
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

    def receive(self, heartbeat: Heartbeat, ring: int, now: Instant) -> bool:
        """Take in a heartbeat and all it says; False if it is not news (rule 3)."""
        if not self.detector.receive(heartbeat, ring, now):
            return False
        if not self.cluster_id:
            # An empty disk: the others know which cluster this is (rule 25).
            self.cluster_id = heartbeat.cluster
        for word in heartbeat.groups:
            if word.group in self._groups:
                words = self.reports.setdefault(word.group, {})
                self.freed.hear(words.get(heartbeat.sender, (0, None))[1], word)
                words[heartbeat.sender] = (heartbeat.incarnation, word)
                self.observe_epoch(word.group, word.epoch)
                self._heard_done(heartbeat.sender, heartbeat.incarnation, word.group, word.released)
        for group, epoch in heartbeat.epochs:
            self.observe_epoch(group, epoch)
        self.fenced.hear(
            heartbeat.sender,
            heartbeat.incarnation,
            [one for one in heartbeat.fences if self.spec.node(one.node) is not None],
        )
        for relay in heartbeat.relays:
            if relay.group in self._groups and relay.node in self.detector.peers:
                self._heard_done(relay.node, relay.incarnation, relay.group, relay.released)
        return True

    def is_standby(self) -> bool:
        """Tell whether this node is in standby, as far as a plan says so."""
        return self.plan is None or self.node in self.plan.standby

    def is_fenced(self, node: NodeName, lease_id: LeaseId) -> bool:
        """Tell whether a fence device has confirmed the end of this life of a node."""
        noted = self.plan.fences.get(node) if self.plan is not None else None
        return (noted is not None and noted.lease_id >= lease_id) or self.fenced.has_ended(
            node, lease_id
        )

    def observe_epoch(self, group: GroupName, epoch: Epoch) -> None:
        """Remember an epoch heard in use, our own included, unless nobody can have given it."""
        if group in self._groups and self.epochs.get(group, 0) < epoch <= self._given(group):
            self.epochs[group] = epoch

    def _given(self, group: GroupName) -> Epoch:
        """Return an epoch beyond all that can have been given, two rebuilds ahead of our plan."""
        top = self.plan.groups.get(group, rec.UNPLANNED).max_epoch if self.plan else NEVER
        return top + 2 * rec.EPOCHS_SKIPPED

    def _heard_done(self, node: NodeName, incarnation: int, group: GroupName, done: Epoch) -> None:
        self.dones[node, group] = max(self.dones.get((node, group), (0, 0)), (incarnation, done))

    def report(self, grant: rec.Grant, group: GroupName) -> GroupReport | None:
        """Return the newest word of a right's own incarnation on a group."""
        incarnation, word = self.reports.get(group, {}).get(grant.node, (0, None))
        return word if word is not None and incarnation == grant.incarnation else None

    def relays(self) -> tuple[Relay, ...]:
        """Return the `done` of others that the plan waits for (rule 12)."""
        found = []
        for name, group in self.planned.items():
            for grant in group.grants:
                incarnation, done = self.dones.get((grant.node, name), (0, 0))
                if (
                    grant.node != self.node
                    and incarnation == grant.incarnation
                    and (done >= grant.epoch)
                ):
                    found.append(Relay(grant.node, incarnation, name, done))
        return tuple(found)

    def has_released(self, grant: rec.Grant, group: GroupName, explicit: bool = False) -> bool:
        """Tell whether a right's own incarnation said `done` for it; `aloud`: in that very word.

        A later incarnation that is heard has said it for all before: it cleaned up before its
        first heartbeat (rule 21).
        """
        peer = self.detector.peers.get(grant.node)
        if (
            peer is not None
            and peer.heartbeat is not None
            and (peer.heartbeat.incarnation > grant.incarnation)
        ):
            return True
        incarnation, done = self.dones.get((grant.node, group), (0, 0))
        return (not explicit and self._lapsed_idle(peer, grant, group)) or (
            incarnation == grant.incarnation and done >= grant.epoch
        )

    def _lapsed_idle(self, peer: Peer | None, grant: rec.Grant, group: GroupName) -> bool:
        """Tell whether a right's own round is heard lapsed, with nothing of the group active.

        A lapse is final (rule 4), also for rights that its node has yet to read.
        """
        said = peer.heartbeat if peer is not None else None
        if peer is None or said is None or not said.expired or said.lease_id != grant.lease_id:
            return False
        word = said.report(group)
        return peer.reassembler.is_complete and (word is None or word.epoch == 0)

    def evicted_by(self, node: NodeName, lease_id: LeaseId, now: Instant) -> tuple[NodeName, ...]:
        """Return the accusers if this life is blocked in our own view (rule 9), or nothing."""
        accusers = self.detector.suspecters(node, lease_id, now)
        return accusers if self.quorum.evicts(node, accusers) else ()

    def is_gone(self, node: NodeName, now: Instant) -> bool:
        """Tell whether a node's seat has said dead or left for `detection`."""
        seen = self.members.get(node)
        return (
            seen is not None
            and seen.record.state in (MemberState.DEAD, MemberState.LEFT)
            and now - seen.since >= self.timing.failure_timeout
        )

    def remaining_voters(self, now: Instant) -> list[NodeName]:
        """Return the voters whose seats are not dead or left."""
        return [name for name in self.voters.names if not self.is_gone(name, now)]

    def is_stopped_by_member_record(self, grant: rec.Grant) -> bool:
        """Tell whether a right's node has verified, by its seat alone, that nothing runs any more.

        A round is claimed only with nothing exclusive active (rule 5), an incarnation begins only
        when its leftovers are gone (rule 21), and `left` is written when all has stopped.
        """
        seen = self.members.get(grant.node)
        return seen is not None and (
            seen.record.lease_id > grant.lease_id
            or (seen.record.lease_id == grant.lease_id and seen.record.state is MemberState.LEFT)
        )


def _unsafe(plan: rec.Plan | None) -> Reason | None:
    """Say why a plan's times cannot be used: no agent wrote them."""
    faults = timing_violations(plan.times) if plan is not None else []
    return Code.ZK_UNSAFE_TIMING(detail=faults[0][1]) if faults else None


def is_stop_confirmed(grant: Grant, group: GroupName, view: ClusterView) -> bool:
    """Tell whether nothing runs under a right any more: by its node's word, its seat or a fence."""
    return (
        view.has_released(grant, group)
        or view.is_stopped_by_member_record(grant)
        or view.is_fenced(grant.node, grant.lease_id)
    )


def is_stop_failed(grant: Grant, group: GroupName, view: ClusterView) -> bool:
    """Tell whether a right's node cannot get rid of a group, by its last word or the plan."""
    if view.freed.has(group, grant.epoch):
        return False
    word = view.report(grant, group)
    return (word is not None and word.stop_failed and word.epoch == grant.epoch) or (
        grant.epoch in view.planned.get(group, UNPLANNED).stop_failed
    )


def is_confirmed_down(
    node: NodeName, lease_id: LeaseId, view: ClusterView, *, done: bool = False
) -> bool:
    """Tell whether an operator has said that a life of a node is down (`hamgr fence --confirm`);
    `done`: also nobody who voted heard it."""
    for request, _ in view.requests.values():
        if request.kind != "down" or request.node != node or request.state == "refused":
            continue
        if lease_id <= (request.incarnation, request.generation) or (
            request.state != "done" and not done and lease_id.incarnation <= request.incarnation
        ):
            return True
    return False


def unplanned_stop_failures(group: GroupName, view: ClusterView, now: Instant) -> tuple[Grant, ...]:
    """Return the former rights of nodes that are heard to be unable to get rid of a group, and that
    the plan took for stopped: it names them no more.

    Of a silent one the leader may not have heard that. It counts until somebody has been active
    since: whoever that was has waited for it.
    """
    plan = view.planned.get(group, UNPLANNED)
    found = []
    for node, (incarnation, word) in view.reports.get(group, {}).items():
        peer = view.detector.peers.get(node)
        if (
            not word.stop_failed
            or peer is None
            or peer.known.incarnation != incarnation
            or any(grant.epoch == word.epoch for grant in (*plan.grants, *plan.unclean))
        ):
            continue
        counts = not view.freed.has(group, word.epoch) and (
            view.detector.is_reachable(node, now)
            or (
                view.epochs.get(group, 0) <= word.epoch
                and not is_confirmed_down(node, peer.known, view, done=True)
            )
        )
        if counts and not view.is_fenced(node, peer.known):
            found.append(
                Grant(
                    node=node,
                    incarnation=incarnation,
                    generation=peer.known.generation,
                    epoch=word.epoch,
                )
            )
    return tuple(found)
