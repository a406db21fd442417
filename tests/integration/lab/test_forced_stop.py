"""What does not stop on a node that is cut off is killed: stop_within is kept (rule 14)."""

import os
import select
from collections.abc import Callable
from pathlib import Path

import pytest

from hamgr.adapters.process import cgroup
from hamgr.lab.lab import Lab
from tests.integration.lab.harness import running_lab, settled_harness
from tests.integration.lab.services import group_toml, node_dir
from tests.integration.systemd.systemd_node import skip_unless_it_runs

pytestmark = [pytest.mark.lab, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

STUBBORN = (
    group_toml("app", "n1 n2 n3", 'vips = ["10.77.1.100/24"]\nstop_within = "2s"\n')
    + """
[[group.app.service]]
name = "work"
driver = "hook"
start = ["/bin/sh", "-c", "sleep 600 >/dev/null 2>&1 & echo $! >'{here}/work.pid'"]
stop = ["/bin/sh", "-c", "! kill -0 $(cat '{here}/work.pid' || echo none)"]
"""
)


@pytest.mark.parametrize("befalls", [Lab.isolate, Lab.kill_agent])
def test_it_is_killed_there_before_another_node_starts_it(
    befalls: Callable[[Lab, str], object],
) -> None:
    with running_lab("stubborn", own=STUBBORN) as lab, settled_harness(lab) as harness:
        owner = harness.client.served_by
        process = os.pidfd_open(int((node_dir(lab, owner) / "work.pid").read_text()))
        try:
            befalls(lab, owner)
            assert harness.wait_moved_from(owner)
            assert select.select([process], [], [], 0)[0], "it runs on two nodes"
        finally:
            os.close(process)
        lab.heal()
        lab.wait_settled()


def test_in_maintenance_it_outlives_the_agent_and_the_next_one_takes_it_back() -> None:
    """A node's disk may be mounted by it: what was started has to be left alone, and found."""
    with running_lab("kept", own=STUBBORN) as lab, settled_harness(lab) as harness:
        owner = harness.client.served_by
        pid = (node_dir(lab, owner) / "work.pid").read_text()
        assert lab.hamgr(owner, "maintenance", "on", "--yes").returncode == 0
        for name in lab.nodes:
            lab.stop_agent(name)
            lab.start_agent(name)
        lab.wait_status(lambda snapshot: snapshot["zookeeper"], "do not reach ZooKeeper")
        assert lab.hamgr(owner, "maintenance", "off", "--yes").returncode == 0
        lab.wait_settled()
        assert harness.client.served_by == owner
        assert (node_dir(lab, owner) / "work.pid").read_text() == pid
        os.kill(int(pid), 0)


UNIT = (
    group_toml("app", "n1 n2 n3", 'vips = ["10.77.1.100/24"]\nstop_within = "2s"\n')
    + """
[[group.app.service]]
name = "work"
driver = "systemd"
unit = "stubborn.service"
"""
)
DEAF = """
[Service]
ExecStart=/bin/sh -c 'trap "" TERM; while :; do sleep 1; done'
TimeoutStopSec=infinity
"""


def test_so_is_a_unit_that_nobody_is_left_to_stop() -> None:
    skip_unless_it_runs()
    with (
        running_lab("deaf", own=UNIT, systemd=True, units={"stubborn.service": DEAF}) as lab,
        settled_harness(lab) as harness,
    ):
        owner = harness.client.served_by
        [living] = _processes(lab, owner)
        assert living.read_text()
        lab.kill_agent(owner)
        assert harness.wait_moved_from(owner)
        assert not any(file.read_text() for file in _processes(lab, owner)), "it runs on two nodes"
        lab.heal()
        lab.wait_settled()


def _processes(lab: Lab, node: str) -> list[Path]:
    """Where the kernel lists the processes of the unit on a node."""
    return [
        *Path(str(cgroup.mount_point()), "hamgr-lab", lab.spec.name, node).glob(
            "**/stubborn.service/cgroup.procs"
        )
    ]
