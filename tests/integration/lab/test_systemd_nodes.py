"""Test lab nodes that run their own systemd: units, power loss and cleanup."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.lab.harness import running_lab
from tests.integration.lab.leftovers import leftovers
from tests.lab import cleanup, node_container, systemd
from tests.lab.cgroup import Cgroup
from tests.lab.lab import Lab
from tests.lab.programs import module_command
from tests.lab.spec import LabError, LabSpec, directory
from tests.lab.user_groups import local_dir
from tests.support.netns import eventually

pytestmark = pytest.mark.nightly


HERE = "ExecStart=/bin/sh -c 'echo %H > {here}/name; exec sleep 1000'"
UNITS = {
    "here.service": f"[Service]\n{HERE}\nExecStopPost=/bin/rm {{here}}/name\n",
    "echo.service": "[Service]\nType=oneshot\nExecStart=/bin/echo test message\n",
    "other.service": "[Service]\nExecStart=/bin/sleep 1000\n",
}


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("booted", zookeeper=False, agents=False, systemd=True, units=UNITS) as lab:
        yield lab


def systemctl(lab: Lab, node: str, *args: str) -> str:
    return lab.output(node, ["systemctl", *args]).strip()


def active_state(lab: Lab, node: str, unit: str) -> str:
    return systemctl(lab, node, "show", "--value", "--property=ActiveState", unit)


def test_each_node_has_private_units_and_directory(lab: Lab) -> None:
    systemctl(lab, "n1", "start", "here.service")
    assert [active_state(lab, node, "here.service") for node in lab.nodes] == [
        "active",
        "inactive",
        "inactive",
    ]
    name_file = lab.nodes["n1"].local_dir / "name"
    eventually(lambda: name_file.exists() and name_file.read_text() == "n1\n")
    path = local_dir(lab.directory) / "name"
    assert lab.output("n1", ["cat", str(path)]) == "n1\n", (
        "other processes of the node see the file"
    )
    assert not path.exists()
    assert UNITS["other.service"] in systemctl(lab, "n1", "cat", "other.service") + "\n"
    systemctl(lab, "n1", "stop", "here.service")
    assert list(lab.nodes["n1"].local_dir.iterdir()) == []


def test_node_journal_is_readable(lab: Lab) -> None:
    systemctl(lab, "n1", "start", "echo.service")
    journal = f"{lab.nodes['n1'].directory}/root/var/log/journal"
    eventually(
        lambda: (
            "test message"
            in lab.output("n1", ["journalctl", "-q", "-D", journal, "-u", "echo.service"])
        )
    )


def test_crash_stops_units_and_preserves_disk(lab: Lab) -> None:
    node = lab.nodes["n2"]
    systemctl(lab, "n2", "start", "here.service", "other.service")
    drop_in = "mkdir /run/systemd/system/here.service.d"
    lab.output("n2", ["sh", "-c", drop_in])
    etc = Path(f"{node.directory}/root/etc/kept")
    etc.write_text("it is\n")
    machine = (etc.parent / "machine-id").read_text()
    at = lab.crash("n2")
    assert at <= time.monotonic_ns() and node.cgroup.pids() == []
    lab.heal()
    assert (
        active_state(lab, "n2", "here.service")
        == active_state(lab, "n2", "other.service")
        == "inactive"
    )
    assert lab.output("n2", ["sh", "-c", "ls -d /run/systemd/system/*.d || true"]) == ""
    assert list(node.local_dir.iterdir()) == []
    assert etc.read_text() == "it is\n"
    assert (etc.parent / "machine-id").read_text() == machine != ""


def test_heal_boots_systemd_after_poweroff(lab: Lab) -> None:
    lab.exec("n3", ["systemctl", "--no-block", "poweroff"])  # The shutdown can kill systemctl.
    eventually(lambda: not lab.nodes["n3"].cgroup.below("systemd").populated)
    lab.heal()
    assert active_state(lab, "n3", "other.service") == "inactive"


def test_lab_up_fails_without_systemd_nspawn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd.shutil, "which", lambda program: None)
    spec = LabSpec(name=f"tnone{os.getpid()}", zookeeper=False, agents=False, systemd=True)
    with pytest.raises(
        LabError,
        match="cannot run systemd on the nodes: "
        r"systemd-nspawn is not installed \(Debian: systemd-container\)",
    ):
        Lab.up(spec)
    assert leftovers(spec.name) == {}


def test_lab_up_shows_output_of_systemd_that_fails_to_boot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        node_container.NodeSystemd,
        "command",
        lambda *_: ["sh", "-c", "echo no room; exit 1"],
    )
    spec = LabSpec(name=f"tsick{os.getpid()}", zookeeper=False, agents=False, systemd=True)
    with pytest.raises(LabError, match="(?s)n1: systemd has exited.*no room"):
        Lab.up(spec)
    assert leftovers(spec.name) == {}


@pytest.mark.parametrize("name", ["here", "a/b.service", "x.conf"])
def test_invalid_unit_file_name_is_rejected(name: str) -> None:
    assert LabSpec(systemd=True, units={name: ""}).validate() == [
        f"units: {name} is not a valid unit file name"
    ]
    assert LabSpec(units={"x.service": ""}).validate() == [
        "unit files require systemd on the nodes"
    ]


def test_unreadable_unit_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "app.service.d").mkdir()
    result = subprocess.run(
        [*module_command("tests.lab"), "up", "--units", str(tmp_path)],
        check=False,
        capture_output=True,
        text=True,
    )
    assert result.returncode == 1
    assert "Traceback" not in result.stderr and "app.service.d" in result.stderr


def test_lab_down_cleans_up_after_killed_lab_up(tmp_path: Path) -> None:
    name = f"tgone{os.getpid()}"
    (tmp_path / "mine.service").write_text(UNITS["other.service"])
    process = subprocess.Popen(
        [
            *module_command("tests.lab"),
            "up",
            "--no-agents",
            "--name",
            name,
            "--units",
            str(tmp_path),
        ],
        stdout=subprocess.DEVNULL,
    )
    try:
        group = Cgroup.for_lab(name).below("n2", "systemd")
        eventually(lambda: group.populated)
        with cleanup.registry():  # Keep other labs from cleaning up this one.
            process.kill()
            process.wait()
            assert (directory(name) / "n2/root/etc/systemd/system/mine.service").exists()
            assert {"mounts", "groups", "processes"} <= leftovers(name).keys()
        subprocess.run(
            [*module_command("tests.lab"), "down", "--name", name],
            check=True,
            stdout=subprocess.DEVNULL,
        )
        assert leftovers(name) == {}
    finally:
        process.kill()
        process.wait()
        with cleanup.registry():
            cleanup.remove(name)


def test_interrupt_during_teardown_leaves_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A test that times out is interrupted in the same way."""
    remove_containers, snapshots = node_container.remove_containers, []

    def interrupted(name: str) -> None:
        snapshots.append(leftovers(name))
        if len(snapshots) == 1:
            raise KeyboardInterrupt
        remove_containers(name)

    with (
        pytest.raises(KeyboardInterrupt),
        running_lab("interrupt", zookeeper=False, agents=False, systemd=True),
    ):
        monkeypatch.setattr(node_container, "remove_containers", interrupted)
    assert {"namespaces", "mounts", "files"} <= snapshots[0].keys()
