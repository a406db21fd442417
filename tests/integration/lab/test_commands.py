"""Test the effects, output and exit status of the `python -m tests.lab` commands."""

import json
import os
import re
import subprocess
from collections.abc import Iterable, Iterator
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest

from tests.integration.lab.harness import WAIT_S
from tests.integration.lab.leftovers import lab_processes, leftovers
from tests.integration.lab.services import wait
from tests.lab import cleanup
from tests.lab.cgroup import Cgroup
from tests.lab.lab import Lab
from tests.lab.node import EXEC
from tests.lab.programs import module_command
from tests.lab.report import NodeReport, report, rows
from tests.lab.spec import CLIENT, VIP

pytestmark = pytest.mark.nightly


def hamgr_lab(name: str, *args: str) -> subprocess.CompletedProcess[str]:
    """Run a `python -m tests.lab` command on the named lab and wait for it to exit."""
    return subprocess.run(argv(name, *args), check=False, capture_output=True, text=True)


def argv(name: str, *args: str) -> list[str]:
    size = 2 if args[0] == "fault" else 1
    return [*module_command("tests.lab"), *args[:size], "--name", name, *args[size:]]


def lab_output(name: str, *args: str) -> str:
    result = hamgr_lab(name, *args)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    """A lab with hooks, managed by CLI commands. `down` must clean up after killed commands."""
    name = f"tcmd{os.getpid()}"
    try:
        output = lab_output(name, "up", "--hooks")
        assert output.splitlines()[-1] == (
            f"lab {name} is up in /run/hamgr-lab/{name}: "
            f"try python -m tests.lab status --name {name}"
        )
        yield Lab.find(name)
        killed = [
            subprocess.Popen(argv(name, *args), stdout=subprocess.DEVNULL)
            for args in (("exec", "n1", "--", "sleep", "1000"), ("probe", "--seconds", "1000"))
        ]
        wait(
            lambda: all(Cgroup.for_lab(name).below(host, EXEC).populated for host in ("n1", CLIENT))
        )
        for process in killed:
            process.kill()
            process.wait()
        processes = lab_processes(name)
        assert lab_output(name, "down") == f"lab {name} is down\n"
        assert leftovers(name) == {}
        assert [process for process in processes if process.alive] == []
        second_down = hamgr_lab(name, "down")
        assert (second_down.returncode, second_down.stderr) == (
            1,
            f"Error: lab {name} does not exist\n",
        )
    finally:
        with cleanup.registry():
            cleanup.remove(name)


def node_report(lab: Lab, node: str) -> NodeReport:
    return next(entry for entry in report(lab).nodes if entry.name == node)


def rows_of(lab: Lab) -> dict[str, tuple[str, ...]]:
    """Return the rows of `python -m tests.lab status` by node name."""
    return {row[0]: row for row in rows(report(lab))}


def current_holder(lab: Lab) -> str:
    return next(entry.name for entry in report(lab).nodes if VIP in entry.vips)


def fault(lab: Lab, *args: str) -> str:
    return lab_output(lab.spec.name, "fault", *args)


def test_exec_returns_output_and_exit_status(lab: Lab) -> None:
    name = lab.spec.name
    shown = json.loads(lab_output(name, "exec", "n2", "--", "hamgr", "status", "--json", "--wait"))
    assert (shown["node"], shown["health"]) == ("n2", "healthy")
    assert hamgr_lab(name, "exec", CLIENT, "--", "sh", "-c", "exit 7").returncode == 7
    assert hamgr_lab(name, "exec", "n1", "--", "sh", "-c", "kill -9 $$").returncode == 128 + 9
    unknown_node = hamgr_lab(name, "exec", "n9", "--", "true")
    assert (unknown_node.returncode, unknown_node.stderr) == (
        1,
        "Error: unknown node n9; the nodes are n1, n2, n3\n",
    )


def test_network_faults_are_listed_in_status_until_healed(lab: Lab) -> None:
    faults = {
        ("cut", "n3", "--ring", "2"): "n3 has no carrier on ring 2",
        ("isolate", "n3"): "n3 is isolated",
        ("drop-inbound", "n1"): "traffic to n1 is dropped",
        ("drop-outbound", "n2"): "traffic from n2 is dropped",
        ("block", "n1", "n2", "--one-way"): "traffic from n1 to n2 is dropped",
        ("loss", "7"): "7 % of the frames between nodes are lost",
        ("loss", "3", "--heartbeats"): "3 % of the heartbeats are lost",
        ("hook", "n1", "demote", "fail"): "demote fails on n1",
    }
    for args, expected in faults.items():
        assert fault(lab, *args) == expected + "\n"
    shown = lab_output(lab.spec.name, "status").splitlines()
    assert {line.removeprefix("fault: ") for line in shown if line.startswith("fault: ")} == {
        *faults.values()
    }
    assert lab_output(lab.spec.name, "heal") == "healed\n"
    assert not lab.faults
    lab.wait_settled(within_s=0)


