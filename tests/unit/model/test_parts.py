"""The parts of the engine alone: counting, leases, who is heard, records, the seat."""

from itertools import combinations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hamgr.engine.detector import FailureDetector, Quorum, majority
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import snapshot
from hamgr.engine.lease import Lease
from hamgr.engine.sender import current_suspicions
from hamgr.model import codec, records
from hamgr.model.effects import Write
from hamgr.model.events import HeartbeatReceived, RecordRead, Tick, WriteAnswered, ZooKeeperChanged
from hamgr.model.heartbeat import Echo, Heartbeat, Suspicion
from hamgr.model.records import LEADER, PLAN, ROOT, Grant, Leader, MemberRecord, Plan, Root, Voters
from hamgr.model.timing import Timing, min_failure_timeout, timing_for_interval, timing_violations
from hamgr.model.types import MILLISECOND, SECOND, LeaseId, MemberState, Outcome
from tests.unit.engine.cluster import NODES, SPEC, Cluster, active, settled

TIMING = Timing()


def beat(
    sender: str,
    sequence: int,
    *,
    incarnation: int = 1,
    generation: int = 1,
    echo: Echo | None = None,
    suspicions: tuple[Suspicion, ...] = (),
) -> Heartbeat:
    return Heartbeat(
        cluster="c1",
        sender=sender,
        incarnation=incarnation,
        generation=generation,
        sequence=sequence,
        sent=sequence,
        is_reply=False,
        lease_state="online",
        expired=False,
        lease=TIMING.lease,
        revision=1,
        voters=1,
        lateness=0,
        echo=echo,
        suspicions=suspicions,
    )


# -- electorate (rules 9, 23) ------------------------------------------------------------------


@pytest.mark.parametrize("count", range(1, 8))
def test_who_is_blocked_can_have_no_majority_of_credits(count: int) -> None:
    voters = tuple(f"v{number}" for number in range(count))
    quorum = Quorum(voters)
    for node in (*voters, "worker"):
        others = [voter for voter in voters if voter != node]
        for size in range(len(others) + 1):
            for accusers in combinations(others, size):
                credits = len(others) - size
                blocked = quorum.evicts(node, accusers)
                assert blocked == (credits < quorum.acks_needed(node))


def test_during_a_change_both_sets_must_block() -> None:
    quorum = Quorum(("a", "b", "c"), outgoing=("a", "d", "e"))
    assert not quorum.evicts("a", ("b", "c"))
    assert not quorum.evicts("a", ("d", "e"))
    assert quorum.evicts("a", ("b", "c", "d", "e"))


@given(st.integers(1, 50))
def test_two_majorities_always_meet(count: int) -> None:
    assert 2 * majority(range(count)) > count


# -- lease (rules 4, 24) -----------------------------------------------------------------------


@given(
    st.lists(st.tuples(st.sampled_from(("b", "c", "d", "e")), st.integers(0, 1000)), max_size=20)
)
def test_the_deadline_is_that_of_the_weakest_credit_needed(given_: list[tuple[str, int]]) -> None:
    lease, quorum = Lease(100), Quorum(("a", "b", "c", "d", "e"))
    newest: dict[str, int] = {}
    for voter, sent in given_:
        lease.add_ack(voter, sent)
        newest[voter] = max(newest.get(voter, 0), sent)
    expiry_dates = sorted((sent + 100 for sent in newest.values()), reverse=True)
    assert lease.ack_deadline(quorum, "a") == (expiry_dates[1] if len(expiry_dates) > 1 else 0)


def test_a_credit_lasts_for_the_lease_that_its_heartbeat_named() -> None:
    lease, quorum = Lease(100), Quorum(("a", "b", "c"))
    lease.set_length(300, now=1000)
    lease.add_ack("b", 999)
    assert lease.ack_deadline(quorum, "a") == 1099
    lease.add_ack("b", 1000)
    assert lease.ack_deadline(quorum, "a") == 1300


