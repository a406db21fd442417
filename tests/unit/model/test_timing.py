"""Default timing and the timing constraints."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hamgr.model.timing import Timing, min_failure_timeout, timing_for_interval, timing_violations
from hamgr.model.types import MILLISECOND

pytestmark = pytest.mark.quick


@given(st.integers(5, 2000))
def test_default_timing_for_any_interval_is_safe(interval_ms: int) -> None:
    times = timing_for_interval(interval_ms * MILLISECOND)
    assert times.failure_timeout >= min_failure_timeout(times.lease)
    assert [name for name, _ in timing_violations(times) if name != "lease_ttl"] == []


def test_each_violated_constraint_is_reported() -> None:
    wrong = Timing(interval=1, lease=1, failure_timeout=1, lease_ttl=1)
    assert {name for name, _ in timing_violations(wrong)} == {
        "interval",
        "lease",
        "failure_timeout",
        "lease_ttl",
    }
    ((name, message),) = timing_violations(Timing(failure_timeout=300 * MILLISECOND))
    assert name == "failure_timeout"
    assert "1.2 x lease + 10ms" in message
