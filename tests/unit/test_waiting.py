"""Polling, on a simulated clock."""

import pytest

from hamgr import waiting

pytestmark = pytest.mark.quick


class Clock:
    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    simulated = Clock()
    monkeypatch.setattr(waiting, "time", simulated)
    return simulated


@pytest.mark.parametrize(("within_s", "times"), [(0, [0]), (3, [0, 2, 4])])
def test_attempts_cover_the_whole_period(clock: Clock, within_s: float, times: list[int]) -> None:
    assert [clock.now for _ in waiting.attempts(within_s, 2)] == times


def test_wait_ends_at_the_first_success(clock: Clock) -> None:
    assert not waiting.wait_while(lambda: clock.now < 2, 10, 1)
    assert clock.now == 2
    assert waiting.wait_until(lambda: clock.now >= 4, 10, 1)
    assert clock.now == 4


def test_timeout_returns_the_last_result(clock: Clock) -> None:
    assert waiting.wait_while(lambda: [clock.now], 3, 1) == [3]
    assert waiting.wait_until(lambda: "", 3, 1) == ""
