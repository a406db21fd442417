"""Tests of the shipped units under a real systemd, with a fake agent (standin.py)."""

import json
import subprocess
from pathlib import Path

import pytest

from hamgr.adapters.deadman import SOCKET_NAME
from tests.integration.systemd.systemd_node import ROOT, SystemdNode
from tests.support.netns import eventually

pytestmark = pytest.mark.nightly


STANDIN = Path(__file__).with_name("standin.py")
VIP = "10.99.0.100"
SHORT_TIMEOUTS = "[Service]\nWatchdogSec=1\nTimeoutAbortSec=1\nRestartSec=100ms\n"
UNITS = sorted((ROOT / "systemd").glob("*.service")) + sorted((ROOT / "systemd").glob("*.socket"))


@pytest.fixture
def node(tmp_path):
    with SystemdNode(tmp_path) as container:
        container.install(STANDIN, SHORT_TIMEOUTS)
        container.boot()
        container.do("systemctl", "enable", "--now", "hamgr-deadman.socket")
        container.do("systemctl", "start", "hamgr.service")
        yield container


def show(node, name: str, unit: str = "hamgr.service") -> str:
    return node.do("systemctl", "show", "--value", f"--property={name}", unit)


def deadman_units(node) -> list[str]:
    return (
        node.do(
            "systemctl",
            "list-units",
            "--plain",
            "--no-legend",
            "--state=active",
            "hamgr-deadman@*.service",
        )
        .split("\n")[0]
        .split()[:1]
    )


def log(node, unit: str) -> str:
    return node.do("journalctl", "--quiet", "-o", "cat", "-u", unit)


def wait_for_cleanup(node, times: int) -> str:
    """Wait until the cleanup has run `times` times, and return the log line of that run."""

    def cleanup_lines() -> list[str]:
        return [line for line in log(node, "hamgr.service").splitlines() if "cleanup: " in line]

    eventually(lambda: len(cleanup_lines()) >= times)
    return cleanup_lines()[times - 1]


def test_agent_is_ready_and_deadman_has_own_control_group(node):
    assert show(node, "ActiveState") == "active"
    assert show(node, "StatusText") == "deadman: own unit"
    agent, [deadman_unit] = show(node, "MainPID"), deadman_units(node)
    assert show(node, "MainPID", deadman_unit) not in ("0", agent)
    assert show(node, "ControlGroup", deadman_unit) != show(node, "ControlGroup")
    assert node.has("node", VIP)


def test_agent_shares_host_mount_namespace(node):
    mounts = "readlink /proc/{}/ns/mnt"
    agent = show(node, "MainPID")
    assert node.do(*mounts.format(agent).split()) == node.do(*mounts.format(1).split())


@pytest.mark.ci
def test_agent_and_deadman_have_minimal_capabilities(node):
    pids = {
        "agent": show(node, "MainPID"),
        "deadman": show(node, "MainPID", deadman_units(node)[0]),
    }
    capabilities = {
        name: int(node.do("grep", "CapEff", f"/proc/{pid}/status").split()[1], 16)
        for name, pid in pids.items()
    }
    kill, setgid, setuid, net_admin, net_raw = (1 << number for number in (5, 6, 7, 12, 13))
    deadman = net_admin | kill | 1 << 23  # CAP_SYS_NICE
    agent = deadman | net_raw | setuid | setgid | 1 << 10  # CAP_NET_BIND_SERVICE
    assert capabilities == {"agent": agent, "deadman": deadman}


@pytest.mark.parametrize("whom", ["main", pytest.param("all", marks=pytest.mark.ci)])
def test_deadman_survives_kill_of_agent_or_its_control_group(node, whom):
    node.do("systemctl", "kill", f"--kill-whom={whom}", "--signal=KILL", "hamgr.service")
    assert "vip=False deadman=False" in wait_for_cleanup(node, 1)
    eventually(lambda: "removal verified" in log(node, "hamgr-deadman@*"))
    eventually(lambda: show(node, "ActiveState") == "active")
    assert deadman_units(node)


@pytest.mark.ci
def test_deadman_kills_service_of_frozen_agent(node):
    eventually(lambda: node.do("cat", "/run/service", check=False))
    service, agent = node.do("cat", "/run/service"), show(node, "MainPID")
    assert node.do("cat", f"/proc/{service}/cgroup").endswith("/hamgr.service/group-crm")
    node.do("systemctl", "kill", "--kill-whom=main", "--signal=STOP", "hamgr.service")
    eventually(lambda: not node.do("ps", "-o", "pid=", "--pid", service, check=False))
    assert show(node, "MainPID") == agent


