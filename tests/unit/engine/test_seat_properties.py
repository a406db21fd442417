"""The seat under any answers, reads, delays and leaders: it goes only along its table (5 to 7, 19).

What ZooKeeper does with each write is chosen freely: written or not, answered or not, written late;
a leader carries the node into a new round, or declares it dead, when it likes. At the end of every
story comes peace, and the node's own state and its seat must agree (rule 7).
"""

from enum import Enum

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

TIMING = Timing()
ANY_HELD = frozenset({LeaseState.EXPIRED, LeaseState.LEFT})
TABLE: dict[LeaseState, frozenset[LeaseState]] = {
    LeaseState.JOINING: frozenset({LeaseState.ZK_LEASE, LeaseState.LEFT}),
    LeaseState.ZK_LEASE: ANY_HELD | {LeaseState.SETTLING},
    # Back to a claim only as a leader asks, into its new round (rule 19).
    LeaseState.SETTLING: ANY_HELD | {LeaseState.ONLINE, LeaseState.ZK_LEASE},
    # To a claim in the same round as the plan lets it; settling if the answer to that was lost.
    LeaseState.ONLINE: ANY_HELD | {LeaseState.ZK_LEASE, LeaseState.SETTLING},
    LeaseState.EXPIRED: frozenset({LeaseState.JOINING, LeaseState.LEFT}),
    # A claim that was on its way is answered; the engine leaves again in the same moment.
    LeaseState.LEFT: frozenset({LeaseState.ZK_LEASE}),
}


class Fate(Enum):
    """What becomes of a write."""

    DONE = "written and answered"
    SILENT = "written, and the answer is lost"
    LOST = "not written, and nobody knows"
    LATE = "said to be unknown, and written later"
    REFUSED = "never sent"


