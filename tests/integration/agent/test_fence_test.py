"""Tests of `hamgr fence --test` with a real agent, a script as fence device, and ZooKeeper."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.agent.machine import Machine
from tests.support.netns import eventually

pytestmark = pytest.mark.nightly


DEVICES = """
[node.n2]
addresses = ["10.0.0.2"]
voter = false

[fence.pdu]
command = ["{folder}/device"]
nodes = {{ n2 = "4" }}
timeout = "5s"
"""


@pytest.fixture
def running(machine: Machine) -> Iterator[Machine]:
    machine.config.write_text(machine.config.read_text() + DEVICES.format(folder=machine.folder))
    device(machine, on=True)
    machine.start()
    machine.until_active()
    yield machine
    machine.stop()


def device(machine: Machine, *, on: bool) -> None:
    script = machine.folder / "device"
    script.write_text(
        f"#!/bin/sh\necho $HAMGR_FENCE_ACTION >> {machine.folder}/asked\n"
        f"echo plug $HAMGR_FENCE_PLUG: no such outlet\nexit {0 if on else 1}\n"
    )
    script.chmod(0o755)


def test_passed_test_is_stored_in_zookeeper_and_failure_is_reported(running: Machine) -> None:
    here = ("--run-dir", str(running.run_dir))
    status = json.loads(running.hamgr("status", "--json", *here).stdout)
    assert [node["fence_tested"] for node in status["nodes"]] == [None, False]
    assert any("n2" in str(note) and "test" in str(note) for note in status["notes"])

    tested = running.hamgr("fence", "n2", "--test", *here)
    assert tested.returncode == 0, tested.stdout + tested.stderr
    assert tested.stdout.startswith("  pdu: n2 is on (")
    assert (running.folder / "asked").read_text().split() == ["monitor", "status"]
    eventually(lambda: running.status()["fence_tests"]["n2"]["by"] == "n1")
    running.stop()

    # The result is available without an agent, and to the next incarnation.
    device(running, on=False)
    without = running.hamgr("status", "--json", "--config", str(running.config), *here)
    assert json.loads(without.stdout)["nodes"][1]["fence_test"]["devices"] == ["pdu"]
    running.start()
    running.until_active()
    eventually(lambda: (running.status()["fence_tests"].get("n2") or {}).get("by") == "n1")
    failed = running.hamgr("fence", "n2", "--test", "--json", *here)
    assert failed.returncode == 1
    answer = json.loads(failed.stdout)
    assert answer["state"] == "failed" and "plug 4: no such outlet" in answer["reason"]


def test_node_cannot_test_its_own_devices(running: Machine) -> None:
    result = running.hamgr("fence", "n1", "--test", "--run-dir", str(running.run_dir))
    assert result.returncode == 3
    assert "run this on n2" in " ".join(result.stdout.split())
    assert not Path(running.folder / "asked").exists()
