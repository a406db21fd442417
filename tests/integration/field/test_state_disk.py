"""A state directory that is read-only, full, damaged or hanging never keeps a service running."""

import fcntl
import os
import shutil
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.integration.field.support import active_nodes, cluster_status, field_lab, wait_until
from tests.lab.lab import Lab
from tests.lab.node import Node

pytestmark = pytest.mark.nightly


GROUPS = """
[group.app]
nodes = ["n1", "n2", "n3"]
vips = ["10.77.1.100/24"]
stop_within = "4s"
[[group.app.service]]
name = "d"
driver = "ocf"
agent = "ocf:heartbeat:Dummy"
parameters = { state = "{here}/dummy" }
"""
EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
FILES = ("facts", "incarnation", "maintenance", "configuration", "attributes")


def run(*argv: object) -> None:
    subprocess.run(list(map(str, argv)), check=True, capture_output=True)


class Disk:
    """A small ext4 file system that is mounted over a node's state directory."""

    def __init__(self, node: Node) -> None:
        self.path, self._image = node.state_dir, node.directory / "disk"

    def mount(self) -> None:
        self._image.unlink(missing_ok=True)
        run("mkfs.ext4", "-q", "-m0", "-d", self.path, self._image, "16M")
        run("mount", "-o", "loop", self._image, self.path)

    def unmount(self) -> None:
        self.thaw()
        run("umount", "--lazy", self.path)

    def thaw(self) -> None:
        with suppress(subprocess.CalledProcessError):
            self._fsfreeze("--unfreeze")

    def hanging(self) -> None:
        self._fsfreeze("--freeze")

    def _fsfreeze(self, option: str) -> None:
        assert self.path.is_mount()
        run("fsfreeze", option, self.path)

    def read_only(self) -> None:
        command = ["mount", "-o", "remount,ro", str(self.path)]
        wait_until(lambda: subprocess.run(command, check=False).returncode == 0, "remounted")

    def full(self) -> None:
        with suppress(OSError), (self.path / "filler").open("wb", buffering=0) as filler:
            while True:
                filler.write(bytes(1024))

    def io_errors(self) -> None:
        assert self.path.is_mount()
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(descriptor)

    def damaged(self) -> None:
        for name in FILES:
            (self.path / f"{name}.json").write_text("{")
        shutil.rmtree(self.path / "ocf", ignore_errors=True)
        (self.path / "ocf").write_text("not a directory")


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with field_lab("disk", custom_groups=GROUPS) as running:
        yield running


@contextmanager
def own_disk(lab: Lab, name: str) -> Iterator[Disk]:
    """Restart a node's agent with its state on a disk that the test may break."""
    node = lab.nodes[name]
    disk = Disk(node)
    lab.stop_agent(name)
    disk.mount()
    try:
        lab.start_agent(name)
        lab.wait_settled(60)
        yield disk
    finally:
        disk.thaw()
        if node.agent_pid() is not None:
            lab.stop_agent(name)
        disk.unmount()
        lab.start_agent(name)
        lab.wait_settled(60)


def move_to(lab: Lab, name: str) -> None:
    if active_nodes(lab, "app") != [name]:
        result = lab.hamgr(name, "switchover", "app", "--to", name, "--yes")
        assert result.returncode == 0, result.stdout + result.stderr
    wait_until(lambda: active_nodes(lab, "app") == [name], f"app is active on {name}")


def is_started(node: Node) -> bool:
    return (node.local_dir / "dummy").exists()


def successor(lab: Lab) -> str:
    grant = lab.nodes["n1"].status()["snapshot"]["plan"]["groups"]["app"]["successor"]
    return grant["node"] if grant else ""


def kill_and_clean_up(lab: Lab, node: Node) -> None:
    assert is_started(node)
    lab.kill_agent(node.name)
    wait_until(lambda: node.agent_pid() is None, "the agent has ended")
    command = node.agent_command("--cleanup")
    assert command[0] == sys.executable
    lab.output(node.name, command)
    assert not is_started(node)


@pytest.mark.parametrize("fault", ["read_only", "full", "io_errors", "hanging", "damaged"])
def test_cleanup_stops_the_services_with_a_broken_state_directory(lab, fault):
    node = lab.nodes["n1"]
    with own_disk(lab, "n1") as disk:
        move_to(lab, "n1")
        getattr(disk, fault)()
        if fault != "damaged":
            wait_until(lambda: node.status()["disk_error"], "the agent reports its disk")
        kill_and_clean_up(lab, node)


def test_cleanup_needs_neither_its_copies_nor_intact_files(lab):
    node = lab.nodes["n1"]
    with own_disk(lab, "n1") as disk:
        move_to(lab, "n1")
        disk.damaged()
        disk.read_only()
        for folder in ("state", "ocf"):
            shutil.rmtree(node.run_dir / folder)
        kill_and_clean_up(lab, node)


def test_cleanup_spares_a_group_in_maintenance_although_its_record_is_damaged(lab):
    node = lab.nodes["n1"]
    move_to(lab, "n1")
    lab.output("n1", ["hamgr", "maintenance", "on", "--yes"])
    record = node.state_dir / "maintenance.json"
    wait_until(lambda: record.exists() and "app" in record.read_text(), "maintenance is saved")
    lab.stop_agent("n1")
    intact = record.read_bytes()
    record.write_text("")
    lab.output("n1", node.agent_command("--cleanup"))
    assert is_started(node)
    record.write_bytes(intact)
    lab.start_agent("n1")
    wait_until(lambda: active_nodes(lab, "app") == ["n1"], "n1 has adopted the group")
    lab.output("n1", ["hamgr", "maintenance", "off", "--yes"])
    lab.wait_settled(60)


def test_node_with_a_hanging_disk_is_degraded_and_still_starts_and_stops(lab):
    with own_disk(lab, "n2") as disk:
        move_to(lab, "n1")
        wait_until(lambda: successor(lab) == "n2", "n2 is the successor")
        disk.hanging()
        wait_until(lambda: successor(lab) == "n3", "n3 replaces n2 as the successor")
        for name in ("n1", "n2"):
            status = cluster_status(lab, name)
            assert status["health"] == "degraded"
            assert "state_disk_failed" in [problem["code"] for problem in status["problems"]]
        move_to(lab, "n2")
        assert is_started(lab.nodes["n2"])
        move_to(lab, "n1")
        assert not is_started(lab.nodes["n2"])
        disk.thaw()
        wait_until(lambda: cluster_status(lab, "n1")["health"] == "healthy", "healthy again")


def test_emulated_commands_run_from_a_noexec_run_directory(tmp_path: Path):
    script = (
        "import subprocess, sys, pathlib; from hamgr.drivers.ocf import shims\n"
        "folder = pathlib.Path(sys.argv[1], 'bin'); shims.install(folder, ['crm_node'])\n"
        "print(subprocess.run([folder / 'crm_node']).returncode)"
    )
    mount = 'mount -t tmpfs -o noexec tmpfs "$0" && exec "$1" -c "$2" "$0"'
    result = subprocess.run(
        ["unshare", "--mount", "sh", "-c", mount, tmp_path, sys.executable, script],
        check=True,
        capture_output=True,
        text=True,
    )
    assert result.stdout == "102\n" and result.stderr.startswith("crm_node:")
