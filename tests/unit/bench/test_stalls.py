"""Test that CPU stalls are excluded from the measured outage."""

import pytest

from hamgr.model.types import MILLISECOND
from tests.bench.metrics import RunTimes, down_ms, outage_ms, reply_gaps, still_ms
from tests.bench.stalls import Stall, merged, stall_time
from tests.lab.outage import Acknowledged

pytestmark = pytest.mark.quick


MS = MILLISECOND


def stalls(*spans: tuple[int, int]) -> list[Stall]:
    return [Stall(start * MS, end * MS) for start, end in spans]


def test_overlapping_stalls_count_once() -> None:
    assert merged(stalls((30, 40), (10, 20), (15, 25), (16, 17))) == stalls((10, 25), (30, 40))
    assert stall_time(stalls((10, 25), (30, 40)), 20 * MS, 35 * MS) == 10 * MS


def test_gap_duration_excludes_stalls() -> None:
    replies = [
        Acknowledged(number, at * MS, at * MS, "n1")
        for number, at in enumerate((0, 50, 51, 80, 81))
    ]
    gaps = reply_gaps(replies, 10 * MS, 81 * MS, stalls((20, 35), (45, 48), (51, 75), (90, 99)))
    assert [gap.length // MS for gap in gaps] == [32, 1, 5, 1, 0]
    assert outage_ms(gaps, RunTimes(10 * MS, 81 * MS, 81 * MS)) == 32
    assert down_ms(gaps) == 32, "without its stall, the second long gap is below the threshold"
    assert down_ms(gaps, 30 * MS) == 12, "8 of the remaining 20 ms were stalls"
    assert still_ms(gaps) == 42
