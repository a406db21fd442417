"""Test `hamgr fence --test` with a real agent, fence_ipmilan and an emulated BMC."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.agent.machine import Machine, zookeeper
from tests.support import bmc
from tests.support.netns import Segment, eventually

pytestmark = pytest.mark.affected
PASSWORD = "c0rrect-h0rse"
BOARD = """
[node.n2]
addresses = ["{address}"]
voter = false

[fence.ipmi-n2]
agent = "fence_ipmilan"
nodes = ["n2"]
options = {{ ip = "{address}", username = "hamgr", lanplus = "1", cipher = "3" }}
secrets = {{ password = "{password}" }}
timeout = "20s"
"""


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Segment]:
    with Segment("n1", "board") as segment, zookeeper(segment, "n1", tmp_path / "zk"):
        yield segment


def test_fence_test_reports_the_power_state_without_changing_it(
    lan: Segment, tmp_path: Path
) -> None:
    password, group = tmp_path / "password", bmc.machine()
    password.write_text(PASSWORD + "\n")
    password.chmod(0o600)
    machine = Machine(lan, tmp_path)
    machine.config.write_text(
        machine.config.read_text() + BOARD.format(address=lan.address("board"), password=password)
    )
    start = group.joined(lan.namespace("board"), ["sleep", "10000"])
    command = ("fence", "n2", "--test", "--run-dir", str(machine.run_dir))
    try:
        with bmc.listening(
            lan.namespace("board"), lan.address("board"), "hamgr", password, group, start
        ) as board:
            machine.start()
            machine.until_active()
            off = machine.hamgr(*command)
            assert (off.returncode, off.stdout.partition(" (")[0]) == (0, "  ipmi-n2: n2 is off")
            with subprocess.Popen(start) as running:
                eventually(lambda: group.populated)
                on = machine.hamgr(*command)
                running.kill()
            assert (on.returncode, on.stdout.partition(" (")[0]) == (0, "  ipmi-n2: n2 is on")
            assert board.orders() == [] and PASSWORD not in machine.log() + on.stdout
        machine.stop()
    finally:
        machine.close()
        group.remove()