def test_a_new_round_has_no_credits() -> None:
    lease, quorum = Lease(100), Quorum(("a", "b", "c"))
    lease.add_ack("b", 500)
    lease.reset()
    assert lease.deadline(quorum, "a") == 0


# -- liveness (rules 3, 8, 9) ------------------------------------------------------------------


def detector() -> FailureDetector:
    return FailureDetector("n1", 1, ("n2", "n3"), TIMING, started=0)


def test_rule_3_an_older_heartbeat_is_not_news() -> None:
    heard = detector()
    assert heard.hear(beat("n2", 5), 0, now=10)
    assert not heard.hear(beat("n2", 5), 1, now=11), "the same over another ring"
    assert not heard.hear(beat("n2", 4), 0, now=12)
    assert heard.hear(beat("n2", 1, incarnation=2), 0, now=13), "another life counts anew"
    assert not heard.hear(beat("n2", 99, incarnation=1), 0, now=14)
    assert heard.peers["n2"].rings == {0: 13, 1: 11}


def test_rule_8_silence_is_accused_and_hearing_takes_nothing_back() -> None:
    heard = detector()
    heard.hear(beat("n2", 1), 0, now=10)
    assert heard.suspect_unreachable(10 + TIMING.failure_timeout - 1) == []
    assert heard.suspect_unreachable(10 + TIMING.failure_timeout) == [Suspicion("n2", 1, 1)]
    heard.hear(beat("n2", 2), 0, now=10 + TIMING.failure_timeout)
    assert current_suspicions(heard) == (Suspicion("n2", 1, 1),)
    heard.hear(beat("n2", 3, generation=2), 0, now=11 + TIMING.failure_timeout)
    assert current_suspicions(heard) == (), "it ends with the round"


def test_rule_8_own_lateness_is_forgiven() -> None:
    heard = detector()
    heard.hear(beat("n2", 1), 0, now=0)
    heard.forgive(SECOND)
    assert heard.suspect_unreachable(TIMING.failure_timeout + SECOND - 1) == []


def test_rule_8_who_was_never_heard_is_accused_from_its_seat() -> None:
    heard = detector()
    heard.learn("n3", LeaseId(4, 2), now=0)
    assert heard.suspect_unreachable(TIMING.failure_timeout) == [Suspicion("n3", 4, 2)]


def test_rule_9_an_accusation_counts_only_while_fresh() -> None:
    heard = detector()
    accused = (Suspicion("n3", 1, 1),)
    heard.hear(beat("n2", 1, echo=Echo(1, 1, 1000, True), suspicions=accused), 0, now=2000)
    assert heard.suspecters("n3", LeaseId(1, 1), now=1000 + TIMING.failure_timeout) == ("n2",)
    assert heard.suspecters("n3", LeaseId(1, 1), now=1001 + TIMING.failure_timeout) == ()
    assert heard.suspecters("n3", LeaseId(1, 2), now=2000) == (), "a later round is not accused"
    heard.hear(beat("n2", 2, echo=Echo(9, 1, 1000, True), suspicions=accused), 0, now=2000)
    assert heard.suspecters("n3", LeaseId(1, 1), now=2000) == (), "not an echo of this life of ours"


# -- timing ------------------------------------------------------------------------------------


@given(st.integers(5, 2000))
def test_times_that_follow_from_an_interval_are_safe(interval_ms: int) -> None:
    times = timing_for_interval(interval_ms * MILLISECOND)
    assert times.failure_timeout >= min_failure_timeout(times.lease)
    assert [name for name, _ in timing_violations(times) if name != "lease_ttl"] == []


def test_each_inequality_is_explained() -> None:
    wrong = Timing(interval=1, lease=1, failure_timeout=1, lease_ttl=1)
    assert {name for name, _ in timing_violations(wrong)} == {
        "interval",
        "lease",
        "failure_timeout",
        "lease_ttl",
    }
    ((name, sentence),) = timing_violations(Timing(failure_timeout=300 * MILLISECOND))
    assert name == "failure_timeout"
    assert "1.2 x lease + 10ms" in sentence


