"""The watchdog device in the cluster status."""

import pytest

from hamgr.ports import WatchdogStatus
from tests.unit.status import cluster
from tests.unit.status.cluster import from_agent

pytestmark = pytest.mark.quick


DEVICE = "/dev/watchdog"
BUSY = WatchdogStatus(device=DEVICE, error="cannot be opened: busy")


@pytest.mark.parametrize(
    ("watchdog", "expected"),
    [
        (WatchdogStatus(), "memory locked, max delay"),
        (
            WatchdogStatus(device=DEVICE, identity="iTCO_wdt", timeout_s=10, held=True),
            "memory locked, watchdog iTCO_wdt 10 s, max delay",
        ),
        (
            WatchdogStatus(device=DEVICE, identity="iTCO_wdt", timeout_s=10),
            "watchdog iTCO_wdt 10 s closed,",
        ),
        (WatchdogStatus(device=DEVICE, timeout_s=10), f"watchdog {DEVICE} not in use,"),
        (BUSY, f"watchdog {DEVICE} unavailable,"),
    ],
)
def test_source_line_describes_the_watchdog(watchdog: WatchdogStatus, expected: str) -> None:
    assert expected in from_agent(cluster.status(watchdog=watchdog)).source_detail
