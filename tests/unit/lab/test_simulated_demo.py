"""Tests of `python -m tests.lab demo --simulated`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab.programs import ROOT

pytestmark = pytest.mark.quick


WITHOUT_OPTIONAL_PACKAGES = """
import sys
sys.modules.update(dict.fromkeys(["kazoo", "pyroute2", "scapy", "systemd"]))
from tests.lab.cli import lab
lab()
"""


@pytest.mark.ci
def test_simulated_demo_is_labelled_and_needs_no_system_libraries(tmp_path: Path) -> None:
    file = tmp_path / "demo.json"
    arguments = ["demo", "--simulated", "--json", str(file)]
    process = subprocess.run(
        [sys.executable, "-c", WITHOUT_OPTIONAL_PACKAGES, *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stdout + process.stderr
    lines = process.stdout.splitlines()
    assert lines[0].startswith("SIMULATED")
    assert lines[-1].startswith("demo (simulated): ok")
    result = json.loads(file.read_text())
    assert result["simulated"] and result["ok"]
    assert 0 < result["switchover_ms"] < 50
    assert 250 < result["crash_ms"] < 400
    assert 250 < result["without_zookeeper_ms"] < 400