class Seats(RuleBasedStateMachine):
    """One keeper, the record of its seat, and whoever else may write that."""

    def __init__(self) -> None:
        super().__init__()
        self.now: Instant = 0
        self.numbers = self.serials = 0
        self.known = ClusterView(SPEC, "n1", 1, 0, "c1", 0)
        self.known.connected = True
        self.known.take(ROOT, Root(cluster_id="c1"), 0, 0)
        self.known.take(LEADER, None, -1, 0)
        self.known.take(PLAN, None, -1, 0)
        self.keeper = LeaseManager(self.known, self._number)
        self.record: MemberRecord | None = None
        self.version = -1
        self.sent: list[tuple[Write, Instant]] = []
        self.late: list[Op] = []
        self.unconfirmed = 0
        self.good_until = 0
        self.ended: set[LeaseId] = set()
        self.before = (self.keeper.standing, self.keeper.generation)

    def _number(self) -> int:
        self.numbers += 1
        return self.numbers

    def _serial(self) -> int:
        self.serials += 1
        return self.serials

    # -- what the engine does -----------------------------------------------------------------

    def _step(self) -> None:
        """What the engine does before anything else, and what it does after all."""
        keeper = self.keeper
        if keeper.standing in LEASED_STATES and not keeper.holds(self.now):
            keeper.lapse()
            self._look()

    def _carry_out(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Write():
                    self._check_write(effect)
                    self.sent.append((effect, self.now))
                case SetDeadline(serial=serial, confirm=True, deadline=deadline):
                    assert deadline == self.keeper.deadline
                    self.unconfirmed = serial
                case Read():
                    self.read()

    def _check_write(self, write: Write) -> None:
        assert not self.sent, "one write at a time"
        seat = write.ops[0].record
        assert isinstance(seat, MemberRecord) and seat.incarnation == 1
        if self.keeper.standing is LeaseState.SETTLING and seat.state is MemberState.ONLINE:
            assert not self.unconfirmed, "rule 7: the switch has the lowered deadline first"
        if self.keeper.standing is LeaseState.JOINING:
            assert all(
                self.keeper.has_ended(LeaseId(1, past)) for past in range(seat.generation)
            ), "rule 5: from the moment the claim is sent, nothing of the old round is held"

    def _apply(self, op: Op, by_itself: bool = True) -> bool:
        """Compare and set: the only way in which anybody changes a seat."""
        if (
            op.kind == "create"
            and self.record is not None
            or (op.kind == "set" and op.version != self.version)
        ):
            return False
        assert isinstance(op.record, MemberRecord)
        if self.record is not None and by_itself:
            assert op.record.lease_id >= self.record.lease_id, (
                "never back to an earlier round (rule 19)"
            )
            assert self.record.state is not MemberState.DEAD, "dead is dead"
        self.record, self.version = op.record, self.version + 1
        return True

    def _look(self) -> None:
        """After whatever happened: along the table, and nothing that ended came back."""
        keeper, (standing, generation) = self.keeper, self.before
        assert keeper.standing is standing or keeper.standing in TABLE[standing], (
            f"{standing} to {keeper.standing}"
        )
        assert keeper.generation >= generation
        self.before = (keeper.standing, keeper.generation)
        assert all(keeper.has_ended(life) for life in self.ended), "a round that ended is over"
        self.ended |= {
            life
            for past in range(keeper.generation + 1)
            if keeper.has_ended(life := LeaseId(1, past))
        }
        assert keeper.lease.zk_deadline <= self.good_until, "rule 6: from the send time, 0.9"
        if keeper.standing in (LeaseState.SETTLING, LeaseState.ONLINE):
            assert keeper.lease.zk_deadline == 0, "rule 7: dropped before it is given up"
        if keeper.standing not in LEASED_STATES:
            assert keeper.deadline == 0
        if keeper.standing is not LeaseState.SETTLING:
            self.unconfirmed = 0

    # -- what may happen ----------------------------------------------------------------------

    @initialize(far=st.integers(0, 4))
    def begins(self, far: int) -> None:
        """With no seat yet, or some way on from there, where all is well."""
        self.read()
        for _ in range(far):
            self.act(may_acquire=True, may_reacquire=False)
            if self.sent:
                self.zookeeper_answers(Fate.DONE)
            self.is_credited(0)
            if self.keeper.standing is LeaseState.ZK_LEASE:
                self.intervals_pass(10)
            self.switch_confirms()
        assert far < 4 or self.keeper.is_member()

    @rule(
        ms=st.sampled_from((1, 50, 100, 270, 500, 1700, 3000)),
        acked=st.sampled_from((True, True, False)),
    )
    def wait(self, ms: int, acked: bool) -> None:
        for _ in range(max(1, ms // 100)):
            self.now += min(ms, 100) * MILLISECOND
            if acked:
                self.is_credited(0)
            self._step()

    @rule(age=st.sampled_from((0, 50, 250)))
    def is_credited(self, age: int) -> None:
        if self.keeper.standing in LEASED_STATES:
            for voter in ("n2", "n3"):
                self.keeper.lease.add_ack(voter, max(0, self.now - age * MILLISECOND))

    @rule(acked=st.sampled_from((10, 11, 4)))
    def intervals_pass(self, acked: int) -> None:
        for _ in range(acked):
            self.wait(100, False)
            self.is_credited(0)
            self.keeper.interval_passed(self.now)

    @rule(may_acquire=st.booleans(), may_reacquire=st.booleans())
    def act(self, may_acquire: bool, may_reacquire: bool) -> None:
        self._step()
        effects = self.keeper.act(
            self.now,
            may_acquire=may_acquire,
            may_reacquire=may_reacquire,
            resign=None,
            serial=self._serial,
        )
        self._carry_out(effects)
        self._look()

    @precondition(lambda self: self.keeper.standing is LeaseState.ZK_LEASE and not self.sent)
    @rule()
    def credits_become_good_while_a_renewal_is_on_its_way(self) -> None:
        self.wait(600, False)
        self.keeper.interval_passed(self.now)  # a bad one: so it renews first
        self.act(may_acquire=False, may_reacquire=False)
        self.intervals_pass(11)
        self.act(may_acquire=False, may_reacquire=False)

    @precondition(lambda self: self.sent)
    @rule(fate=st.sampled_from((Fate.DONE, *Fate)))
    def zookeeper_answers(self, fate: Fate) -> None:
        self._step()
        write, sent = self.sent.pop()
        op, outcome, versions = write.ops[0], Outcome.UNKNOWN, ()
        if fate is Fate.LATE:
            self.late.append(op)
        elif fate is Fate.REFUSED:
            outcome = Outcome.REFUSED
        elif fate is not Fate.LOST:
            written = self._apply(op)
            if fate is Fate.DONE:
                outcome = Outcome.DONE if written else Outcome.CONFLICT
        if outcome is Outcome.DONE:
            versions = tuple(self.version for _ in write.ops)
            assert isinstance(op.record, MemberRecord)
            if op.record.state is MemberState.ZK_LEASE:
                self.good_until = max(self.good_until, sent + TIMING.zk_lease_validity)
        before = self.before
        assert self.keeper.answered(write.write, outcome, versions, self.now)
        if before[0] is LeaseState.SETTLING and self.keeper.standing is LeaseState.ZK_LEASE:
            assert isinstance(op.record, MemberRecord) and op.record.generation > before[1], (
                "rule 7: a renewal sent before does not bring the claim back"
            )
        self._look()

    @precondition(lambda self: self.late)
    @rule()
    def what_was_late_is_written(self) -> None:
        self._apply(self.late.pop(0))

    @rule()
    def read(self) -> None:
        self._step()
        deadline = self.keeper.deadline
        self.known.take(member_path("n1"), self.record, self.version, self.now)
        self.keeper.on_member_record(self.now)
        assert self.keeper.deadline <= deadline, "rule 6: reads never extend it"
        self._look()

    @rule()
    def switch_confirms(self) -> None:
        self.keeper.deadline_set(self.serials)
        self.unconfirmed = 0

    @rule()
    def everything_has_stopped(self) -> None:
        if self.keeper.standing is LeaseState.EXPIRED:
            self.keeper.stopped()
            self._look()

    @precondition(
        lambda self: (
            self.record is not None
            and (
                self.record.state is MemberState.ZK_LEASE
                and self.record.generation == self.keeper.generation
            )
        )
    )
    @rule(dead=st.sampled_from((False, False, False, True)))
    def a_leader_writes(self, dead: bool) -> None:
        assert self.record is not None
        carried = (
            replace(self.record, state=MemberState.DEAD)
            if dead
            else replace(self.record, generation=self.record.generation + 1)
        )
        self._apply(Op(kind="set", path="", version=self.version, record=carried), False)

    @rule()
    def adopt(self) -> None:
        self._step()
        generation = self.keeper.renewed_to()
        if generation and self.keeper.standing is LeaseState.ZK_LEASE:
            deadline = self.keeper.lease.zk_deadline
            self.keeper.adopt(generation)
            assert self.keeper.lease.zk_deadline == deadline, "the claim carries it across"
            self._look()

    @precondition(lambda self: self.numbers > 6)
    @rule()
    def leave(self) -> None:
        if self.keeper.standing is not LeaseState.LEFT:
            self.keeper.leave("asked to")
            self._look()

    def teardown(self) -> None:
        leaving = self.keeper.standing is LeaseState.LEFT
        self.read()
        for _ in range(30):
            self.intervals_pass(1)
            self.everything_has_stopped()
            self.adopt()
            if leaving:
                self.leave()
            self.act(may_acquire=True, may_reacquire=False)
            while self.sent:
                self.zookeeper_answers(Fate.DONE)
            while self.late:
                self.what_was_late_is_written()
                self.read()  # it is watched
            self.switch_confirms()
        self.read()
        keeper, record = self.keeper, self.record
        assert record is not None
        if record.state is MemberState.DEAD:
            assert keeper.over
        elif leaving:
            assert keeper.has_left and record.state is MemberState.LEFT
        else:
            assert (keeper.standing, record.state) == (LeaseState.ONLINE, MemberState.ONLINE)
            assert record.lease_id == keeper.lease_id


TestSeats = Seats.TestCase
TestSeats.settings = settings(max_examples=250, stateful_step_count=30)
