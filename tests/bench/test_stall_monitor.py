"""Test that the stall monitor detects a CPU that is monopolized by another process."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hamgr.model.types import MILLISECOND
from tests.bench.stalls import StallMonitor, stall_time

pytestmark = pytest.mark.nightly


MS = MILLISECOND
HOG = """
import os, time
os.sched_setaffinity(0, {%d})
os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(99))
end = time.monotonic() + 0.04
while time.monotonic() < end:
    pass
"""


def test_monitor_detects_a_monopolized_cpu(tmp_path: Path) -> None:
    cpu = max(os.sched_getaffinity(0))
    with StallMonitor(tmp_path) as monitor:
        monitor.wait_started()
        before = time.monotonic_ns()
        subprocess.run([sys.executable, "-c", HOG % cpu], check=True)
        after = time.monotonic_ns()
        spans = monitor.finish()
    assert stall_time(spans, before, after) > 20 * MS
