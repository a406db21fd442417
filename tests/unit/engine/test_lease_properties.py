"""Property tests for lease deadlines and quorum arithmetic (rules 4, 6, 9, 23, 24)."""

from collections.abc import Sequence

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from hamgr.engine.detector import Quorum
from hamgr.engine.lease import Lease
from hamgr.model.timing import Timing, max_lease, min_failure_timeout, timing_violations
from hamgr.model.types import NEVER, SECOND, Duration, Instant

pytestmark = pytest.mark.quick


OWN = "n1"
NAMES = (OWN, "n2", "n3", "n4", "n5", "n6", "n7")
LENGTHS = st.sampled_from((100, 280, 300, 1000))
voters = st.lists(st.sampled_from(NAMES), min_size=1, max_size=7, unique=True).map(tuple)
quorums = st.builds(Quorum, voters, st.just(()) | voters)
suspecters = st.lists(st.sampled_from((*NAMES, "worker")), max_size=7, unique=True)


class LeaseModel:
    """A `Lease`, together with a plain list of its acks as a reference model."""

    def __init__(self, length: Duration) -> None:
        self.lease, self.now = Lease(length), 1000
        self.changes: list[tuple[Instant, Duration]] = [(0, length)]
        self.acks: list[tuple[str, Instant]] = []

    def step(self, kind: str, voter: str, back: int, length: Duration) -> None:
        """Advance the time, then change the length, reset the lease, or add an ack."""
        self.now += back % 50
        if kind == "length":
            self.lease.set_length(length, self.now)
            self.changes.append((self.now, length))
        elif kind == "generation":
            self.lease.reset()
            self.acks.clear()
        else:
            sent = max(0, self.now - back)
            self.lease.add_ack(voter, sent)
            self.acks.append((voter, sent))

    def expiry(self, voter: str) -> Instant:
        """Return when a voter's acks expire, each by the length in use when it was sent."""
        expiries = [
            sent + next(length for since, length in reversed(self.changes) if since <= sent)
            for by, sent in self.acks
            if by == voter
        ]
        return max(expiries, default=0)


steps = st.lists(
    st.tuples(
        st.sampled_from(("ack", "ack", "ack", "length", "generation")),
        st.sampled_from(NAMES),
        st.integers(0, 600),
        LENGTHS,
    ),
    max_size=25,
)


def _replay(length: Duration, history: Sequence[tuple[str, str, int, Duration]]) -> LeaseModel:
    model = LeaseModel(length)
    for step in history:
        model.step(*step)
    return model


@example(
    100,
    [("length", OWN, 10, 1000), ("length", OWN, 10, 300), ("ack", "n2", 90, 100)],
    Quorum(("n1", "n2", "n3")),
)
@given(LENGTHS, steps, quorums)
def test_rules_4_and_24_lease_is_valid_exactly_while_a_majority_of_acks_is(
    length: Duration, history: list[tuple[str, str, int, Duration]], quorum: Quorum
) -> None:
    """An ack lasts from the send time, for the lease length announced in that heartbeat."""
    model = _replay(length, history)
    deadline = model.lease.ack_deadline(quorum, OWN)
    at = {voter: model.expiry(voter) for voter in quorum.names if voter != OWN}
    for instant in {0, model.now, *at.values(), *(expiry - 1 for expiry in at.values() if expiry)}:
        ackers = [OWN, *(voter for voter, expiry in at.items() if expiry > instant)]
        assert (instant < deadline) == quorum.is_majority(ackers), instant


@given(LENGTHS, steps, quorums)
def test_rule_4_acks_never_outlast_the_longest_announced_length(
    length: Duration, history: list[tuple[str, str, int, Duration]], quorum: Quorum
) -> None:
    assume(quorum.acks_needed(OWN) > 0)
    model = _replay(length, history)
    longest = max(length for _, length in model.changes)
    newest = max((sent for _, sent in model.acks), default=-longest)
    assert model.lease.deadline(quorum, OWN) <= max(0, newest + longest)


