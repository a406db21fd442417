"""Lease deadlines and the member record (rules 4 to 7, 21, 24)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hamgr.engine.detector import Quorum
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import snapshot
from hamgr.engine.lease import Lease
from hamgr.model.effects import Write
from hamgr.model.events import RecordRead, Tick, WriteAnswered, ZooKeeperChanged
from hamgr.model.records import LEADER, PLAN, ROOT, Leader, MemberRecord, Root
from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND, MemberState, Outcome
from tests.unit.engine.cluster import NODES, SPEC

pytestmark = pytest.mark.quick


TIMING = Timing()


@given(
    st.lists(st.tuples(st.sampled_from(("b", "c", "d", "e")), st.integers(0, 1000)), max_size=20)
)
def test_rule_4_deadline_is_the_expiry_of_the_oldest_needed_ack(
    acks: list[tuple[str, int]],
) -> None:
    lease, quorum = Lease(100), Quorum(("a", "b", "c", "d", "e"))
    newest: dict[str, int] = {}
    for voter, sent in acks:
        lease.add_ack(voter, sent)
        newest[voter] = max(newest.get(voter, 0), sent)
    expiries = sorted((sent + 100 for sent in newest.values()), reverse=True)
    assert lease.ack_deadline(quorum, "a") == (expiries[1] if len(expiries) > 1 else 0)


def test_rule_24_ack_lasts_for_the_lease_length_in_its_heartbeat() -> None:
    lease, quorum = Lease(100), Quorum(("a", "b", "c"))
    lease.set_length(300, now=1000)
    lease.add_ack("b", 999)
    assert lease.ack_deadline(quorum, "a") == 1099
    lease.add_ack("b", 1000)
    assert lease.ack_deadline(quorum, "a") == 1300


def test_reset_discards_acks() -> None:
    lease, quorum = Lease(100), Quorum(("a", "b", "c"))
    lease.add_ack("b", 500)
    lease.reset()
    assert lease.deadline(quorum, "a") == 0


class JoiningNode:
    """An engine that has read an empty cluster. `last_write` is its newest member record write."""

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
                self.last_write = effect

    def answer(self, outcome: Outcome, version: int = 0) -> None:
        versions = (version,) if outcome is Outcome.DONE else ()
        self.deliver(WriteAnswered(write=self.last_write.write, outcome=outcome, versions=versions))

    @property
    def lease_state(self) -> str:
        return snapshot(self.engine, self.now).lease


def test_rule_5_lost_response_gives_no_lease() -> None:
    node = JoiningNode()
    first = node.last_write
    node.answer(Outcome.UNKNOWN)
    assert node.lease_state == "joining"
    node.now += TIMING.interval
    written = first.ops[0].record
    node.deliver(RecordRead(path="members/n1", record=written, version=0))
    assert isinstance(written, MemberRecord)
    again = node.last_write.ops[0].record
    assert isinstance(again, MemberRecord)
    assert again.generation == written.generation + 1, "the unconfirmed generation is skipped"
    node.answer(Outcome.DONE, 1)
    assert node.lease_state == "zk-lease"
    node.deliver(WriteAnswered(write=first.write, outcome=Outcome.DONE, versions=(0,)))
    assert snapshot(node.engine, node.now).generation == again.generation


def test_rule_6_zk_lease_counts_from_the_request_and_reads_do_not_extend_it() -> None:
    node = JoiningNode()
    node.now += 300 * MILLISECOND
    node.answer(Outcome.DONE)
    record = node.last_write.ops[0].record
    for version in range(1, 5):
        node.deliver(RecordRead(path="members/n1", record=record, version=version))
    remaining = snapshot(node.engine, node.now).lease_left
    assert remaining == TIMING.zk_lease_validity - 300 * MILLISECOND


def test_rule_6_response_after_the_validity_period_gives_no_lease() -> None:
    node = JoiningNode()
    node.now += TIMING.zk_lease_validity
    node.answer(Outcome.DONE)
    node.deliver(Tick())
    assert node.lease_state in ("expired", "joining")


def test_rule_21_dead_member_record_ends_the_incarnation() -> None:
    node = JoiningNode()
    node.answer(Outcome.DONE)
    dead = MemberRecord(
        incarnation=1, generation=1, state=MemberState.DEAD, by="n2", reason="evicted"
    )
    effects = node.engine.handle(RecordRead(path="members/n1", record=dead, version=3), node.now)
    assert type(effects[-1]).__name__ == "BeginNewIncarnation"
    assert node.engine.handle(Tick(), node.now) == []
