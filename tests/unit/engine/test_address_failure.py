"""Tests of the time for which a failed address operation makes a node ineligible."""

import pytest

from hamgr.engine.address_failure import FIRST_PAUSE, AddressFailure

pytestmark = pytest.mark.quick


def test_pause_doubles_only_for_a_failure_after_a_pause() -> None:
    failure = AddressFailure()
    failure.record("first", 0)
    failure.record("second", 1)
    assert failure.problem(FIRST_PAUSE) == "second"
    assert not failure.problem(FIRST_PAUSE + 1)
    failure.record("third", 2 * FIRST_PAUSE)
    assert failure.problem(4 * FIRST_PAUSE - 1) and not failure.problem(4 * FIRST_PAUSE)


def test_success_ends_the_pause_and_its_doubling() -> None:
    failure = AddressFailure()
    failure.record("error", 0)
    failure.clear()
    assert not failure.problem(1)
    failure.record("error", FIRST_PAUSE)
    assert not failure.problem(2 * FIRST_PAUSE)
