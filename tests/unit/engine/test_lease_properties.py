"""The arithmetic of leases and of counting voters, for any history (rules 4, 6, 9, 23, 24)."""

from collections.abc import Sequence

from hypothesis import assume, example, given
from hypothesis import strategies as st

from hamgr.engine.detector import Quorum
from hamgr.engine.lease import Lease
from hamgr.model.timing import Timing, max_lease, min_failure_timeout, timing_violations
from hamgr.model.types import NEVER, SECOND, Duration, Instant

OWN = "n1"
NAMES = (OWN, "n2", "n3", "n4", "n5", "n6", "n7")
LENGTHS = st.sampled_from((100, 280, 300, 1000))
voters = st.lists(st.sampled_from(NAMES), min_size=1, max_size=7, unique=True).map(tuple)
electorates = st.builds(Quorum, voters, st.just(()) | voters)
accusers = st.lists(st.sampled_from((*NAMES, "worker")), max_size=7, unique=True)


class Credited:
    """A lease, and beside it every credit that it was given, as plainly as can be."""

    def __init__(self, length: Duration) -> None:
        self.lease, self.now = Lease(length), 1000
        self.changes: list[tuple[Instant, Duration]] = [(0, length)]
        self.credits: list[tuple[str, Instant]] = []

    def step(self, kind: str, voter: str, back: int, length: Duration) -> None:
        """Some time passes; then the length changes, the round, or a credit comes for the past."""
        self.now += back % 50
        if kind == "length":
            self.lease.set_length(length, self.now)
            self.changes.append((self.now, length))
        elif kind == "generation":
            self.lease.reset()
            self.credits.clear()
        else:
            sent = max(0, self.now - back)
            self.lease.add_ack(voter, sent)
            self.credits.append((voter, sent))

    def expiry(self, voter: str) -> Instant:
        """Each heartbeat named a length: that which was in use when it was sent (rule 24)."""
        named = [
            sent + next(length for since, length in reversed(self.changes) if since <= sent)
            for by, sent in self.credits
            if by == voter
        ]
        return max(named, default=0)


steps = st.lists(
    st.tuples(
        st.sampled_from(("credit", "credit", "credit", "length", "generation")),
        st.sampled_from(NAMES),
        st.integers(0, 600),
        LENGTHS,
    ),
    max_size=25,
)


def _credited(length: Duration, story: Sequence[tuple[str, str, int, Duration]]) -> Credited:
    acked = Credited(length)
    for step in story:
        acked.step(*step)
    return acked


@example(
    100,
    [("length", OWN, 10, 1000), ("length", OWN, 10, 300), ("credit", "n2", 90, 100)],
    Quorum(("n1", "n2", "n3")),
)
@given(LENGTHS, steps, electorates)
def test_rules_4_and_24_until_the_deadline_a_majority_of_credits_is_in_force_and_not_after(
    length: Duration, story: list[tuple[str, str, int, Duration]], quorum: Quorum
) -> None:
    """A credit lasts from the send time, for the lease that its heartbeat named, no longer."""
    acked = _credited(length, story)
    deadline = acked.lease.ack_deadline(quorum, OWN)
    at = {voter: acked.expiry(voter) for voter in quorum.names if voter != OWN}
    for instant in {0, acked.now, *at.values(), *(one - 1 for one in at.values() if one)}:
        backers = [OWN, *(voter for voter, expiry in at.items() if expiry > instant)]
        assert (instant < deadline) == quorum.is_majority(backers), instant


@given(LENGTHS, steps, electorates)
def test_rule_4_no_lease_on_credits_is_longer_than_the_longest_length_named(
    length: Duration, story: list[tuple[str, str, int, Duration]], quorum: Quorum
) -> None:
    assume(quorum.acks_needed(OWN) > 0)
    acked = _credited(length, story)
    longest = max(length for _, length in acked.changes)
    newest = max((sent for _, sent in acked.credits), default=-longest)
    assert acked.lease.deadline(quorum, OWN) <= max(0, newest + longest)