@given(LENGTHS, steps, quorums, st.sampled_from(NAMES), st.integers(0, 600))
def test_additional_ack_never_shortens_the_lease_and_an_older_ack_changes_nothing(
    length: Duration,
    history: list[tuple[str, str, int, Duration]],
    quorum: Quorum,
    voter: str,
    back: int,
) -> None:
    model = _replay(length, history)
    before = model.lease.ack_deadline(quorum, OWN)
    model.step("ack", voter, back, length)
    after = model.lease.ack_deadline(quorum, OWN)
    assert after >= before
    model.lease.add_ack(voter, max(0, model.now - back - 1000))
    assert model.lease.ack_deadline(quorum, OWN) == after


@given(LENGTHS, steps, quorums, quorums)
def test_rule_23_cached_deadline_is_recomputed_for_another_quorum(
    length: Duration,
    history: list[tuple[str, str, int, Duration]],
    first: Quorum,
    other: Quorum,
) -> None:
    model, fresh = _replay(length, history), _replay(length, history)
    model.lease.ack_deadline(first, OWN)
    assert model.lease.ack_deadline(other, OWN) == fresh.lease.ack_deadline(other, OWN)


@given(LENGTHS, steps, quorums, st.lists(st.integers(0, 2000), max_size=4))
def test_rule_6_deadline_is_the_later_of_zk_lease_and_acks(
    length: Duration,
    history: list[tuple[str, str, int, Duration]],
    quorum: Quorum,
    zk_deadlines: list[int],
) -> None:
    lease = _replay(length, history).lease
    acks = lease.ack_deadline(quorum, OWN)
    for until in zk_deadlines:
        lease.extend_zk_lease(until)
    assert lease.deadline(quorum, OWN) == max(0, acks, *zk_deadlines, 0)
    lease.reset()
    needed = quorum.acks_needed(OWN)
    assert lease.deadline(quorum, OWN) == (0 if needed > 0 else NEVER), "a reset discards both"


@given(quorums, st.sampled_from((*NAMES, "worker")), suspecters)
def test_rule_9_node_is_evicted_exactly_if_the_remaining_voters_are_no_majority(
    quorum: Quorum, node: str, suspected_by: list[str]
) -> None:
    """During a change of voters, neither set may have a majority left (rule 23.5)."""
    remaining = {node} | {*NAMES} - {*suspected_by}
    has_majority = [
        Quorum(names).is_majority(remaining) for names in (quorum.names, quorum.outgoing) if names
    ]
    assert quorum.evicts(node, suspected_by) == (not any(has_majority))


@given(quorums, st.sampled_from((*NAMES, "worker")), suspecters, suspecters)
def test_rule_9_eviction_survives_more_suspicions_and_ignores_self_suspicion(
    quorum: Quorum, node: str, nodes: list[str], more: list[str]
) -> None:
    if quorum.evicts(node, nodes):
        assert quorum.evicts(node, [*nodes, *more])
        assert quorum.evicts(node, [name for name in nodes if name != node])


@given(voters, suspecters)
def test_two_majorities_share_a_voter(names: tuple[str, ...], nodes: list[str]) -> None:
    quorum = Quorum(names)
    others = [name for name in names if name not in nodes]
    assert not (quorum.is_majority(nodes) and quorum.is_majority(others))


@example(280_000_000)
@given(st.integers(1, 60 * SECOND))
def test_rule_24_min_failure_timeout_and_max_lease_are_inverse_and_safe(lease: Duration) -> None:
    timeout = min_failure_timeout(lease)
    assert timeout * 10 >= lease * 12, "both clocks may be off by 8%"
    assert lease - 2 <= max_lease(timeout) <= lease
    violations = timing_violations(
        Timing(interval=lease // 3, lease=lease, failure_timeout=timeout, lease_ttl=5 * timeout)
    )
    assert {name for name, _ in violations} <= {"interval"}
    assert timing_violations(
        Timing(interval=lease // 3, lease=lease, failure_timeout=timeout - 1, lease_ttl=5 * timeout)
    )
