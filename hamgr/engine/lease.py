"""This node's lease and its member record in ZooKeeper (rules 4 to 7, 19, 24).

`Lease` computes the deadline from acks and the ZooKeeper lease. `LeaseManager` writes the member
record and moves through these states:

    JOINING -> ZK_LEASE -> SETTLING -> ONLINE
       ^           |           |          |
       +------- EXPIRED <------+----------+

A generation that has ended is never resumed. Write responses can be lost or late, so the manager
relies on the record's ZooKeeper version and not on the order of responses.
"""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from hamgr.engine.detector import Quorum
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Effect, Op, Read, SetDeadline, Write
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import PLAN, MemberRecord, member_path
from hamgr.model.types import (
    LEASED_STATES,
    NEVER,
    SECOND,
    Duration,
    Instant,
    LeaseId,
    LeaseState,
    MemberState,
    NodeName,
    OpKind,
    Outcome,
)

SHUTDOWN_TIMEOUT: Duration = 2 * SECOND
"""How long a clean shutdown waits for peers that need its acks, and for writing `left`."""
STABLE_INTERVALS = 10
"""Consecutive intervals with enough acks after which the ZooKeeper lease is dropped (rule 7.1)."""


class Lease:
    """Computes when this node's lease, its time-limited right to run groups, expires.

    The lease is extended by acks from a majority of the voters, or by writes to ZooKeeper.
    """

    def __init__(self, length: Duration) -> None:
        self.length = length
        """The lease length that this node currently announces in its heartbeats."""
        self._lengths: list[tuple[Instant, Duration]] = [(0, length)]
        """Every announced length, with the time at which it took effect."""
        self._acks: dict[NodeName, Instant] = {}
        """When the newest ack of each voter expires."""
        self.zk_deadline: Instant = 0
        """When the ZooKeeper lease expires, or 0 if the node relies on acks alone."""
        self._cached: tuple[Quorum, Instant] | None = None
        """The last result of `ack_deadline`, valid until an ack arrives or the quorum changes."""

    def set_length(self, length: Duration, now: Instant) -> None:
        """Use a new lease length for heartbeats sent from `now` on (rule 24.1)."""
        self.length = length
        self._lengths.append((now, length))

    def reset(self) -> None:
        """Forget all acks and ZooKeeper renewals of an ended lease."""
        self._acks.clear()
        self.zk_deadline = 0
        self._cached = None

    def add_ack(self, voter: NodeName, sent: Instant) -> None:
        """Record that a voter acknowledged the heartbeat that this node sent at `sent`.

        The ack lasts for the lease length announced in that heartbeat (protocol rule 24.1).
        """
        # The voter's timeout starts when it receives the heartbeat. Counted from the arrival of a
        # delayed ack, the lease could outlast that timeout, and so the eviction.
        expiry = sent + next(length for since, length in reversed(self._lengths) if sent >= since)
        if expiry > self._acks.get(voter, 0):
            self._acks[voter] = expiry
            self._cached = None

    def extend_zk_lease(self, until: Instant) -> None:
        """Extend the lease after a ZooKeeper write. A late response never shortens it."""
        self.zk_deadline = max(self.zk_deadline, until)

    def drop_zk_lease(self) -> None:
        """Give up the ZooKeeper lease, and rely on acks alone (rule 7.2)."""
        self.zk_deadline = 0

    def ack_deadline(self, quorum: Quorum, node: NodeName) -> Instant:
        """Return until when `node` has valid acks from a majority of voters.

        The node counts itself if it votes. The result is NEVER if the node alone is a majority, and
        0 if too few voters have acknowledged.
        """
        if self._cached is None or self._cached[0] is not quorum:
            self._cached = (quorum, self._compute(quorum, node))
        return self._cached[1]

    def _compute(self, quorum: Quorum, node: NodeName) -> Instant:
        needed = quorum.acks_needed(node)
        if needed <= 0:
            return NEVER
        expiries = sorted(
            (self._acks.get(voter, 0) for voter in quorum.names if voter != node), reverse=True
        )
        return expiries[needed - 1] if len(expiries) >= needed else 0

    def deadline(self, quorum: Quorum, node: NodeName) -> Instant:
        """Return when the lease expires (protocol rule 4.1).

        This is the later of the times secured by acks and by ZooKeeper writes.
        """
        return max(self.zk_deadline, self.ack_deadline(quorum, node))

    def ackers(self, now: Instant) -> tuple[NodeName, ...]:
        """Return the voters whose acks have not expired."""
        return tuple(voter for voter, expiry in self._acks.items() if expiry > now)


