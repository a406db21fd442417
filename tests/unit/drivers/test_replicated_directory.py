"""A new copy joins only when no file can be hidden, in whatever order the nodes act."""

import asyncio
import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import msgspec
import pytest

from hamgr.adapters.process.client import CommandResult
from hamgr.config.diff import unsupported_changes
from hamgr.config.load import parse
from hamgr.config.specs import service_configs
from hamgr.drivers.replicated_directory import driver, repair, volume
from hamgr.drivers.replicated_directory.copies import CopyReport
from hamgr.model.topology import ClusterTopology
from tests.support.drivers import driver_context

pytestmark = pytest.mark.quick

CONFIGURATION = """
[cluster]
name = "crm"
zookeeper = ["10.0.0.11:2181", "10.0.0.12:2181", "10.0.0.13:2181"]
key_file = "/etc/hamgr/cluster.key"
[node]
a.addresses = ["10.0.0.11"]
b.addresses = ["10.0.0.12"]
c.addresses = ["10.0.0.13"]
d.addresses = ["10.0.0.14"]
e.addresses = ["10.0.0.15"]
[group.app]
mode = "clone"
nodes = {nodes}
service = [
    {{ name = "one", driver = "replicated-directory", path = "/srv/a", user = "crm" }},
    {{ name = "two", driver = "replicated-directory", user = "crm", {second} }},
]
"""


def configuration(nodes, second='path = "/srv/b", port = 24011'):
    return parse(CONFIGURATION.format(nodes=[*nodes], second=second))


class Nodes:
    """Runs the repair of each node on its own directory, and records its effects."""

    def __init__(self, directory, monkeypatch):
        self.directory, self.patch = directory, monkeypatch
        self.group, self.user_ids, self.reports = "abc", {}, {}
        self.started, self.marks = set(), set()
        monkeypatch.setattr(repair.files, "_sync", lambda *_: None)
        for name in ("fsync", "chown"):
            monkeypatch.setattr(repair.os, name, lambda *_: None)
        monkeypatch.setattr(repair, "_run", lambda *_: "S")
        monkeypatch.setattr(repair, "_lock_mount_point", lambda path: "")
        monkeypatch.setattr(repair, "_install", lambda own: None)
        monkeypatch.setattr(repair, "_start_brick", lambda own: self.started.add(own.node))
        monkeypatch.setattr(repair, "_mark_empty", lambda own, n: self.marks.add(own.node + n))

    def step(self, node, offline=""):
        account = SimpleNamespace(pw_uid=self.user_ids.get(node, 880), pw_gid=880)
        self.patch.setattr(repair.pwd, "getpwnam", lambda name: account)
        self.patch.setattr(volume, "DATA", self.directory / node)
        addresses = dict.fromkeys(self.group, "")
        own = volume.Volume(path="/f", user="", port=0, node=node, addresses=addresses, run_dir="")
        others = (each for each in self.group if each not in node + offline)
        outcome = repair.repair(
            own, {each: self.reports.get(each, CopyReport()) for each in others}
        )
        self.reports[node] = CopyReport(copy=outcome.copy, hosts=own.hosts)
        return outcome

    def settle(self, offline=""):
        for node in self.group * 5:
            if node not in offline:
                self.step(node, offline)

    def erase(self, node):
        (self.directory / node).rename(self.directory / f"erased-{node}")
        del self.reports[node]
        self.started.discard(node)


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    return Nodes(tmp_path, monkeypatch)


@pytest.mark.parametrize("seed", range(10))
def test_new_volume_forms_in_any_order_and_after_power_cuts(nodes, seed):
    chance = random.Random(seed)
    for _ in range(15):
        nodes.step(chance.choice("abc"), offline=chance.choice(["", "", "a", "b", "c"]))
        if chance.random() < 0.1:
            nodes.reports.clear()
    nodes.settle()
    assert (nodes.started, nodes.marks) == ({*"abc"}, set())


def test_two_empty_nodes_wait_for_the_one_with_the_files(nodes):
    nodes.settle()
    for node in "bc":
        nodes.erase(node)
    nodes.settle(offline="a")
    assert nodes.started == {"a"}
    assert not nodes.step("b", offline="a").may_mount
    nodes.settle()
    assert (nodes.started, nodes.marks) == ({*"abc"}, {"ab", "ac"})