def test_frozen_agent_loses_vip_before_watchdog_restarts_it(node):
    before = show(node, "MainPID")
    node.do("systemctl", "kill", "--kill-whom=main", "--signal=STOP", "hamgr.service")
    eventually(lambda: not node.has("node", VIP))
    assert show(node, "MainPID") == before
    eventually(
        lambda: show(node, "NRestarts") == "1" and show(node, "ActiveState") == "active",
        within_s=60,
    )
    assert show(node, "MainPID") != before


def test_stop_ends_deadman_and_keeps_its_socket(node):
    node.do("systemctl", "stop", "hamgr.service")
    assert "stopping: vip=True deadman=True" in log(node, "hamgr.service")
    assert not node.has("node", VIP)
    eventually(lambda: not deadman_units(node))
    node.do("test", "-S", f"/run/hamgr/{SOCKET_NAME}")
    node.do("systemctl", "start", "hamgr.service")
    assert show(node, "StatusText") == "deadman: own unit"


def test_deadman_stops_after_agent_at_shutdown(node):
    journal = node.root / "var/log/journal"
    node.do("mkdir", "-p", "/var/log/journal")
    node.do("journalctl", "--flush")
    node.shut_down()
    lines = subprocess.run(
        ["journalctl", f"--directory={journal}", "-o", "cat", "-u", "hamgr.service"],
        check=True,
        capture_output=True,
        text=True,
    ).stdout
    assert "stopping: vip=True deadman=True" in lines


NO_SOCKET = (
    "sh",
    "-c",
    "systemctl disable --now hamgr-deadman.socket && "
    "rm /etc/systemd/system/hamgr-deadman.socket && systemctl daemon-reload",
)


def restart_without(node, *how_to_break: str) -> None:
    node.do("systemctl", "stop", "hamgr.service")
    node.do(*how_to_break)
    node.do("rm", "-f", "/var/lib/hamgr/started")
    node.do("systemctl", "start", "hamgr.service")


@pytest.mark.parametrize(
    "how_to_break", [NO_SOCKET, ("rm", "/opt/hamgr/bin/python3")], ids=["no socket", "broken unit"]
)
def test_deadman_runs_as_child_when_its_unit_is_unavailable(node, how_to_break):
    restart_without(node, *how_to_break)
    assert show(node, "StatusText") == "deadman: child"
    assert SOCKET_NAME in log(node, "hamgr.service") or how_to_break is NO_SOCKET


@pytest.mark.parametrize(("whom", "is_left"), [("main", False), ("all", True)])
def test_child_deadman_dies_with_control_group_and_leaves_vip(node, whom, is_left):
    """This failure is the reason why the deadman has its own unit."""
    restart_without(node, *NO_SOCKET)
    assert node.has("node", VIP)
    node.do("systemctl", "kill", f"--kill-whom={whom}", "--signal=KILL", "hamgr.service")
    assert f"vip={is_left}" in wait_for_cleanup(node, 2)


def test_journal_entries_can_be_selected_by_field(node):
    entry = json.loads(node.do("journalctl", "-o", "json", "HAMGR_GROUP=crm"))
    assert (entry["MESSAGE"], entry["HAMGR_EPOCH"], entry["HAMGR_REASON"]) == (
        "active",
        "7",
        "ACTIVE",
    )
    assert entry["_SYSTEMD_UNIT"] == "hamgr.service"


@pytest.mark.ci
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_units_pass_systemd_analyze_verify(unit, tmp_path):
    """Errors about missing executables are ignored, because hamgr is not installed on the host."""
    output = subprocess.run(
        ["systemd-analyze", "verify", *map(str, UNITS)], capture_output=True, text=True, check=False
    ).stderr
    errors = [line for line in output.splitlines() if "is not executable" not in line]
    assert not [line for line in errors if unit.name.partition(".")[0] in line]


@pytest.mark.parametrize(
    ("unit", "worst"), [("hamgr-deadman@.service", 3.0), ("hamgr.service", 6.0)]
)
def test_unit_security_exposure_is_below_threshold(unit, worst):
    subprocess.run(
        [
            "systemd-analyze",
            "security",
            "--offline=true",
            "--no-pager",
            f"--threshold={worst * 10:.0f}",
            str(ROOT / "systemd" / unit),
        ],
        check=True,
        capture_output=True,
    )
