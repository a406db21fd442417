"""The endurance measurement detects leaks, and restarts that would hide them."""

from collections.abc import Callable

import pytest

from tests.bench.crm.endurance import check_limits, summarize
from tests.bench.crm.usage import Sample, Usage
from tests.bench.metrics import Figure
from tests.lab.spec import OwnerProcess

pytestmark = pytest.mark.quick


MINUTES = 60
FLAT = Usage(30, 20, 4)
Web = Callable[[int], tuple[int, Usage] | None]
"""The web server's pid and usage by minute, or None if it is not running."""


def exceeded_limits(web: Web) -> int:
    samples = []
    for minute in range(MINUTES):
        samples.append(Sample(minute * 60, "agent", OwnerProcess(1, 1), FLAT))
        if state := web(minute):
            samples.append(Sample(minute * 60, "web", OwnerProcess(state[0], 1), state[1]))
    values = summarize(samples, MINUTES * 60)
    figures = [Figure(measurement="endurance", **value._asdict()) for value in values]
    return sum(not check.reached for check in check_limits(figures))


@pytest.mark.parametrize(
    "web",
    [
        pytest.param(lambda minute: (2, FLAT._replace(memory_mib=min(minute, 9))), id="warm-up"),
        pytest.param(lambda minute: (2, Usage(99, 99, 99) if minute == 59 else FLAT), id="peak"),
    ],
)
def test_temporary_growth_is_flat(web: Web) -> None:
    assert exceeded_limits(web) == 0


@pytest.mark.parametrize(
    "web",
    [
        pytest.param(lambda minute: (2, FLAT._replace(memory_mib=minute / 10)), id="memory"),
        pytest.param(lambda minute: (2, FLAT._replace(descriptors=minute // 10)), id="descriptors"),
        pytest.param(lambda minute: (2, FLAT._replace(threads=minute // 10)), id="threads"),
        pytest.param(lambda minute: (2 + minute // 30, FLAT), id="restart"),
        pytest.param(lambda minute: (2, FLAT) if minute < 30 else None, id="exit"),
    ],
)
def test_leak_or_restart_exceeds_a_limit(web: Web) -> None:
    assert exceeded_limits(web) == 1
