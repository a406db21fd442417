"""A stateful property test of `LeaseManager` (rules 5 to 7, 19).

Hypothesis chooses whether each write is applied, confirmed or delayed, and when a leader bumps the
generation or marks the node dead. The lease state may change only as `TRANSITIONS` allows. When the
faults end, the local state and the member record must agree (rule 7.4).
"""

from enum import Enum

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule
from msgspec.structs import replace

from hamgr.engine.lease import LeaseManager
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Effect, Op, Read, SetDeadline, Write
from hamgr.model.records import LEADER, PLAN, ROOT, MemberRecord, Root, member_path
from hamgr.model.timing import Timing
from hamgr.model.types import (
    LEASED_STATES,
    MILLISECOND,
    Instant,
    LeaseId,
    LeaseState,
    MemberState,
    Outcome,
)
from tests.unit.engine.cluster import SPEC

pytestmark = pytest.mark.quick


TIMING = Timing()
ENDINGS = frozenset({LeaseState.EXPIRED, LeaseState.LEFT})
TRANSITIONS: dict[LeaseState, frozenset[LeaseState]] = {
    LeaseState.JOINING: frozenset({LeaseState.ZK_LEASE, LeaseState.LEFT}),
    LeaseState.ZK_LEASE: ENDINGS | {LeaseState.SETTLING},
    # SETTLING returns to ZK_LEASE only for a generation bump (rule 19.4).
    LeaseState.SETTLING: ENDINGS | {LeaseState.ONLINE, LeaseState.ZK_LEASE},
    # ZK_LEASE prepares a bump. SETTLING follows if the response to that write is lost.
    LeaseState.ONLINE: ENDINGS | {LeaseState.ZK_LEASE, LeaseState.SETTLING},
    LeaseState.EXPIRED: frozenset({LeaseState.JOINING, LeaseState.LEFT}),
    # A write that was in flight succeeds. The engine then immediately leaves again.
    LeaseState.LEFT: frozenset({LeaseState.ZK_LEASE}),
}


class WriteFault(Enum):
    """The outcome of a ZooKeeper write."""

    DONE = "applied and confirmed"
    RESPONSE_LOST = "applied, outcome unknown"
    LOST = "not applied, outcome unknown"
    LATE = "outcome unknown, applied later"
    REFUSED = "never sent"


