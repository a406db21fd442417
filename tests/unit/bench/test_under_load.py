"""The calculations of the measurements under load."""

import pytest

from hamgr.model.types import MILLISECOND, NEVER
from tests.bench.metrics import down_ms
from tests.bench.stalls import Stall
from tests.bench.under_load import failovers, outages
from tests.lab.outage import Acknowledged
from tests.lab.vip_history import Tenure

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("periods", "expected"),
    [
        pytest.param([("n1", 1, NEVER)], 0, id="stays"),
        pytest.param([("n1", 1, 5), ("n2", 6, NEVER)], 0, id="moved before the load"),
        pytest.param([("n1", 1, 20), ("n2", 21, NEVER)], 1, id="moves"),
        pytest.param([("n1", 1, 20), ("n1", 21, NEVER)], 1, id="returns"),
        pytest.param([("n1", 1, NEVER), ("n2", 20, 21)], 1, id="second holder"),
        pytest.param([("n1", 1, 20)], 1, id="is not replaced"),
        pytest.param([("n1", 1, 20), ("n2", 21, 30), ("n1", 31, NEVER)], 2, id="moves twice"),
    ],
)
def test_each_disturbance_of_the_vip_is_one_failover(
    periods: list[tuple[str, int, int]], expected: int
) -> None:
    tenures = [Tenure(node, "10.0.0.1", begin, end) for node, begin, end in periods]
    assert failovers(tenures, since=10) == expected


def test_downtime_excludes_stalls_and_ends_with_the_observation() -> None:
    times = (1, 2, 102, 103, 900)
    replies = [Acknowledged(n, 0, ms * MILLISECOND, "n1") for n, ms in enumerate(times)]
    stalls = [Stall(10 * MILLISECOND, 40 * MILLISECOND)]
    assert down_ms(outages(replies, 0, 153 * MILLISECOND, stalls)) == 70 + 50
