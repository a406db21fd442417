"""Quorum arithmetic and the failure detector (rules 3, 8, 9, 23)."""

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hamgr.engine.detector import FailureDetector, Quorum
from hamgr.engine.sender import current_suspicions
from hamgr.model.heartbeat import Echo, Heartbeat, Suspicion
from hamgr.model.timing import Timing
from hamgr.model.types import SECOND, LeaseId, majority
from tests.support import heartbeats

pytestmark = pytest.mark.quick


TIMING = Timing()


def heartbeat(sender: str, sequence: int, **changes: object) -> Heartbeat:
    return heartbeats.heartbeat(sender, sequence, sent=sequence, lease=TIMING.lease, **changes)


@pytest.mark.parametrize("count", range(1, 8))
def test_rule_9_eviction_means_that_no_majority_of_acks_remains(count: int) -> None:
    voters = tuple(f"v{number}" for number in range(count))
    quorum = Quorum(voters)
    for node in (*voters, "worker"):
        others = [voter for voter in voters if voter != node]
        for size in range(len(others) + 1):
            for suspecters in combinations(others, size):
                ackers = len(others) - size
                evicted = quorum.evicts(node, suspecters)
                assert evicted == (ackers < quorum.acks_needed(node))


def test_rule_23_eviction_needs_both_voter_sets() -> None:
    quorum = Quorum(("a", "b", "c"), outgoing=("a", "d", "e"))
    assert not quorum.evicts("a", ("b", "c"))
    assert not quorum.evicts("a", ("d", "e"))
    assert quorum.evicts("a", ("b", "c", "d", "e"))


@given(st.integers(1, 50))
def test_two_majorities_always_overlap(count: int) -> None:
    assert 2 * majority(range(count)) > count


def new_detector() -> FailureDetector:
    return FailureDetector("n1", 1, ("n2", "n3"), TIMING, started=0)


def test_rule_3_older_heartbeat_is_ignored() -> None:
    detector = new_detector()
    assert detector.receive(heartbeat("n2", 5), 0, now=10)
    assert not detector.receive(heartbeat("n2", 5), 1, now=11), "a copy from another ring"
    assert not detector.receive(heartbeat("n2", 4), 0, now=12)
    assert detector.receive(heartbeat("n2", 1, incarnation=2), 0, now=13), "the sequence restarts"
    assert not detector.receive(heartbeat("n2", 99, incarnation=1), 0, now=14)
    assert detector.peers["n2"].rings == {0: 13, 1: 11}


def test_rule_8_suspicion_follows_the_timeout_and_is_not_withdrawn() -> None:
    detector = new_detector()
    detector.receive(heartbeat("n2", 1), 0, now=10)
    assert detector.suspect_unreachable(10 + TIMING.failure_timeout - 1) == []
    assert detector.suspect_unreachable(10 + TIMING.failure_timeout) == [Suspicion("n2", 1, 1)]
    detector.receive(heartbeat("n2", 2), 0, now=10 + TIMING.failure_timeout)
    assert current_suspicions(detector) == (Suspicion("n2", 1, 1),)
    detector.receive(heartbeat("n2", 3, generation=2), 0, now=11 + TIMING.failure_timeout)
    assert current_suspicions(detector) == (), "the new generation is not suspected"


def test_rule_8_event_loop_delay_extends_the_timeout() -> None:
    detector = new_detector()
    detector.receive(heartbeat("n2", 1), 0, now=0)
    detector.extend_timeouts(SECOND)
    assert detector.suspect_unreachable(TIMING.failure_timeout + SECOND - 1) == []


def test_rule_8_node_known_only_from_its_member_record_is_suspected() -> None:
    detector = new_detector()
    detector.learn("n3", LeaseId(4, 2), now=0)
    assert detector.suspect_unreachable(TIMING.failure_timeout) == [Suspicion("n3", 4, 2)]


def test_rule_9_suspicion_counts_only_while_fresh() -> None:
    detector = new_detector()
    suspicions = (Suspicion("n3", 1, 1),)
    echo = Echo(1, 1, 1000, True)
    detector.receive(heartbeat("n2", 1, echo=echo, suspicions=suspicions), 0, now=2000)
    assert detector.suspecters("n3", LeaseId(1, 1), now=1000 + TIMING.failure_timeout) == ("n2",)
    assert detector.suspecters("n3", LeaseId(1, 1), now=1001 + TIMING.failure_timeout) == ()
    assert detector.suspecters("n3", LeaseId(1, 2), now=2000) == (), "a later generation"
    other_incarnation = Echo(9, 1, 1000, True)
    detector.receive(heartbeat("n2", 2, echo=other_incarnation, suspicions=suspicions), 0, now=2000)
    assert detector.suspecters("n3", LeaseId(1, 1), now=2000) == ()
