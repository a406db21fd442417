"""`make demo` runs the real CRM, and is never silent for long."""

import itertools
import re
import subprocess
import time

import pytest

from tests.integration.install.images import ROOT

MAX_SILENCE_S = 15.0
pytestmark = pytest.mark.nightly


@pytest.mark.timeout(1800)
def test_demo_loses_no_record_and_reports_its_progress() -> None:
    command = ["make", "demo", "DEMO=--timing=virtual-machine", "KEEP=0"]
    output, times = "", [time.monotonic()]
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as demo:
        assert demo.stdout
        for line in demo.stdout:
            output += line
            times.append(time.monotonic())
    times.append(time.monotonic())
    assert demo.returncode == 0, output
    # The simulated demo succeeds too, but has no customers.
    assert re.search(r"saved [1-9]\d* customers .* lost 0", output), output
    assert max(end - start for start, end in itertools.pairwise(times)) < MAX_SILENCE_S, output