def test_new_copy_waits_for_every_mount(nodes):
    nodes.group = "abcde"
    nodes.settle()
    nodes.group = "abde"
    for node in "abd" * 4:
        nodes.step(node)
    assert "d" not in nodes.started
    nodes.settle()
    assert "d" in nodes.started and nodes.marks == {"ad", "bd"}


def test_dropped_copy_is_set_aside_when_its_node_returns(nodes):
    nodes.settle()
    nodes.group = "abd"
    nodes.settle()
    nodes.group, nodes.started = "abc", set()
    nodes.step("c", offline="ab")
    nodes.step("c")
    assert not nodes.started and [*(nodes.directory / "c/f").glob("outdated-*")]
    nodes.settle()
    assert "c" in nodes.started and {"ac", "bc"} <= nodes.marks


def test_empty_nodes_create_no_volume_beside_a_former_copy(nodes):
    nodes.settle()
    nodes.group, nodes.started = "defa", set()
    nodes.settle()
    assert not nodes.started


def test_different_user_ids_are_refused_until_they_agree(nodes):
    nodes.user_ids["c"] = 881
    nodes.settle()
    assert not nodes.started and all(nodes.step(node).refusal for node in "abc")
    nodes.user_ids.clear()
    nodes.settle()
    nodes.user_ids["c"] = 881
    assert [nodes.step(node).may_mount for node in "abc"] == [True, True, False]


def test_directory_with_files_is_not_covered(tmp_path):
    assert not repair.mount_point_error(str(tmp_path))
    (tmp_path / "upload").touch()
    assert repair.mount_point_error(str(tmp_path))
    assert repair.mount_point_error("/proc")


@pytest.mark.parametrize(
    ("nodes", "second", "key"),
    [
        ("ab", 'path = "/srv/b", port = 24011', "driver"),
        ("abc", 'path = "/srv/b"', "port"),
        ("abc", 'path = "/srv/a/b", port = 24011', "path"),
    ],
)
def test_unsafe_configuration_is_refused(nodes, second, key):
    assert {error.key.rpartition(".")[2] for error in configuration(nodes, second).errors} == {key}


def test_only_one_copy_moves_in_a_change():
    old = configuration("abc").config
    assert not unsupported_changes(old, configuration("dbac").config)
    assert unsupported_changes(old, configuration("adebc").config)


def test_refusal_makes_the_node_ineligible_until_it_ends(tmp_path, monkeypatch):
    outcomes = [repair.RepairOutcome(refusal="wrong ID"), repair.RepairOutcome(may_mount=True)]
    scores = []

    async def run(self, *argv, timeout_s=0):
        Path(argv[-1]).write_bytes(msgspec.json.encode(outcomes.pop(0)))  # noqa: ASYNC240
        return CommandResult(0)

    async def scenario():
        running = ClusterTopology(nodes=(*"abc",), online=(*"abc",), instances=lambda group: ())
        context = driver_context(lambda event: scores.append(event.score), state_dir=tmp_path)
        own = driver.ReplicatedDirectoryDriver(
            replace(context, node="a", topology=lambda: running, attributes=MagicMock(get=unset))
        )
        own.configure(service_configs(configuration("abc").config)[:1])
        await own.start()
        async with asyncio.timeout(60):
            assert await own._refusal(own.services["app", "one"]) == ""
        await own.close()

    def unset(*_):
        return None

    monkeypatch.setattr(driver, "CHECK_S", 0.01)
    monkeypatch.setattr(driver, "_STEP_S", 0.01)
    monkeypatch.setattr(driver.ReplicatedDirectoryDriver, "_run", run)
    monkeypatch.setattr(driver.VolfileServer, "open", AsyncMock())
    monkeypatch.setattr(
        repair.files, "write_file", lambda file, *_, **__: file.parent.mkdir(exist_ok=True)
    )
    asyncio.run(scenario())
    assert scores[0] < 0 == scores[-1]
