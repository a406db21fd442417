"""`make demo` runs the real CRM, and is never silent for long."""

import itertools
import json
import os
import re
import signal
import subprocess
import time

import pytest

from tests.integration.install.images import ROOT
from tests.integration.install.nodes import Site, wait_for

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


@pytest.mark.timeout(1800)
def test_kept_demo_serves_the_crm_and_the_dashboard_until_an_interrupt() -> None:
    command = ["env", "--default-signal=INT", "make", "demo", "DEMO=--timing=virtual-machine"]
    with subprocess.Popen(
        [*command, "KEEP=1"],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as demo:
        assert demo.stdout
        try:
            output = "".join(itertools.takewhile(lambda line: "Ctrl-C" not in line, demo.stdout))
            print(output)  # noqa: T201 - pytest shows this only for a failed test
            dashboard, crm = re.findall(r"https?://127\.0\.0\.1:\d+/", output)
            password = re.findall(r"password (\S+)", output)[-1]
            site = Site(re.findall(r"--site (\S+)", output)[0])
            call = {"id": 1, "method": "model.company.company.search_count", "params": [[], {}]}

            def has_company() -> bool:
                login = ("-u", f"admin:{password}")
                answer = fetch(f"{crm}crm/rpc/", *login, "--json", json.dumps(call))
                return json.loads(answer or "{}").get("result") == 1

            assert "<script" in fetch(crm) and "<html" in fetch(dashboard)
            assert has_company()
            subprocess.run(re.findall(r".* power-off .*", output)[0].split(), cwd=ROOT, check=True)
            wait_for(has_company, "the CRM after the suggested power cut")
            wait_for(lambda: "degraded" in fetch(f"{dashboard}api/v1/status"), "the dashboard")
        finally:
            os.killpg(demo.pid, signal.SIGINT)
            rest = demo.stdout.read()
    assert not site.directory.exists(), rest


def fetch(url: str, *options: str) -> str:
    """Return the body of a successful answer, or ""."""
    argv = ["curl", "-fks", "--max-time", "20", "--noproxy", "*", *options, url]
    return subprocess.run(argv, capture_output=True, text=True, check=False).stdout