@given(LENGTHS, steps, electorates, st.sampled_from(NAMES), st.integers(0, 600))
def test_a_credit_more_never_shortens_a_lease_nor_does_an_older_one_change_it(
    length: Duration,
    story: list[tuple[str, str, int, Duration]],
    quorum: Quorum,
    voter: str,
    back: int,
) -> None:
    acked = _credited(length, story)
    before = acked.lease.ack_deadline(quorum, OWN)
    acked.step("credit", voter, back, length)
    after = acked.lease.ack_deadline(quorum, OWN)
    assert after >= before
    acked.lease.add_ack(voter, max(0, acked.now - back - 1000))
    assert acked.lease.ack_deadline(quorum, OWN) == after


@given(LENGTHS, steps, electorates, electorates)
def test_rule_23_other_voters_count_from_the_moment_they_are_asked_for(
    length: Duration,
    story: list[tuple[str, str, int, Duration]],
    one: Quorum,
    other: Quorum,
) -> None:
    acked, fresh = _credited(length, story), _credited(length, story)
    acked.lease.ack_deadline(one, OWN)
    assert acked.lease.ack_deadline(other, OWN) == fresh.lease.ack_deadline(other, OWN)


@given(LENGTHS, steps, electorates, st.lists(st.integers(0, 2000), max_size=4))
def test_rule_6_a_claim_counts_to_the_last_answer_and_credits_count_beside_it(
    length: Duration,
    story: list[tuple[str, str, int, Duration]],
    quorum: Quorum,
    claims: list[int],
) -> None:
    lease = _credited(length, story).lease
    credits = lease.ack_deadline(quorum, OWN)
    for until in claims:
        lease.extend_zk_lease(until)
    assert lease.deadline(quorum, OWN) == max(0, credits, *claims, 0)
    lease.reset()
    needed = quorum.acks_needed(OWN)
    assert lease.deadline(quorum, OWN) == (0 if needed > 0 else NEVER), "they die with it"


@given(electorates, st.sampled_from((*NAMES, "worker")), accusers)
def test_rule_9_whoever_is_blocked_has_no_majority_without_its_accusers(
    quorum: Quorum, node: str, suspected_by: list[str]
) -> None:
    """In the old set and in the new (rule 23); and whoever is not, would have one in either."""
    free = {node} | {*NAMES} - {*suspected_by}
    has = [Quorum(names).is_majority(free) for names in (quorum.names, quorum.outgoing) if names]
    assert quorum.evicts(node, suspected_by) == (not any(has))


@given(electorates, st.sampled_from((*NAMES, "worker")), accusers, accusers)
def test_rule_9_an_accuser_more_unblocks_nobody_and_nobody_blocks_itself(
    quorum: Quorum, node: str, some: list[str], more: list[str]
) -> None:
    if quorum.evicts(node, some):
        assert quorum.evicts(node, [*some, *more])
        assert quorum.evicts(node, [one for one in some if one != node])


@given(voters, accusers)
def test_two_majorities_of_one_set_share_a_voter(names: tuple[str, ...], some: list[str]) -> None:
    quorum = Quorum(names)
    others = [name for name in names if name not in some]
    assert not (quorum.is_majority(some) and quorum.is_majority(others))


@example(280_000_000)
@given(st.integers(1, 60 * SECOND))
def test_rule_24_detection_and_lease_follow_from_each_other_safely(lease: Duration) -> None:
    detection = min_failure_timeout(lease)
    assert detection * 10 >= lease * 12, "a clock that runs 8 % off on either side"
    assert lease - 2 <= max_lease(detection) <= lease
    faults = timing_violations(
        Timing(interval=lease // 3, lease=lease, failure_timeout=detection, lease_ttl=5 * detection)
    )
    assert {name for name, _ in faults} <= {"interval"}
    assert timing_violations(
        Timing(
            interval=lease // 3, lease=lease, failure_timeout=detection - 1, lease_ttl=5 * detection
        )
    )