# -- records -----------------------------------------------------------------------------------

PLANNED = Plan(
    revision=7,
    by="n1",
    voters=Voters(number=1, names=NODES),
    times=TIMING,
    groups={
        "crm": records.GroupPlan(
            holder=Grant(node="n1", incarnation=1, generation=1, epoch=3), max_epoch=3
        )
    },
)


def test_what_a_newer_version_wrote_is_kept() -> None:
    raw = msgspec.json.decode(codec.encode(PLANNED))
    raw["mood"] = {"today": "good"}
    raw["groups"]["crm"]["colour"] = "blue"
    plan = codec.decode(PLAN, msgspec.json.encode(raw))
    again = msgspec.json.decode(codec.encode(plan))
    assert again["mood"] == {"today": "good"}
    assert again["groups"]["crm"]["colour"] == "blue"
    assert "extra" not in again


def test_what_a_newer_version_means_otherwise_is_refused_with_the_remedy() -> None:
    raw = msgspec.json.decode(codec.encode(PLANNED))
    assert raw["format"] == records.FORMAT
    for older in ({**raw, "format": 0}, {key: raw[key] for key in raw if key != "format"}):
        assert codec.decode(PLAN, msgspec.json.encode(older)).revision == 7
    newer = msgspec.json.encode({**raw, "format": records.FORMAT + 1})
    with pytest.raises(msgspec.ValidationError, match="in format 2, .* upgrade hamgr on this node"):
        codec.decode(PLAN, newer)


