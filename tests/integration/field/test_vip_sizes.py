"""A real agent runs the numbers of groups and VIPs that `hamgr config check` accepts."""

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.agent.machine import Machine, zookeeper
from tests.integration.field.support import wait_until
from tests.support.netns import Segment

pytestmark = pytest.mark.nightly


COUNT = 1000
VIPS = [
    f'{{ address = "10.80.{1 + at // 250}.{1 + at % 250}/16", interface = "eth0" }}'
    for at in range(COUNT)
]
GROUPS = {
    "one-group": f'[group.all]\nnodes = ["n1"]\nvips = [{", ".join(VIPS)}]\n',
    "many-groups": "".join(
        f'[group.g{at}]\nnodes = ["n1"]\nvips = [{vip}]\n' for at, vip in enumerate(VIPS)
    ),
}
SETTINGS = '[heartbeat]\ninterval = "2s"\n[address]\nlifetime = "600s"\nrenew_interval = "2s"\n'
"""With this lifetime, only the deadman can remove the VIPs in time."""


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with Segment("n1") as lan, zookeeper(lan, "n1", tmp_path / "zookeeper"):
        lan.ip("n1", "address add 10.80.0.1/16 dev eth0")
        made = Machine(lan, tmp_path)
        try:
            yield made
        finally:
            made.close()


@pytest.mark.parametrize("layout", GROUPS)
def test_agent_adds_and_deadman_removes_a_thousand_vips(machine: Machine, layout: str) -> None:
    def count() -> int:
        return machine.lan.ip("n1", "-oneline address show").count("/32")

    head = machine.config.read_text().partition("[group.")[0]
    machine.config.write_text(head + SETTINGS + GROUPS[layout])
    agent = machine.start()
    wait_until(lambda: count() == COUNT, "all VIPs are present", within_s=150)
    log = (machine.folder / "log").read_text()  # `machine.log` returns only the end.
    assert "deadman" not in "".join(line for line in log.splitlines() if "ERROR" in line)
    agent.send_signal(signal.SIGSTOP)
    # The lease of a sole voter does not expire, so the deadman must be told to act.
    os.kill(int(re.findall(r"deadman is ready: process (\d+)", log)[-1]), signal.SIGTERM)
    wait_until(lambda: count() == 0, "the deadman removes all VIPs")
    agent.kill()
