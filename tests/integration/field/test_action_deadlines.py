"""The engine fails an action that its driver does not answer."""

import os
import signal
from pathlib import Path

import pytest

from tests.integration.field.support import active_nodes, field_lab, wait_until
from tests.lab.node import AGENT

pytestmark = pytest.mark.nightly


GROUPS = """
[group.app]
nodes = ["n1", "n2", "n3"]
vips = ["10.77.1.100/24"]
[[group.app.service]]
name = "service"
start = ["/usr/bin/touch", "{here}/on"]
stop = ["/bin/rm", "-f", "{here}/on"]
start_timeout = "3s"
stop_timeout = "3s"
max_restarts = 0
"""


def test_group_moves_on_after_the_command_runner_has_hung_during_a_start():
    with field_lab("late", custom_groups=GROUPS) as lab:
        (holder,) = active_nodes(lab, "app")
        target = lab.nodes["n2" if holder == "n1" else "n1"]
        runners = [
            pid
            for pid in target.cgroup.below(AGENT).pids()
            if b"runner" in Path(f"/proc/{pid}/cmdline").read_bytes()
        ]
        assert runners

        def has_failed() -> bool:
            return bool(target.status()["snapshot"]["groups"][0]["services"][0]["reason"])

        for pid in runners:
            os.kill(pid, signal.SIGSTOP)
        try:
            lab.hamgr(holder, "switchover", "app", "--to", target.name, "--yes", "--timeout", "3")
            wait_until(has_failed, "the start has failed")
        finally:
            for pid in runners:
                os.kill(pid, signal.SIGCONT)
        wait_until(lambda: active_nodes(lab, "app"), "the group is active again")
        assert sum((node.local_dir / "on").exists() for node in lab.nodes.values()) == 1