class WriteKind(str, Enum):
    """The purpose of a write to this node's member record in ZooKeeper."""

    ACQUIRE = "acquire"
    """Acquire a ZooKeeper lease in a new generation (rule 5)."""
    RENEW = "renew"
    """Renew the ZooKeeper lease (rule 6)."""
    ONLINE = "online"
    """Record that the node relies on acks alone (rule 7)."""
    REACQUIRE = "reacquire"
    """Acquire a ZooKeeper lease in the current generation, before a bump (rule 19.4)."""
    RESTORE = "restore"
    """Write the current state again after the record was lost or rejected (rules 25.4, 29.5)."""
    LEFT = "left"
    """Record a clean shutdown (rule 21.5)."""


class PendingWrite(NamedTuple):
    """A write to this node's member record that ZooKeeper has not answered yet."""

    write: int
    kind: WriteKind
    record: MemberRecord
    valid_until: Instant
    """The end of the ZooKeeper lease that the write can give, by the timing when it was sent."""


class LeaseManager:
    """Acquires, renews and ends this node's lease, and writes its ZooKeeper member record."""

    def __init__(self, view: ClusterView, number: Callable[[], int]) -> None:
        """Start in state JOINING. `number` returns a unique ID for each write."""
        self._view = view
        self._number = number
        self.state = LeaseState.JOINING
        self.generation = 0
        """The current generation, or the last one if the node has no lease."""
        self.lease = Lease(view.timing.lease)
        self.record: MemberRecord | None = None
        """This node's member record, as last read or written."""
        self.pending: PendingWrite | None = None
        self.end_reason: Reason | None = None
        """Why this incarnation can never have a lease again (rule 21.4). None while it can."""
        self.end_incarnation = 0
        """Set with `end_reason`. The next incarnation must be greater than this."""
        self.has_left = False
        """ZooKeeper has confirmed the write of `left`."""
        self._version: int | None = None
        """The member record's version: -1 if it does not exist, None if it must be read."""
        self._next_write: Instant = 0
        self._has_written = False
        """A write by this incarnation has, or may have, reached ZooKeeper."""
        self._stable_intervals = 0
        self._unconfirmed_serial = 0
        """The serial of a lowered deadline that the deadman has not confirmed yet, or 0."""
        self._leave_reason = ""
        self._unconfirmed = view.incarnation - 1
        """The value for `MemberRecord.unconfirmed`."""
        self._covered_until: Instant = 0
        """The latest time until which a write has told the other nodes to wait (rule 24.9)."""
        self._crashed = 0
        """The value for `MemberRecord.crashed`."""

    @property
    def lease_id(self) -> LeaseId:
        """This node's current lease ID, or its last one if it has no lease."""
        return LeaseId(self._view.incarnation, self.generation)

    @property
    def deadline(self) -> Instant:
        """When the lease expires, or 0 in a state without a lease."""
        if self.state not in LEASED_STATES:
            return 0
        view = self._view
        return self.lease.deadline(view.quorum, view.node)

    def is_valid(self, now: Instant) -> bool:
        """Return whether the node has a valid lease."""
        return now < self.deadline

    def is_online(self) -> bool:
        """Return whether ZooKeeper has recorded this node as `online` under its current lease.

        An online node renews its lease through heartbeats alone (protocol rule 10.2).
        """
        return self.state is LeaseState.ONLINE

    def has_ended(self, lease_id: LeaseId) -> bool:
        """Return whether this node can never again hold a lease under this ID (rules 4.4, 5.3)."""
        if lease_id.incarnation != self._view.incarnation:
            return True
        # Once a node asks for a new generation, the leader may take the record as proof that the
        # old grants have ended, and name another holder (rules 5.3, 17.1).
        return lease_id.generation < self.generation or (
            lease_id.generation == self.generation and self.state not in LEASED_STATES
        )

    def expire(self) -> None:
        """End the current lease for good, so that the node must rejoin (protocol rule 4.4)."""
        assert self.state in LEASED_STATES
        self.state = LeaseState.EXPIRED
        self.lease.reset()
        self._unconfirmed_serial = 0
        self._stable_intervals = 0

    def stopped(self) -> None:
        """Allow a new lease, now that this node's groups have stopped (protocol rule 5.2)."""
        assert self.state is LeaseState.EXPIRED
        self.state = LeaseState.JOINING

    def leave(self, reason: str, *, owns_record: bool = True) -> None:
        """Give up the lease for a clean shutdown (protocol rule 21.5).

        The next call of `act` records the departure in ZooKeeper, unless the member record may
        belong to another machine (`owns_record` is false).
        """
        self.has_left = not owns_record
        self.state = LeaseState.LEFT
        self.lease.reset()
        self._leave_reason = reason
        self._next_write = 0

    def disconnected(self) -> None:
        """Cancel the retry delay after the ZooKeeper connection has changed."""
        self._next_write = 0

    def forget(self) -> None:
        """Discard the cached version of this node's member record, so that it is read again.

        This is needed after ZooKeeper's data was replaced (protocol rule 25).
        """
        self._version = None

    def is_past(self, version: int) -> bool:
        """Return whether `version` of this node's member record is older than one seen before.

        That reveals that ZooKeeper was restored from a backup.
        """
        return self._version is not None and 0 <= version < self._version

    def on_member_record(self, now: Instant) -> None:
        """Update the lease state from this node's member record in ZooKeeper."""
        member = self._view.members.get(self._view.node)
        if rejected := self._view.records.rejected.get(member_path(self._view.node)):
            rejection, version = rejected
            # The record is replaced as if it had been lost (rule 29.5).
            if rejection.is_repairable and (self._version is None or version > self._version):
                self._version = version
                self.record = None
            return
        if member is None:
            self._version = -1
            self.record = None
            return
        if self._version is not None and member.version < self._version:
            return
        record = member.record
        self._version = member.version
        self.record = record
        incarnation = self._view.incarnation
        # After a disk loss, an incarnation number can repeat. A record with this number belongs to
        # an earlier agent unless this incarnation may have written it (rule 21.4).
        may_be_ours = self._has_written or self.pending is not None
        if record.incarnation == incarnation and may_be_ours and record.boot == self._view.boot:
            self._on_own_record(record)
        elif record.incarnation >= incarnation:
            self._end(Code.NEWER_INCARNATION(incarnation=record.incarnation), record.incarnation)

    def _on_own_record(self, record: MemberRecord) -> None:
        if record.state is MemberState.DEAD:
            self._end(
                Code.DECLARED_DEAD_BY(leader=record.by, detail=record.reason), record.incarnation
            )
        elif (
            self.state is LeaseState.SETTLING
            and record.state is MemberState.ONLINE
            and record.generation == self.generation
        ):
            self.state = LeaseState.ONLINE
        elif (
            self.state is LeaseState.ONLINE
            and record.state is MemberState.ZK_LEASE
            and record.generation in (self.generation, self.generation + 1)
            and self.pending is None
        ):
            # The response to a REACQUIRE write was lost. Peers act on the record, so follow it.
            self.state = LeaseState.SETTLING

    def _end(self, reason: Reason, incarnation: int) -> None:
        if not self.end_reason:
            self.end_reason = reason
            self.end_incarnation = incarnation

    def bumped_generation(self) -> int:
        """Return the generation to which the leader has bumped this node, or 0 (rule 19.4).

        In state SETTLING, the node first renews its ZooKeeper lease and then adopts the generation.
        The acks for the old generation cover that time.
        """
        record = self.record
        if record is None or self.state not in (LeaseState.ZK_LEASE, LeaseState.SETTLING):
            return 0
        is_bumped = (
            record.lease_id == LeaseId(self._view.incarnation, self.generation + 1)
            and record.state is MemberState.ZK_LEASE
        )
        return record.generation if is_bumped else 0

    def adopt(self, generation: int) -> None:
        """Continue in the bumped `generation`. Keep the ZooKeeper lease, and discard the acks."""
        assert self.state is LeaseState.ZK_LEASE and generation == self.generation + 1
        until = self.lease.zk_deadline
        self.lease.reset()
        self.lease.extend_zk_lease(until)
        self.generation = generation
        self._stable_intervals = 0

    def interval_passed(self, now: Instant) -> None:
        """Count the consecutive intervals in which heartbeats alone would have sustained the lease.

        After enough of them, the node stops renewing its lease through ZooKeeper (protocol rule
        7.1).
        """
        if self.state is not LeaseState.ZK_LEASE:
            return
        view = self._view
        remaining = self.lease.ack_deadline(view.quorum, view.node) - now
        is_stable = remaining > view.timing.stable_margin
        self._stable_intervals = self._stable_intervals + 1 if is_stable else 0

    def answered(
        self, write: int, outcome: Outcome, versions: tuple[int, ...], now: Instant
    ) -> bool:
        """Process the response to a write. Return False if this manager did not send the write."""
        pending = self.pending
        if pending is None or pending.write != write:
            return False
        self.pending = None
        self._has_written |= outcome in (Outcome.DONE, Outcome.UNKNOWN)
        if outcome is Outcome.DONE:
            self._written(pending, versions[0])
            return True
        if outcome is Outcome.CONFLICT:
            self._view.records.note_conflict((self._op(pending.record),))
        if outcome is not Outcome.REFUSED:
            self._version = None  # `act` reads the record before the next write.
        self._next_write = now + self._view.timing.interval // 2
        return True

    def _written(self, pending: PendingWrite, version: int) -> None:
        """Update the lease after ZooKeeper confirms a write to this node's member record."""
        kind = pending.kind
        generation = pending.record.generation
        if self._version is None or version > self._version:
            self._version = version
            self.record = pending.record
        # The leader's wait starts when it reads this version (rule 17.2). Counted from a late
        # response, the lease could still be valid when the leader declares the node dead. No read
        # extends it, because a server without a quorum can still answer reads (rule 6.3).
        valid_until = pending.valid_until
        if kind is WriteKind.ACQUIRE:
            self.state = LeaseState.ZK_LEASE
            self.generation = generation
            self.lease.reset()
            self.lease.extend_zk_lease(valid_until)
        elif kind is WriteKind.RENEW:
            # In state SETTLING, only the renewal of a bumped generation counts. Any other renewal
            # was sent before the ZooKeeper lease was dropped, and must not restore it (rule 7.3).
            is_bump = self.state is LeaseState.SETTLING and generation > self.generation
            if self.state is LeaseState.ZK_LEASE or is_bump:
                self.state = LeaseState.ZK_LEASE
                self._unconfirmed_serial = 0
                self.lease.extend_zk_lease(valid_until)
        elif generation != self.generation:
            return
        elif kind is WriteKind.REACQUIRE and self.state is LeaseState.ONLINE:
            self.state = LeaseState.ZK_LEASE
            self.lease.extend_zk_lease(valid_until)
        elif kind is WriteKind.ONLINE and self.state is LeaseState.SETTLING:
            self.state = LeaseState.ONLINE
        elif kind is WriteKind.LEFT and (
            self.state in LEASED_STATES or self.state is LeaseState.LEFT
        ):
            self.has_left = True

    def deadline_set(self, serial: int) -> None:
        """Record that the deadman process, which enforces lease expiry, has the new expiry time.

        Only then may the node record itself as `online` in ZooKeeper (protocol rule 7.2).
        """
        if serial == self._unconfirmed_serial:
            self._unconfirmed_serial = 0

    def act(
        self,
        now: Instant,
        *,
        may_acquire: bool,
        may_reacquire: bool,
        resign: Op | None,
        serial: Callable[[], int],
    ) -> list[Effect]:
        """Return the next ZooKeeper operation or expiry update that this node's lease needs, if
        any.

        `may_acquire` allows getting a new lease through ZooKeeper (protocol rule 5.2).
        `may_reacquire` allows going back to renewing the current lease through ZooKeeper (protocol
        rule 19.4). `resign` vacates the leader record and is written together with the node's
        departure. `serial` returns a unique serial for a `SetDeadline`.
        """
        is_stable = self._stable_intervals >= STABLE_INTERVALS
        if self.state is LeaseState.ZK_LEASE and is_stable and not self.bumped_generation():
            return self._drop_zk_lease(serial())
        if self.pending is not None or now < self._next_write or self.end_reason:
            return []
        records = self._view.records
        if records.zk_problem() or records.root is None:
            return []
        if self._version is None:
            self._next_write = now + self._view.timing.interval
            return [Read(paths=(member_path(self._view.node),))]
        return self._next_record_write(now, may_acquire, may_reacquire, resign)

    def _next_record_write(
        self, now: Instant, may_acquire: bool, may_reacquire: bool, resign: Op | None
    ) -> list[Effect]:
        """Return the write to the member record that the lease state calls for, if any."""
        if self.state is LeaseState.LEFT:
            if self.has_left:
                return []
            return self._write(
                WriteKind.LEFT, MemberState.LEFT, self.generation, now, resign, self._leave_reason
            )
        is_outdated = self.record is None or self.record.lease_id < self.lease_id
        if is_outdated and self.state in LEASED_STATES:
            # The data was rebuilt. The lease stays valid, so only the record changes (rule 25.4).
            state = MemberState.ONLINE if self.is_online() else MemberState.ZK_LEASE
            return self._write(WriteKind.RESTORE, state, self.generation, now)
        if self.state is LeaseState.JOINING and may_acquire:
            return self._acquire(now)
        if self.state is LeaseState.ZK_LEASE and now >= self._renew_at():
            return self._renew(now)
        if self.state is LeaseState.SETTLING and self.bumped_generation():
            return self._renew(now)
        # An `online` holder gets a successor, which starts on an eviction. If this agent then
        # froze, a deadman with the ZooKeeper lease's later deadline would leave the VIPs up on both
        # nodes (rule 7.2).
        if self.state is LeaseState.SETTLING and not self._unconfirmed_serial:
            return self._write(WriteKind.ONLINE, MemberState.ONLINE, self.generation, now)
        if self.state is LeaseState.ONLINE and may_reacquire:
            return self._write(WriteKind.REACQUIRE, MemberState.ZK_LEASE, self.generation, now)
        return []

    def wake(self) -> Instant:
        """Return when `act` must be called even if no event arrives, or NEVER."""
        if self.pending is not None or self.end_reason or self.has_left:
            return NEVER
        if self.state is LeaseState.ZK_LEASE:
            return max(self._renew_at(), self._next_write)
        return self._next_write or NEVER

    def _renew_at(self) -> Instant:
        """Return when to renew the lease in ZooKeeper (protocol rule 6.1).

        This is `lease_ttl / 4` after the last confirmed write was sent.
        """
        timing = self._view.timing
        return self.lease.zk_deadline - timing.zk_lease_validity + timing.lease_ttl // 4

    def _acquire(self, now: Instant) -> list[Effect]:
        record = self.record
        if record is not None and record.incarnation == self._view.incarnation:
            self.generation = max(self.generation, record.generation)
        # Sending the write ends all earlier generations, whatever the response (rule 5.3).
        return self._write(WriteKind.ACQUIRE, MemberState.ZK_LEASE, self.generation + 1, now)

    def _renew(self, now: Instant) -> list[Effect]:
        recorded = self.record.generation if self.record is not None else 0
        generation = max(recorded, self.generation)  # Never undo a bump (rule 19.5).
        return self._write(WriteKind.RENEW, MemberState.ZK_LEASE, generation, now)

    def _drop_zk_lease(self, serial: int) -> list[Effect]:
        self.state = LeaseState.SETTLING
        self.lease.drop_zk_lease()
        self._stable_intervals = 0
        self._unconfirmed_serial = serial
        return [SetDeadline(deadline=self.deadline, serial=serial, confirm=True)]

    def _write(
        self,
        kind: WriteKind,
        state: MemberState,
        generation: int,
        now: Instant,
        extra_op: Op | None = None,
        reason: str = "",
    ) -> list[Effect]:
        view = self._view
        before = self.record
        is_same_boot = before is not None and before.boot == view.boot
        if before is not None and kind is not WriteKind.RESTORE:
            is_clean = _is_same_machine(before, view) or before.state is MemberState.LEFT
            self._unconfirmed = before.unconfirmed if is_clean else before.incarnation
            has_stopped = is_same_boot or before.state is MemberState.LEFT
            self._crashed = before.crashed if has_stopped else before.incarnation
        # After a decrease of `lease_ttl`, an earlier renewal can outlast this one. The leader sees
        # only the newest record, so that must cover both (rule 24.9).
        self._covered_until = max(self._covered_until, now + view.timing.lease_ttl)
        record = MemberRecord(
            incarnation=view.incarnation,
            generation=generation,
            state=state,
            by=view.node,
            reason=reason,
            lease_ttl=self._covered_until - now,
            boot=view.boot,
            hardware_id=view.hardware_id.merged_with(before.hardware_id if before else ""),
            crashed=min(self._crashed, view.incarnation - 1),
            unconfirmed=min(self._unconfirmed, view.incarnation - 1),
            # A write by the recorded machine refuses a claim (rule 26.4).
            duplicate=(before.claim or before.duplicate) if before and is_same_boot else "",
        )
        ops = [self._op(record)] if extra_op is None else [self._op(record), extra_op]
        if kind is WriteKind.REACQUIRE:
            # A plan write that names a successor checks this record, so at most one of the two
            # transactions succeeds (rules 18.6, 19.4).
            ops.append(Op(kind=OpKind.CHECK, path=PLAN, version=view.records.plan_version))
        valid_until = now + view.timing.zk_lease_validity
        self.pending = PendingWrite(self._number(), kind, record, valid_until)
        return [Write(write=self.pending.write, ops=tuple(ops))]

    def _op(self, record: MemberRecord) -> Op:
        path = member_path(self._view.node)
        if self._version == -1:
            return Op(kind=OpKind.CREATE, path=path, record=record)
        assert self._version is not None
        return Op(kind=OpKind.SET, path=path, version=self._version, record=record)


def _is_same_machine(record: MemberRecord, view: ClusterView) -> bool:
    """Return whether this machine wrote a member record, in this boot or another (rule 26.5)."""
    return record.boot == view.boot or view.hardware_id.matches(record.hardware_id)
