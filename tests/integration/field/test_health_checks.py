"""Checks, a gateway and a dampened attribute decide where groups run. Shared faults move nothing.

The client stands in for the gateway.
"""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.integration.field.support import active_nodes, cluster_status, field_lab, wait_until
from tests.lab.lab import Lab
from tests.lab.node import AGENT
from tests.lab.spec import CLIENT, address

pytestmark = pytest.mark.nightly


GATEWAY = address(CLIENT, 1)
GROUPS = f"""
[check.flag]
command = "/usr/bin/test ! -e {{here}}/sick"
interval = "300ms"
timeout = "2s"
rise = 10
fall = 2

[group.app]
nodes = ["n1", "n2", "n3"]
vips = ["10.77.1.100/24"]
track_checks = ["flag"]

[group.routed]
nodes = ["n1", "n2", "n3"]
vips = ["10.77.1.101/24"]
track_gateway = "{GATEWAY}"

[group.pinged]
nodes = ["n1", "n2", "n3"]
vips = ["10.77.1.102/24"]
node_attributes = {{ pingd = ">= 100" }}
dampen = "0s"

[group.net]
mode = "clone"
nodes = ["n1", "n2", "n3"]
[[group.net.service]]
name = "ping"
driver = "ocf"
agent = "ocf:pacemaker:ping"
monitor = {{ interval = "1s", timeout = "60s" }}
[group.net.service.parameters]
host_list = "{GATEWAY}"
multiplier = "100"
dampen = "12s"
attempts = "1"
timeout = "1"
pidfile = "{{here}}/ping"
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with field_lab("checks", custom_groups=GROUPS) as lab:
        yield lab


@pytest.fixture(autouse=True)
def healthy(lab: Lab) -> None:
    wait_healthy(lab)


def wait_healthy(lab: Lab) -> None:
    wait_until(lambda: cluster_status(lab, "n1")["health"] == "healthy", "a healthy cluster")


def placement(lab: Lab) -> dict[str, tuple[list[str], int]]:
    """Return where each group is active and its epoch, which changes with every move."""
    groups = cluster_status(lab, "n1")["groups"]
    return {group["name"]: (group["active"], group["epoch"]) for group in groups}


def check(lab: Lab, node: str, name: str) -> dict:
    checks = (lab.nodes[node].status() or {}).get("checks", ())
    return next((entry for entry in checks if entry["name"] == name), {"state": "absent"})


def wait_state(lab: Lab, name: str, state: str, *nodes: str) -> None:
    for node in nodes or lab.nodes:
        wait_until(lambda node=node: check(lab, node, name)["state"] == state, f"{node} {state}")


def wait_moved(lab: Lab, group: str, holder: str) -> None:
    wait_until(lambda: active_nodes(lab, group) not in ([], [holder]), f"a move of {group}")


@contextmanager
def gateway_silent(lab: Lab, towards: str = "") -> Iterator[None]:
    source = f"ip saddr {address(towards, 1)}" if towards else ""
    rules = (
        "add table ip t; add chain ip t i { type filter hook input priority 0; }; "
        f"add rule ip t i {source} icmp type echo-request drop"
    )
    lab.output(CLIENT, ["nft", rules])
    try:
        yield
    finally:
        lab.output(CLIENT, ["nft", "delete table ip t"])


def test_a_failed_check_moves_the_group_once_and_must_rise_again(lab: Lab) -> None:
    [holder], epoch = placement(lab)["app"]
    sick = lab.nodes[holder].local_dir / "sick"
    sick.touch()
    wait_moved(lab, "app", holder)
    problems = cluster_status(lab, "n3")["problems"]
    assert "check_failing" in [problem["code"] for problem in problems]
    failed = check(lab, holder, "flag")
    sick.unlink()
    wait_state(lab, "flag", "passing", holder)
    risen = check(lab, holder, "flag")
    successes = [entry["samples"] - entry["failed_samples"] for entry in (failed, risen)]
    assert successes[1] - successes[0] >= 10 and risen["latency_ms"] > 0
    wait_healthy(lab)
    assert placement(lab)["app"][1] == epoch + 1


def test_faults_that_all_nodes_share_move_nothing(lab: Lab) -> None:
    before = placement(lab)
    [holder], _ = before["app"]
    others = [node for node in lab.nodes if node != holder]
    with gateway_silent(lab):
        for node in (holder, *others):
            (lab.nodes[node].local_dir / "sick").touch()
            time.sleep(0.3)
        wait_state(lab, "flag", "failing")
        wait_state(lab, f"gateway {GATEWAY}", "failing")
        time.sleep(4)
        assert cluster_status(lab, "n1")["health"] == "degraded"
        for node in (*others, holder):
            (lab.nodes[node].local_dir / "sick").unlink()
            time.sleep(0.3)
    wait_healthy(lab)
    assert placement(lab) == before


def test_a_node_that_cannot_reach_the_gateway_gives_up_its_groups(lab: Lab) -> None:
    before = placement(lab)
    [holder], _ = before["routed"]
    with gateway_silent(lab, towards=holder):
        began = time.monotonic()
        wait_moved(lab, "routed", holder)
        if before["pinged"][0] == [holder]:
            wait_moved(lab, "pinged", holder)
            assert time.monotonic() - began >= 12, "the resource agent's dampen was ignored"


def workers(lab: Lab, node: str) -> list[int]:
    """Return the health check workers of a node's agent."""
    pids = lab.nodes[node].cgroup.below(AGENT).pids()
    commands = {pid: Path(f"/proc/{pid}/cmdline") for pid in pids}
    found = []
    for pid, command in commands.items():
        try:
            found += [pid] if "ProbeHandler" in command.read_text() else []
        except OSError:
            continue
    return found


def test_a_hung_worker_is_not_healthy_and_is_replaced(lab: Lab) -> None:
    [worker] = workers(lab, "n3")
    assert os.sched_getscheduler(worker) == os.SCHED_OTHER
    os.kill(worker, signal.SIGSTOP)
    wait_state(lab, f"gateway {GATEWAY}", "unknown", "n3")
    wait_state(lab, f"gateway {GATEWAY}", "passing", "n3")
    assert workers(lab, "n3") not in ([], [worker])


def test_checks_follow_the_applied_configuration(lab: Lab) -> None:
    before, file = placement(lab), lab.nodes["n1"].configuration
    original = file.read_text()
    added = original.replace('["flag"]', '["flag", "link"]')
    added += f'[check.link]\narp = "{GATEWAY}"\ninterface = "ring1"\ninterval = "300ms"\n'
    for text, state in (
        (added, "passing"),
        (added.replace(f'arp = "{GATEWAY}"', 'arp = "10.77.1.249"'), "failing"),
        (original, "absent"),
    ):
        file.write_text(text)
        result = lab.hamgr("n1", "config", "apply", "--yes", "--overwrite", "--no-rollback")
        assert result.returncode == 0, result.stdout + result.stderr
        wait_state(lab, "link", state)
    wait_healthy(lab)
    assert placement(lab) == before