def test_power_and_process_faults_take_effect(lab: Lab) -> None:
    node = next(name for name in lab.nodes if name != current_holder(lab))
    for command, expected, agent, deadman in (
        ("freeze", f"froze the agent on {node}", "stopped", "running"),
        ("thaw", f"resumed the agent on {node}", "running", "running"),
        ("freeze-all", f"froze the agent and the deadman on {node}", "frozen", "frozen"),
        ("thaw", f"resumed the agent on {node}", "running", "running"),
        ("stop", f"stopped the agent on {node}", "down", "down"),
        ("start", f"started the agent on {node}", "running", "running"),
        ("kill", f"killed the agent on {node}", "down", "down"),
        ("crash", f"{node} has no power", "down", "down"),
        ("boot", f"{node} has power again", "running", "running"),
    ):
        assert fault(lab, command, node) == expected + "\n"
        wait(lambda states=(agent, deadman): rows_of(lab)[node][2:4] == states)
        assert node_report(lab, node).power == (command != "crash")
    lab.wait_settled()
    deadman = lab.nodes[node].deadman_pid()
    assert deadman is not None
    assert fault(lab, "kill-deadman", node) == f"killed the deadman on {node}\n"
    wait(lambda: lab.nodes[node].deadman_pid() not in (None, deadman))
    lab.heal()


@pytest.mark.affected
@pytest.mark.parametrize(
    "args, expected",
    [
        (("crash", "n9"), "unknown node n9; the nodes are n1, n2, n3"),
        (("boot", "n1"), "n1 is already powered on"),
        (("cut", "n1", "--ring", "3"), "ring 3 does not exist; the lab has 2 rings"),
        (("loss", "101"), "loss must be between 0 and 100 percent, not 101"),
        (("zookeeper-down", "n4"), "unknown node n4; the nodes are n1, n2, n3"),
    ],
    ids=str,
)
def test_invalid_fault_is_rejected_without_effect(
    lab: Lab, args: tuple[str, ...], expected: str
) -> None:
    result = hamgr_lab(lab.spec.name, "fault", *args)
    assert (result.returncode, result.stdout, result.stderr) == (1, "", f"Error: {expected}\n")
    assert not lab.faults


def test_zookeeper_down_and_up(lab: Lab) -> None:
    leader = fault(lab, "zookeeper-leader").strip()
    assert node_report(lab, leader).zookeeper == "leader"
    assert fault(lab, "zookeeper-down", leader) == f"killed ZooKeeper on {leader}\n"
    assert node_report(lab, leader).zookeeper == "down"
    assert fault(lab, "zookeeper-down") == "killed ZooKeeper on n1, n2, n3\n"
    assert fault(lab, "zookeeper-leader") == "none\n"
    assert fault(lab, "zookeeper-up") == "started ZooKeeper on n1, n2, n3\n"
    assert {entry.zookeeper for entry in report(lab).nodes} == {"leader", "follower"}
    lab.heal()


def test_probe_reports_outage_as_text_and_json(lab: Lab) -> None:
    lab.wait_settled()
    old = current_holder(lab)
    probe = [
        subprocess.Popen(
            argv(lab.spec.name, "probe", "--seconds", "120", *args),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for args in ((), ("--json",))
    ]
    text, progress = probe[0].stdout, probe[1].stderr
    assert text is not None and progress is not None

    def read_until_takeover(stream: Iterable[str]) -> list[str]:
        return [*takewhile(lambda line: " replies" not in line or old in line, stream)]

    assert all(f"{old} replies" in stream.readline() for stream in (text, progress))
    assert fault(lab, "crash", old) == f"{old} has no power\n"
    lines = read_until_takeover(text)
    read_until_takeover(progress)
    for process in probe:
        process.terminate()
    lines += probe[0].communicate(timeout=WAIT_S)[0].splitlines()
    summary: dict[str, Any] = json.loads(probe[1].communicate(timeout=WAIT_S)[0])
    assert [process.returncode for process in probe] == [0, 0]
    new = current_holder(lab)
    change = next(gap for gap in summary["outages"] if gap["after"] != gap["before"])
    assert summary["schema"] == 1 and summary["nodes"] == [old, new]
    assert (change["before"], change["after"]) == (old, new)
    assert change["ms"] == (change["end"] - change["start"]) / 1e6 > 0
    assert 0 < summary["acknowledged"] < summary["sent"]
    assert f"{old} stopped replying" in "\n".join(lines)
    assert any(
        line.startswith("outage ") and line.endswith(f" ms: {old}, then {new}") for line in lines
    )
    assert lines[-1].endswith(" acknowledged")
    lab.heal()


@pytest.mark.affected
def test_demo_reports_three_failovers_and_cleans_up(tmp_path: Path) -> None:
    file = tmp_path / "build" / "demo.json"
    result = subprocess.run(
        [*module_command("tests.lab"), "demo", "--json", str(file)],
        check=False,
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    last = result.stdout.splitlines()[-1]
    assert re.fullmatch(
        r"demo: ok  crash \d+ ms  switchover \d+ ms  without ZooKeeper \d+ ms"
        r"  nodes with the VIP at once: 1",
        last,
    )
    summary = json.loads(file.read_text())
    assert summary["ok"] and summary["owners_max"] == 1 and summary["writes"]["lost"] == 0
    eviction_phases = ["detection", "quorum", "decision", "address", "first reply"]
    phases = {
        "crash": eviction_phases,
        "without_zookeeper": eviction_phases,
        "switchover": ["stop", "handover", "address", "first reply"],
    }
    for scenario, names in phases.items():
        assert list(summary[scenario]["phases"]) == names
        assert sum(summary[scenario]["phases"].values()) == pytest.approx(
            summary[scenario]["outage_ms"], abs=0.1
        )
        assert summary[scenario]["timeline"][-1]["what"] == "first reply"
    name = re.search(r"\blab (demo\d+)", result.stdout)
    assert name is not None and leftovers(name[1]) == {}