@pytest.mark.parametrize("data", [b"", b"[]", b"{", b'{"revision": "x"}', b'{"term": 1}'])
def test_what_is_no_plan_is_refused(data: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        codec.decode(PLAN, data)


def test_paths_have_their_records() -> None:
    assert codec.record_type("members/n1") is MemberRecord
    assert codec.record_type("members") is None
    assert codec.record_type("sessions/n1") is None


# -- the seat (rules 5, 6, 7) ------------------------------------------------------------------


class Joined:
    """An engine that has read an empty cluster, and the last write that it sent."""

    def __init__(self) -> None:
        self.engine = Engine(SPEC, "n1", 1, 0)
        self.now = 0
        self.deliver(Tick())
        self.deliver(ZooKeeperChanged(connected=True))
        self.deliver(RecordRead(path=ROOT, record=Root(cluster_id="c1"), version=0))
        for path in (PLAN, *(f"members/{node}" for node in NODES)):
            self.deliver(RecordRead(path=path, record=None, version=-1))
        self.deliver(RecordRead(path=LEADER, record=Leader(term=1), version=0))

    def deliver(self, event: object) -> None:
        effects = self.engine.handle(event, self.now)  # type: ignore[arg-type]
        for effect in effects:
            if isinstance(effect, Write) and effect.ops[0].path == "members/n1":
                self.claim = effect

    def answer(self, outcome: Outcome, version: int = 0) -> None:
        versions = (version,) if outcome is Outcome.DONE else ()
        self.deliver(WriteAnswered(write=self.claim.write, outcome=outcome, versions=versions))

    @property
    def standing(self) -> str:
        return snapshot(self.engine, self.now).lease


def test_rule_5_a_claim_whose_answer_was_lost_holds_nothing() -> None:
    joined = Joined()
    first = joined.claim
    joined.answer(Outcome.UNKNOWN)
    assert joined.standing == "joining"
    joined.now += TIMING.interval
    taken = first.ops[0].record
    joined.deliver(RecordRead(path="members/n1", record=taken, version=0))
    assert isinstance(taken, MemberRecord)
    again = joined.claim.ops[0].record
    assert isinstance(again, MemberRecord)
    assert again.generation == taken.generation + 1, "what took effect unseen is left behind"
    joined.answer(Outcome.DONE, 1)
    assert joined.standing == "zk-lease"
    joined.deliver(WriteAnswered(write=first.write, outcome=Outcome.DONE, versions=(0,)))
    assert snapshot(joined.engine, joined.now).generation == again.generation


def test_rule_6_a_claim_counts_from_the_request_and_reads_do_not_extend_it() -> None:
    joined = Joined()
    joined.now += 300 * MILLISECOND
    joined.answer(Outcome.DONE)
    seat = joined.claim.ops[0].record
    for version in range(1, 5):
        joined.deliver(RecordRead(path="members/n1", record=seat, version=version))
    left = snapshot(joined.engine, joined.now).lease_left
    assert left == TIMING.zk_lease_validity - 300 * MILLISECOND


def test_rule_6_an_answer_after_the_claim_has_run_out_is_no_lease() -> None:
    joined = Joined()
    joined.now += TIMING.zk_lease_validity
    joined.answer(Outcome.DONE)
    joined.deliver(Tick())
    assert joined.standing in ("expired", "joining")


def test_a_seat_that_was_declared_dead_ends_the_life() -> None:
    joined = Joined()
    joined.answer(Outcome.DONE)
    dead = MemberRecord(
        incarnation=1, generation=1, state=MemberState.DEAD, by="n2", reason="blocked"
    )
    effects = joined.engine.handle(
        RecordRead(path="members/n1", record=dead, version=3), joined.now
    )
    assert type(effects[-1]).__name__ == "BeginNewIncarnation"
    assert joined.engine.handle(Tick(), joined.now) == []


# -- rights and plans (rules 11, 16) -----------------------------------------------------------


def test_rule_11_an_owner_stops_when_a_higher_epoch_is_in_use() -> None:
    cluster = settled(Cluster(SPEC))
    assert active(cluster) == ["n1"]
    heard = msgspec.structs.replace(beat("n2", 10**6), epochs=(("crm", 9),))
    cluster.deliver("n1", HeartbeatReceived(heartbeat=heard))
    cluster.advance(10 * MILLISECOND)
    assert "n1" not in active(cluster)
    assert any("epoch 9 is in use" in line for line in cluster.lines)


def test_rule_11_an_owner_stops_when_the_plan_names_its_right_no_more() -> None:
    cluster = settled(Cluster(SPEC))
    plan, version = cluster.tree[PLAN]
    assert isinstance(plan, Plan)
    later = msgspec.structs.replace(plan, revision=plan.revision + 1, groups={})
    cluster.deliver("n1", RecordRead(path=PLAN, record=later, version=version + 1))
    cluster.advance(MILLISECOND)
    assert "n1" not in active(cluster)


def test_rule_16_every_plan_is_written_under_leader_and_plan_version() -> None:
    cluster, seen = Cluster(SPEC), []
    write = cluster._write

    def watch(node: str, engine: Engine, effect: Write) -> None:
        seen.append(effect)
        write(node, engine, effect)

    cluster._write = watch  # type: ignore[method-assign]
    for node in NODES:
        cluster.boot(node)
    cluster.advance(3 * SECOND)
    cluster.crash("n1")
    cluster.advance(SECOND)
    plans = [effect.ops for effect in seen if any(op.path == PLAN for op in effect.ops)]
    assert len(plans) >= 4
    for ops in plans:
        assert (ops[0].kind, ops[0].path) == ("check", LEADER)
        assert ops[1].path == PLAN
    named = next(ops for ops in plans if any(op.path == "members/n2" for op in ops))
    assert {op.path for op in named if op.kind == "check"} >= {"members/n1", "members/n2"}


def test_a_plan_under_another_leader_is_not_written() -> None:
    cluster = settled(Cluster(SPEC))
    leader, version = cluster.tree[LEADER]
    cluster.tree[LEADER] = (leader, version + 1)
    plan = cluster.tree[PLAN]
    cluster.condition("n2", "crm", "no carrier")
    cluster.advance(50 * MILLISECOND)
    assert cluster.tree[PLAN] == plan, "written by a leader whose record is another's by now"
