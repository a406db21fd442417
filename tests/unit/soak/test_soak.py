"""Tests the soak test's fault sequence and its check for two primaries."""

import itertools

from tests.integration.postgresql.writer import Commit, by_former_primaries
from tests.soak.faults import KINDS, sequence


def test_sequence_is_repeatable_and_has_every_kind_alone_and_in_pairs() -> None:
    faults, again = (list(itertools.islice(sequence(1, list(KINDS)), 200)) for _ in range(2))
    assert faults == again
    for size in (1, 2):
        sized = [fault for fault in faults if len(fault.steps) == size]
        assert {step.kind for fault in sized for step in fault.steps} == set(KINDS)


def test_only_a_commit_sent_after_a_later_primary_acknowledged_counts_as_a_second_primary() -> None:
    overlapping = Commit("n1", 1, sent=10, acknowledged=40, timeline=1)
    new = Commit("vip", 1, sent=20, acknowledged=30, timeline=3)
    late = Commit("n1", 2, sent=50, acknowledged=60, timeline=1)
    assert by_former_primaries([overlapping, new]) == []
    assert by_former_primaries([overlapping, new, late]) == [late]
