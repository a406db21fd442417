"""Test that a service that does not stop is killed within `stop_within` (protocol rule 14)."""

import os
import select
from collections.abc import Callable
from pathlib import Path

import pytest

from hamgr.adapters.process import cgroup, syscalls
from tests.integration.lab.harness import running_lab, settled_harness
from tests.integration.lab.services import group_toml, node_dir
from tests.lab.lab import Lab

pytestmark = pytest.mark.affected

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


@pytest.mark.parametrize("fault", [Lab.isolate, Lab.kill_agent])
def test_service_is_killed_before_another_node_starts_it(
    fault: Callable[[Lab, str], object],
) -> None:
    with running_lab("stubborn", custom_groups=STUBBORN) as lab, settled_harness(lab) as harness:
        holder = harness.client.served_by
        process = syscalls.pidfd_open(int((node_dir(lab, holder) / "work.pid").read_text()))
        try:
            fault(lab, holder)
            assert harness.wait_moved_from(holder)
            assert select.select([process], [], [], 0)[0], "the service runs on two nodes"
        finally:
            os.close(process)
        lab.heal()
        lab.wait_settled()


def test_service_survives_agent_restart_in_maintenance() -> None:
    """The restarted agent must adopt the running process, which might be serving a mounted disk."""
    with running_lab("kept", custom_groups=STUBBORN) as lab, settled_harness(lab) as harness:
        holder = harness.client.served_by
        pid = (node_dir(lab, holder) / "work.pid").read_text()
        assert lab.hamgr(holder, "maintenance", "on", "--yes").returncode == 0
        for name in lab.nodes:
            lab.stop_agent(name)
            lab.start_agent(name)
        lab.wait_status(lambda snapshot: snapshot["zookeeper"], "do not reach ZooKeeper")
        assert lab.hamgr(holder, "maintenance", "off", "--yes").returncode == 0
        lab.wait_settled()
        assert harness.client.served_by == holder
        assert (node_dir(lab, holder) / "work.pid").read_text() == pid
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
IGNORES_SIGTERM = """
[Service]
ExecStart=/bin/sh -c 'trap "" TERM; while :; do sleep 1; done'
TimeoutStopSec=infinity
"""


def test_unit_is_killed_after_agent_is_killed() -> None:
    with (
        running_lab(
            "deaf", custom_groups=UNIT, systemd=True, units={"stubborn.service": IGNORES_SIGTERM}
        ) as lab,
        settled_harness(lab) as harness,
    ):
        holder = harness.client.served_by
        [procs_file] = _processes(lab, holder)
        assert procs_file.read_text()
        lab.kill_agent(holder)
        assert harness.wait_moved_from(holder)
        assert not any(file.read_text() for file in _processes(lab, holder)), (
            "the service runs on two nodes"
        )
        lab.heal()
        lab.wait_settled()


def _processes(lab: Lab, node: str) -> list[Path]:
    """Return the cgroup.procs files of the unit on a node."""
    return [
        *Path(str(cgroup.mount_point()), "hamgr-lab", lab.spec.name, node).glob(
            "**/stubborn.service/cgroup.procs"
        )
    ]
