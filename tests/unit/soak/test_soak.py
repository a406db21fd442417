"""Tests the fault sequence of the soak test, and how it judges its observations."""

import itertools

import pytest

from hamgr.model.types import SECOND
from tests.integration.postgresql.writer import Commit, by_former_primaries
from tests.soak.faults import HOST_KINDS, KINDS, sequence
from tests.soak.health import Statement, false_healthy
from tests.soak.known_failures import KNOWN_FAILURES

pytestmark = pytest.mark.quick


def test_sequence_is_repeatable_and_has_every_kind_alone_and_in_pairs() -> None:
    faults, again = (list(itertools.islice(sequence(1, list(KINDS)), 2000)) for _ in range(2))
    assert faults == again
    for size in (1, 2):
        sized = [fault for fault in faults if len(fault.steps) == size]
        assert {step.kind for fault in sized for step in fault.steps} == set(KINDS)


def test_run_begins_with_the_faults_of_a_host() -> None:
    faults = itertools.islice(sequence(2, list(KINDS)), len(HOST_KINDS))
    assert {step.kind for fault in faults for step in fault.steps} >= set(HOST_KINDS)


def test_only_a_commit_sent_after_a_later_primary_acknowledged_counts_as_a_second_primary() -> None:
    overlapping = Commit("n1", 1, sent=10, acknowledged=40, timeline=1)
    new = Commit("vip", 1, sent=20, acknowledged=30, timeline=3)
    late = Commit("n1", 2, sent=50, acknowledged=60, timeline=1)
    assert by_former_primaries([overlapping, new]) == []
    assert by_former_primaries([overlapping, new, late]) == [late]


@pytest.mark.parametrize(
    ("health", "asked_s", "now_s", "is_false"),
    [
        ("healthy", 15, 40, True),
        ("healthy", 15, 20, True),  # The outage has not ended yet.
        ("degraded", 15, 40, False),
        ("healthy", 10, 40, False),  # hamgr has 10 seconds to notice.
        ("healthy", 29, 40, False),  # The client was about to reconnect.
        ("healthy", 15, 16, False),  # It may be about to.
    ],
)
def test_healthy_is_false_only_within_a_long_outage(health, asked_s, now_s, is_false) -> None:
    acknowledged = [at * SECOND for at in (0, 1, 30, 31) if at <= now_s]
    reports = [Statement(node, "API", health, asked_s * SECOND, asked_s * SECOND) for node in "ab"]
    assert false_healthy(reports, acknowledged, now_s * SECOND) == (
        {SECOND: reports} if is_false else {}
    )


def test_known_failures_name_existing_kinds() -> None:
    assert set().union(*KNOWN_FAILURES.values()) <= set(KINDS)
