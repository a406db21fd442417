"""When a proxy counts as congested, and the limits of its access log."""

import os

import pytest

from hamgr.drivers.balancer.access_log import FILES_MAX, AccessLog
from hamgr.drivers.balancer.request_meter import FinishedRequest, RequestMeter, RequestOutcome
from hamgr.model.traffic import WINDOW_S, ProxyTraffic
from tests.integration.field.support import wait_until

pytestmark = pytest.mark.quick

ANSWER = FinishedRequest(RequestOutcome.ANSWERED, 20)


@pytest.mark.parametrize(
    ("queue", "is_congested"),
    [([200, 200, 200, 0] * 5, False), ([3] * 20, False), ([200] * 7, True)],
    ids=["bursts", "short waits", "long waits"],
)
def test_only_lasting_long_waits_are_congestion(queue, is_congested):
    meter = RequestMeter()
    reports = [meter.update([ANSWER] * 50, queued, now) for now, queued in enumerate(queue)]
    assert any(each.is_congested for each in reports) == is_congested


def test_only_the_totals_outlast_the_window():
    meter = RequestMeter()
    first = meter.update([ANSWER, FinishedRequest(RequestOutcome.REFUSED, 10**7)], 0, 0)
    assert first.is_congested and first.recent.requests == 2
    assert meter.update([], 0, WINDOW_S) == ProxyTraffic(total=first.total)


def test_log_keeps_only_the_latest_files(tmp_path):
    log = AccessLog(tmp_path / "log", bytes_max=4)
    for number in range(15):
        log.append(b"%02d\n" % number)
    expected = {b"%02d\n" % number for number in range(15 - FILES_MAX, 15)}

    def is_complete():
        try:
            return {file.read_bytes() for file in tmp_path.iterdir()} == expected
        except FileNotFoundError:  # The rotation is in progress.
            return False

    wait_until(is_complete, "the oldest lines are gone")


@pytest.mark.timeout(30)
def test_hung_disk_does_not_block_the_caller(tmp_path):
    os.mkfifo(tmp_path / "log")
    log = AccessLog(tmp_path / "log")
    for _ in range(1000):
        log.append(b"line\n")
