"""Tests of a real agent with a full disk, a missing subnet, no ZooKeeper, or an invalid file."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.agent.machine import VIP, Machine, zookeeper
from tests.support.netns import Segment, eventually

pytestmark = pytest.mark.nightly


def disk(machine: Machine, size: str) -> Path:
    """Put the agent's state directory on a small tmpfs, and return its path as seen from here.

    The tmpfs is in a separate mount namespace that outlives the agent.
    """
    machine.state_dir.mkdir()
    holder = machine.lan.start(
        "n1",
        "sh",
        "-c",
        f"mount -t tmpfs -o size={size} tmpfs {machine.state_dir} && echo && exec sleep 1000",
        stdout=subprocess.PIPE,
    )
    assert holder.stdout is not None and holder.stdout.readline() == b"\n"
    machine.inside = ("nsenter", f"--mount=/proc/{holder.pid}/ns/mnt", "--")
    return Path(f"/proc/{holder.pid}/root{machine.state_dir}")


def fill(folder: Path) -> Path:
    filler = folder / "filler"
    with pytest.raises(OSError, match="No space left"), filler.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))
    return filler


def test_startup_waits_for_free_disk_space(
    machine: Machine,
) -> None:
    filler = fill(disk(machine, "1m"))
    machine.start()
    machine.wait_for_notification("STATUS=cannot start a new incarnation: ")
    assert "incarnation.json" in machine.log() and "No space left on device" in machine.log()
    assert not machine.has_vip() and machine.status()["snapshot"] is None
    filler.unlink()
    machine.until_active()
    assert machine.stop() == 0


def test_maintenance_waits_for_free_disk_space(machine: Machine) -> None:
    """The VIP must not be pinned until the maintenance state is on disk."""
    folder = disk(machine, "1m")
    machine.start()
    machine.until_active()
    filler = fill(folder)
    asked = machine.hamgr(
        "maintenance", "on", "--yes", "--timeout", "2", "--run-dir", str(machine.run_dir)
    )
    assert asked.returncode != 0, asked.stdout
    eventually(lambda: "No space left on device" in machine.log())
    assert machine.status()["addresses"][0]["lifetime_s"] is not None, asked.stdout
    assert machine.has_vip() and machine.phase() == "active"
    filler.unlink()
    eventually(lambda: machine.status()["addresses"][0]["lifetime_s"] is None)
    assert (folder / "maintenance.json").exists()
    off = machine.hamgr("maintenance", "off", "--yes", "--run-dir", str(machine.run_dir))
    assert off.returncode == 0, off.stdout + off.stderr
    assert machine.stop() == 0


def test_vip_without_a_subnet_is_reported_and_other_groups_run(machine: Machine) -> None:
    machine.config.write_text(
        machine.config.read_text() + '\n[group.lost]\nnodes = ["n1"]\nvips = ["10.9.0.100/24"]\n'
    )
    checked = machine.hamgr("config", "check", str(machine.config))
    assert checked.returncode == 0 and "group.lost.vips" in checked.stdout
    machine.start()
    eventually(lambda: machine.has_vip() and _phases(machine).get("crm") == "active")
    shown = machine.hamgr("status", "-v", "--run-dir", str(machine.run_dir))
    assert shown.returncode == 2
    assert "lost" in shown.stdout and "10.9.0.0/24" in shown.stdout
    doctor = machine.hamgr("doctor", "--run-dir", str(machine.run_dir))
    assert doctor.returncode != 0 and "10.9.0.100/24" in doctor.stdout
    assert machine.has_vip() and _phases(machine)["crm"] == "active"
    assert machine.stop() == 0


def test_agent_connects_when_zookeeper_starts_later(tmp_path: Path) -> None:
    with Segment("n1") as lan:
        machine = Machine(lan, tmp_path)
        try:
            machine.start()
            machine.wait_for_notification("READY=1")
            shown = machine.hamgr("status", "--run-dir", str(machine.run_dir))
            assert shown.returncode == 2
            assert "ZooKeeper" in shown.stdout and not machine.status()["snapshot"]["zookeeper"]
            assert not lan.has("n1", VIP)
            with zookeeper(lan, "n1", tmp_path / "data"):
                machine.until_active()
                assert machine.stop() == 0
        finally:
            machine.close()


def _phases(machine: Machine) -> dict[str, str]:
    snapshot = machine.status()["snapshot"]
    return {group["name"]: group["phase"] for group in snapshot["groups"]} if snapshot else {}


FILES = {
    "duplicate node": ('[node.n1]\naddresses = ["10.0.0.1"]\n', "n1"),
    "duplicate address": ('[node.n2]\naddresses = ["10.0.0.1"]\n', "node.n2.addresses[0]: "),
}


@pytest.fixture
def bare(tmp_path: Path) -> Iterator[Machine]:
    """A machine without ZooKeeper, for tests that do not need it."""
    with Segment("n1") as lan:
        machine = Machine(lan, tmp_path)
        yield machine
        machine.close()


@pytest.mark.parametrize("error", FILES)
def test_invalid_file_prevents_startup_but_does_not_affect_a_running_agent(
    bare: Machine, error: str
) -> None:
    addition, expected = FILES[error]
    good = bare.config.read_text()
    bare.config.write_text(good + addition)
    checked = bare.hamgr("config", "check", str(bare.config))
    assert checked.returncode == 1
    bare.start()
    assert bare.ends() == 78
    for output in (checked.stdout, bare.log()):
        assert expected in output and f"{bare.config}:" in output
    bare.config.write_text(good)
    agent = bare.start()
    bare.wait_for_notification("READY=1")
    bare.config.write_text(good + addition)
    agent.send_signal(1)
    eventually(lambda: "the configuration in use is not affected" in bare.log())
    assert bare.status()["snapshot"] is not None