class LeaseManagerMachine(RuleBasedStateMachine):
    """A `LeaseManager`, its member record in ZooKeeper, and a leader that may write the record."""

    def __init__(self) -> None:
        super().__init__()
        self.now: Instant = 0
        self.numbers = self.serials = 0
        self.view = ClusterView(SPEC, "n1", 1, 0, "c1", 0)
        self.view.records.set_connected(True)
        self.view.apply_record(ROOT, Root(cluster_id="c1"), 0, 0)
        self.view.apply_record(LEADER, None, -1, 0)
        self.view.apply_record(PLAN, None, -1, 0)
        self.manager = LeaseManager(self.view, self._number)
        self.record: MemberRecord | None = None
        self.version = -1
        self.sent: list[tuple[Write, Instant]] = []
        self.late: list[Op] = []
        self.unconfirmed = 0
        self.valid_until = 0
        self.ended: set[LeaseId] = set()
        self.before = (self.manager.state, self.manager.generation)

    def _number(self) -> int:
        self.numbers += 1
        return self.numbers

    def _serial(self) -> int:
        self.serials += 1
        return self.serials

    # The engine's part

    def _check_expiry(self) -> None:
        """Expire the lease if its deadline has passed, as the engine does before each event."""
        manager = self.manager
        if manager.state in LEASED_STATES and not manager.is_valid(self.now):
            manager.expire()
            self._check_invariants()

    def _carry_out(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Write():
                    self._check_write(effect)
                    self.sent.append((effect, self.now))
                case SetDeadline(serial=serial, confirm=True, deadline=deadline):
                    assert deadline == self.manager.deadline
                    self.unconfirmed = serial
                case Read():
                    self.read()

    def _check_write(self, write: Write) -> None:
        assert not self.sent, "one write at a time"
        record = write.ops[0].record
        assert isinstance(record, MemberRecord) and record.incarnation == 1
        if self.manager.state is LeaseState.SETTLING and record.state is MemberState.ONLINE:
            assert not self.unconfirmed, "rule 7.2: the deadman must confirm the deadline first"
        if self.manager.state is LeaseState.JOINING:
            assert all(
                self.manager.has_ended(LeaseId(1, past)) for past in range(record.generation)
            ), "rule 5.3: sending the write ends all earlier generations"

    def _apply(self, op: Op, by_node: bool = True) -> bool:
        """Apply an operation by compare-and-set. Return whether it succeeded."""
        if (
            op.kind == "create"
            and self.record is not None
            or (op.kind == "set" and op.version != self.version)
        ):
            return False
        assert isinstance(op.record, MemberRecord)
        if self.record is not None and by_node:
            assert op.record.lease_id >= self.record.lease_id, (
                "rule 19.5: the generation never decreases"
            )
            assert self.record.state is not MemberState.DEAD, "`dead` is final"
        self.record, self.version = op.record, self.version + 1
        return True

    def _check_invariants(self) -> None:
        """Check the last state transition, and that no ended generation has resumed."""
        manager, (state, generation) = self.manager, self.before
        assert manager.state is state or manager.state in TRANSITIONS[state], (
            f"{state} to {manager.state}"
        )
        assert manager.generation >= generation
        self.before = (manager.state, manager.generation)
        assert all(manager.has_ended(lease_id) for lease_id in self.ended), "rule 4.4"
        self.ended |= {
            lease_id
            for past in range(manager.generation + 1)
            if manager.has_ended(lease_id := LeaseId(1, past))
        }
        assert manager.lease.zk_deadline <= self.valid_until, "rule 6.2"
        if manager.state in (LeaseState.SETTLING, LeaseState.ONLINE):
            assert manager.lease.zk_deadline == 0, "rule 7.2"
        if manager.state not in LEASED_STATES:
            assert manager.deadline == 0
        if manager.state is not LeaseState.SETTLING:
            self.unconfirmed = 0

    # Events

    @initialize(steps=st.integers(0, 4))
    def start(self, steps: int) -> None:
        """Start without a member record, then take up to four fault-free steps towards ONLINE."""
        self.read()
        for _ in range(steps):
            self.act(may_acquire=True, may_reacquire=False)
            if self.sent:
                self.zookeeper_answers(WriteFault.DONE)
            self.receive_acks(0)
            if self.manager.state is LeaseState.ZK_LEASE:
                self.intervals_pass(10)
            self.deadman_confirms()
        assert steps < 4 or self.manager.is_online()

    @rule(
        ms=st.sampled_from((1, 50, 100, 270, 500, 1700, 3000)),
        acked=st.sampled_from((True, True, False)),
    )
    def wait(self, ms: int, acked: bool) -> None:
        for _ in range(max(1, ms // 100)):
            self.now += min(ms, 100) * MILLISECOND
            if acked:
                self.receive_acks(0)
            self._check_expiry()

    @rule(age=st.sampled_from((0, 50, 250)))
    def receive_acks(self, age: int) -> None:
        if self.manager.state in LEASED_STATES:
            for voter in ("n2", "n3"):
                self.manager.lease.add_ack(voter, max(0, self.now - age * MILLISECOND))

    @rule(acked=st.sampled_from((10, 11, 4)))
    def intervals_pass(self, acked: int) -> None:
        for _ in range(acked):
            self.wait(100, False)
            self.receive_acks(0)
            self.manager.interval_passed(self.now)

    @rule(may_acquire=st.booleans(), may_reacquire=st.booleans())
    def act(self, may_acquire: bool, may_reacquire: bool) -> None:
        self._check_expiry()
        effects = self.manager.act(
            self.now,
            may_acquire=may_acquire,
            may_reacquire=may_reacquire,
            resign=None,
            serial=self._serial,
        )
        self._carry_out(effects)
        self._check_invariants()

    @precondition(lambda self: self.manager.state is LeaseState.ZK_LEASE and not self.sent)
    @rule()
    def acks_stabilize_during_a_renewal(self) -> None:
        self.wait(600, False)
        # An interval without acks makes the node renew first.
        self.manager.interval_passed(self.now)
        self.act(may_acquire=False, may_reacquire=False)
        self.intervals_pass(11)
        self.act(may_acquire=False, may_reacquire=False)

    @precondition(lambda self: self.sent)
    @rule(fault=st.sampled_from((WriteFault.DONE, *WriteFault)))
    def zookeeper_answers(self, fault: WriteFault) -> None:
        self._check_expiry()
        write, sent = self.sent.pop()
        op, outcome, versions = write.ops[0], Outcome.UNKNOWN, ()
        if fault is WriteFault.LATE:
            self.late.append(op)
        elif fault is WriteFault.REFUSED:
            outcome = Outcome.REFUSED
        elif fault is not WriteFault.LOST:
            written = self._apply(op)
            if fault is WriteFault.DONE:
                outcome = Outcome.DONE if written else Outcome.CONFLICT
        if outcome is Outcome.DONE:
            versions = tuple(self.version for _ in write.ops)
            assert isinstance(op.record, MemberRecord)
            if op.record.state is MemberState.ZK_LEASE:
                self.valid_until = max(self.valid_until, sent + TIMING.zk_lease_validity)
        before = self.before
        assert self.manager.answered(write.write, outcome, versions, self.now)
        if before[0] is LeaseState.SETTLING and self.manager.state is LeaseState.ZK_LEASE:
            assert isinstance(op.record, MemberRecord) and op.record.generation > before[1], (
                "rule 7.3: an earlier renewal does not restore the ZooKeeper lease"
            )
        self._check_invariants()

    @precondition(lambda self: self.late)
    @rule()
    def apply_delayed_write(self) -> None:
        self._apply(self.late.pop(0))

    @rule()
    def read(self) -> None:
        self._check_expiry()
        deadline = self.manager.deadline
        self.view.apply_record(member_path("n1"), self.record, self.version, self.now)
        self.manager.on_member_record(self.now)
        assert self.manager.deadline <= deadline, "rule 6.3: reads never extend the lease"
        self._check_invariants()

    @rule()
    def deadman_confirms(self) -> None:
        self.manager.deadline_set(self.serials)
        self.unconfirmed = 0

    @rule()
    def all_groups_stopped(self) -> None:
        if self.manager.state is LeaseState.EXPIRED:
            self.manager.stopped()
            self._check_invariants()

    @precondition(
        lambda self: (
            self.record is not None
            and (
                self.record.state is MemberState.ZK_LEASE
                and self.record.generation == self.manager.generation
            )
        )
    )
    @rule(dead=st.sampled_from((False, False, False, True)))
    def leader_writes(self, dead: bool) -> None:
        assert self.record is not None
        written = (
            replace(self.record, state=MemberState.DEAD)
            if dead
            else replace(self.record, generation=self.record.generation + 1)
        )
        self._apply(Op(kind="set", path="", version=self.version, record=written), False)

    @rule()
    def adopt(self) -> None:
        self._check_expiry()
        generation = self.manager.bumped_generation()
        if generation and self.manager.state is LeaseState.ZK_LEASE:
            deadline = self.manager.lease.zk_deadline
            self.manager.adopt(generation)
            assert self.manager.lease.zk_deadline == deadline, "the ZooKeeper lease is kept"
            self._check_invariants()

    @precondition(lambda self: self.numbers > 6)
    @rule()
    def leave(self) -> None:
        if self.manager.state is not LeaseState.LEFT:
            self.manager.leave("shutdown requested")
            self._check_invariants()

    def teardown(self) -> None:
        leaving = self.manager.state is LeaseState.LEFT
        self.read()
        for _ in range(30):
            self.intervals_pass(1)
            self.all_groups_stopped()
            self.adopt()
            if leaving:
                self.leave()
            self.act(may_acquire=True, may_reacquire=False)
            while self.sent:
                self.zookeeper_answers(WriteFault.DONE)
            while self.late:
                self.apply_delayed_write()
                self.read()  # The watch fires.
            self.deadman_confirms()
        self.read()
        manager, record = self.manager, self.record
        assert record is not None
        if record.state is MemberState.DEAD:
            assert manager.end_reason
        elif leaving:
            assert manager.has_left and record.state is MemberState.LEFT
        else:
            assert (manager.state, record.state) == (LeaseState.ONLINE, MemberState.ONLINE)
            assert record.lease_id == manager.lease_id


TestLeaseManager = LeaseManagerMachine.TestCase
TestLeaseManager.settings = settings(max_examples=250, stateful_step_count=30)
