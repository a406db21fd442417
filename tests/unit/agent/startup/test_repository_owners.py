"""Which machines may change a backup repository (rule 28.12)."""

import asyncio
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from msgspec import json

from hamgr.adapters.repository_hold import CONFIRMATION_FILE, hold_file
from hamgr.agent.startup import repository_owners
from hamgr.agent.startup.repository_owners import OWNERS_FILE, RepositoryOwners
from hamgr.model.types import HardwareId
from tests.support.limitations import expect, known_limitation

pytestmark = pytest.mark.quick

BUCKET, OTHER = "s3://backups/crm", "s3://backups/test"
THREE = ("n1", "n2", "n3")


@dataclass
class Machines:
    directory: Path
    configured: tuple[str, ...] = (BUCKET,)
    running: dict[str, RepositoryOwners] = field(default_factory=dict)
    hardware: dict[str, HardwareId] = field(default_factory=dict)
    silent: set[str] = field(default_factory=set)
    without_lease: set[str] = field(default_factory=set)

    def boot(self, *nodes: str, kind: str = "original") -> None:
        for node in nodes:
            self.hardware[node] = HardwareId((f"{kind}-{node}",) if kind else ())
            self._start(node)

    def _start(self, node: str) -> None:
        state, run = self.directory / node, self.directory / node / "run"
        shutil.rmtree(run, ignore_errors=True)
        run.mkdir(parents=True)

        def peers() -> list[str] | None:
            return None if node in self.without_lease else [*self.running.keys() - {node}]

        async def fetch(nodes: Sequence[str]) -> dict[str, bytes]:
            return {
                each: json.encode({"node": each, "repositories": self.running[each].ownership})
                for each in {*nodes} - self.silent
            }

        self.running[node] = RepositoryOwners(state, run, lambda: self.hardware[node], peers, fetch)

    def settle(self) -> None:
        for owners in [*self.running.values()] * 2:
            asyncio.run(owners.update(self.configured))

    def confirm(self, node: str) -> None:
        (self.directory / node / "run" / CONFIRMATION_FILE).touch()
        self.settle()

    def held(self, repository: str = BUCKET) -> set[str]:
        files = {n: hold_file(self.directory / n / "run", repository) for n in self.running}
        return {node for node, file in files.items() if file.exists()}


def installed(directory: Path, *nodes: str) -> Machines:
    machines = Machines(directory)
    machines.boot(*nodes)
    assert not machines.held()
    machines.settle()
    assert not machines.held()
    return machines


@pytest.mark.parametrize("nodes", [("n1",), THREE])
def test_copy_is_held_from_each_boot_until_it_is_confirmed(tmp_path, nodes):
    machines = installed(tmp_path, *nodes)
    for _ in range(2):
        machines.boot(*nodes, kind="copy")
        assert machines.held() == machines.held(f"{BUCKET}/") == {*nodes}
        machines.settle()
        assert machines.held() == {*nodes}
    machines.confirm("n1")
    assert not machines.held()
    machines.boot(*nodes, kind="copy")
    assert not machines.held()
    machines.boot(*nodes, kind="second-copy")
    machines.settle()
    assert machines.held() == {*nodes}


def test_reboot_holds_nothing(tmp_path):
    machines = installed(tmp_path, "n1")
    machines.boot("n1")
    assert not machines.held()


def test_nodes_can_get_new_hardware_one_after_another(tmp_path):
    machines = installed(tmp_path, *THREE)
    for node in THREE:
        machines.boot(node, kind="new")
        machines.settle()
        assert not machines.held()
    machines.running.clear()
    machines.boot("n1", kind="new")  # The last survivor.
    assert not machines.held()


def test_refused_duplicate_does_not_become_an_owner(tmp_path):
    machines = installed(tmp_path, *THREE)
    machines.without_lease.add("n1")
    machines.boot("n1", kind="copy")
    machines.settle()
    assert machines.held() == {"n1"}


def test_added_nodes_own_the_repository_without_the_first(tmp_path):
    machines = installed(tmp_path, "n1")
    machines.boot("n2", "n3")
    machines.settle()
    machines.boot("n1", kind="new")
    machines.settle()
    assert not machines.held()


def test_growth_of_a_copy_does_not_end_its_hold(tmp_path):
    machines = installed(tmp_path, "n1")
    machines.boot(*THREE, kind="copy")
    machines.silent.add("n1")
    machines.settle()
    machines.silent.clear()
    machines.settle()
    assert machines.held() == {*THREE}
    machines.running.clear()
    machines.boot("n2", kind="copy")
    assert machines.held() == {"n2"}


def test_copy_can_use_another_repository_but_cannot_return(tmp_path):
    machines = installed(tmp_path, "n1")
    machines.boot("n1", kind="copy")
    machines.configured = (OTHER,)
    machines.settle()
    assert not machines.held(OTHER)
    machines.confirm("n1")
    machines.configured = (BUCKET,)
    machines.settle()
    assert machines.held() == {"n1"}


def test_interface_that_appears_late_ends_the_hold(tmp_path):
    machines = installed(tmp_path, "n1")
    machines.boot("n1", kind="")
    assert machines.held()
    machines.hardware["n1"] = HardwareId(aliases=frozenset({"original-n1"}))
    machines.settle()
    assert not machines.held()


def test_machine_without_an_id_is_confirmed_only_once(tmp_path):
    machines = installed(tmp_path, "n1")
    machines.boot("n1", kind="")
    machines.confirm("n1")
    machines.boot("n1", kind="")
    machines.settle()
    assert not machines.held()


def test_damaged_record_stops_neither_the_agent_nor_the_backups(tmp_path):
    machines = installed(tmp_path, "n1")
    (tmp_path / "n1" / OWNERS_FILE).write_text("{")
    machines.boot("n1")
    machines.settle()
    assert not machines.held()
    machines.boot("n1", kind="copy")
    assert machines.held()


def test_confirmation_works_on_a_full_disk_and_is_saved_later(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError

    machines = installed(tmp_path, "n1")
    machines.boot("n1", kind="new")
    with monkeypatch.context() as patch, pytest.raises(OSError):
        patch.setattr(repository_owners, "write_file", fail)
        machines.confirm("n1")
    assert not machines.held()
    machines.settle()
    machines.boot("n1", kind="new")
    assert not machines.held()


@known_limitation("S3")
def test_copy_with_the_same_hardware_id_is_held(tmp_path):
    installed(tmp_path / "original", "n1")
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    copy = Machines(tmp_path / "copy")
    copy.boot("n1")
    copy.settle()
    expect(bool(copy.held()), "the copy leaves the original's backups alone")


def test_id_from_before_the_lease_does_not_admit_a_copy(tmp_path):
    """Until it has its address, a container has the same ID as all others of its host."""
    machines = installed(tmp_path, "n1")
    machines.without_lease.add("n1")
    machines.boot("n1")
    machines.hardware["n1"] = HardwareId(("host-n1",), frozenset({"original-n1"}))
    machines.settle()
    machines.boot("n1", kind="host")
    assert machines.held() == {"n1"}
