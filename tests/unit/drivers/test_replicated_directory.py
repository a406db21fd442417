"""A new copy joins only when no file can be hidden, in whatever order the nodes act."""

import asyncio
import itertools
import os
import random
import shutil
import signal
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import ANY, AsyncMock, MagicMock

import msgspec
import pytest

from hamgr.adapters.process.client import CommandResult
from hamgr.admin.changes.apply import compare
from hamgr.admin.changes.moved_copies import needed_copies
from hamgr.config.diff import unsupported_changes
from hamgr.config.load import parse
from hamgr.config.specs import service_configs
from hamgr.drivers.replicated_directory import copies, driver, eviction, repair, volume
from hamgr.drivers.replicated_directory.copies import CopyReport
from hamgr.drivers.replicated_directory.growth_state import GrowthProgress
from hamgr.model.errors import HamgrError
from hamgr.model.topology import ClusterTopology, Instance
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
        self.roles = {}
        self.started, self.marks, self.clock = set(), set(), itertools.count(1)
        monkeypatch.setattr(repair.files, "_sync", lambda *_: None)
        for name in ("fsync", "chown"):
            monkeypatch.setattr(repair.os, name, lambda *_: None)
        monkeypatch.setattr(repair, "run", lambda *_: "S")
        monkeypatch.setattr("hamgr.systemctl.run", lambda *_: "")
        monkeypatch.setattr(repair, "_is_stopped", lambda own: own.node not in self.started)
        monkeypatch.setattr(repair, "_lock_mount_point", lambda path: "")
        monkeypatch.setattr(repair.plain, "start_cleanup", lambda own: None)
        monkeypatch.setattr(repair, "_remove_units", lambda own, _: self.started.discard(own.node))
        monkeypatch.setattr(repair, "_install", lambda own: None)
        monkeypatch.setattr(repair, "_start_brick", lambda own: self.started.add(own.node))
        monkeypatch.setattr(repair, "mark_empty", lambda own, n: self.marks.add(own.node + n))

    def step(self, node, offline="", awaits_marks=False):
        account = SimpleNamespace(pw_uid=self.user_ids.get(node, 880), pw_gid=880)
        self.patch.setattr(repair.pwd, "getpwnam", lambda name: account)
        self.patch.setattr(volume, "DATA", self.directory / node)
        addresses = dict.fromkeys(self.group, "")
        own = volume.Volume(path="/f", user="", port=0, node=node, addresses=addresses, run_dir="")
        own = msgspec.structs.replace(own, run_dir=str(self.directory), **self.roles)
        others = (each for each in self.group if each not in node + offline)
        reports = {each: self.reports.get(each, CopyReport()) for each in others}
        outcome = repair.repair(own, reports, awaits_marks)
        rounds = outcome.rounds
        if outcome.copy and node in own.hosts:
            rounds = copies.next_rounds(outcome.copy, rounds, reports, next(self.clock))
            (own.directory / volume.ROUNDS).write_bytes(msgspec.json.encode(rounds))
        self.reports[node] = CopyReport(copy=outcome.copy, hosts=own.hosts, rounds=rounds)
        return outcome

    def settle(self, offline=""):
        for node in self.group * 5:
            if node not in offline:
                self.step(node, offline)

    def erase(self, node):
        (self.directory / node).rename(self.directory / f"erased-{node}")
        del self.reports[node]
        self.started.discard(node)

    def take_snapshot(self, node):
        shutil.copytree(self.directory / node, self.directory / f"snapshot-{node}")

    def restore(self, node):
        self.erase(node)
        (self.directory / f"snapshot-{node}").rename(self.directory / node)

    @property
    def set_aside(self):
        return {each.parts[-3] for each in self.directory.glob("?/f/outdated-*")}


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
    assert not nodes.set_aside


def test_copy_from_a_snapshot_never_starts_and_is_replaced(nodes):
    nodes.settle()
    nodes.take_snapshot("c")
    nodes.settle()
    nodes.restore("c")
    nodes.step("c", offline="ab")
    nodes.step("c", offline="a")
    assert "c" not in nodes.started and nodes.set_aside == {"c"}
    nodes.settle()
    assert (nodes.started, nodes.marks, nodes.set_aside) == ({*"abc"}, {"ac", "bc"}, {"c"})


def test_snapshot_is_noticed_when_the_only_node_that_knows_returns(nodes):
    nodes.settle()
    nodes.take_snapshot("c")
    nodes.settle(offline="a")
    nodes.restore("c")
    for _ in range(3):
        nodes.settle(offline="b")
    nodes.settle()
    assert nodes.set_aside == {"c"}


def test_copy_from_a_snapshot_of_the_last_seconds_waits_for_marks_from_that_time_on(nodes):
    nodes.settle()
    nodes.take_snapshot("c")
    taken_at = next(nodes.clock)
    nodes.step("a")
    nodes.restore("c")
    outcome = nodes.step("c", awaits_marks=True)
    assert "c" not in nodes.started and not outcome.is_running and outcome.warning
    for other in "ab":
        assert taken_at - 10 < outcome.rounds[nodes.reports[other].copy.id] < taken_at
    assert nodes.step("c").is_running and not nodes.set_aside
    assert not nodes.step("c", awaits_marks=True).warning


@pytest.mark.parametrize(
    ("reports", "waits"),
    [
        pytest.param({"a": ("ab", ""), "b": ("ab", "")}, True, id="unanswered"),
        pytest.param({"a": ("abc", "x"), "b": ("abc", "x")}, True, id="former request"),
        pytest.param({"a": ("ab", "r"), "b": ("ab", "")}, True, id="one answer"),
        pytest.param({"a": ("ab", "r"), "b": ("ab", "r"), "d": ("ab", "")}, False, id="answered"),
        pytest.param({"a": ("ab", "")}, False, id="node offline"),
        pytest.param({"a": ("ab", ""), "b": ("a", "")}, False, id="brick down"),
        pytest.param({"a": ("ab", ""), "b": ("", "")}, True, id="one mount"),
    ],
)
def test_copy_waits_for_marks_only_while_the_files_are_available_without_it(reports, waits):
    addresses = dict.fromkeys("abcd", "")
    own = volume.Volume(path="/f", user="", port=0, node="c", addresses=addresses, run_dir="")
    published = {
        node: CopyReport(reached=(*reached,), answered=(*answered,))
        for node, (reached, answered) in reports.items()
    }
    assert copies.awaits_marks("r", own, published) == waits


def test_newest_of_three_snapshots_is_kept(nodes):
    for node in "bca":
        nodes.settle()
        nodes.take_snapshot(node)
    nodes.settle()
    for node in "abc":
        nodes.restore(node)
    nodes.settle()
    assert (nodes.started, nodes.set_aside) == ({*"abc"}, {*"bc"})


def test_former_copy_does_not_make_the_others_look_restored(nodes):
    nodes.settle()
    nodes.group = "abdc"
    nodes.settle()
    assert not nodes.set_aside


def test_two_empty_nodes_wait_for_the_one_with_the_files(nodes):
    nodes.settle()
    for node in "bc":
        nodes.erase(node)
    nodes.settle(offline="a")
    assert nodes.started == {"a"}
    assert not nodes.step("b", offline="a").may_mount
    nodes.settle()
    assert (nodes.started, nodes.marks) == ({*"abc"}, {"ab", "ac"})


@pytest.fixture
def seeds(nodes):
    """The nodes of a large volume on which the program `seeding` runs."""
    running = set()
    nodes.patch.setattr(repair.brick_format, "has_entries", lambda *_: True)
    nodes.patch.setattr(repair.seeding, "start", lambda own: running.add(own.node))
    nodes.patch.setattr(repair.seeding, "is_running", lambda own: own.node in running)
    nodes.settle()
    assert not running
    return running


@pytest.mark.parametrize("is_rebooted", [False, True])
def test_interrupted_seed_never_counts_as_a_copy(nodes, seeds, is_rebooted):
    nodes.erase("c")
    nodes.settle()
    assert seeds == {"c"} and "c" not in nodes.started and nodes.step("c").is_seeding
    partial = nodes.directory / "c/f/brick/partial"
    partial.touch()
    seeds.clear()
    nodes.marks.clear()
    if is_rebooted:
        (nodes.directory / "f.seeded").unlink()
    nodes.settle()
    assert not partial.exists() and nodes.marks == {"ac", "bc"}
    assert ("c" in seeds, "c" in nodes.started) == (is_rebooted, not is_rebooted)


def test_volume_without_a_majority_does_not_wait_for_a_seed(nodes, seeds):
    for node in "bc":
        nodes.erase(node)
    nodes.settle()
    assert not seeds and nodes.started == {*"abc"}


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


def grow(nodes, source, group):
    nodes.group, nodes.roles = group, {"source": source}
    nodes.settle()
    assert [node for node in group if nodes.step(node).may_mount] == [source]
    nodes.roles = {}
    assert [node for node in group if nodes.step(node).may_mount] == [source]


def switch(nodes, source):
    shutil.rmtree(nodes.directory / source / "f/plain")
    nodes.settle()
    outcomes = [nodes.step(node) for node in nodes.group]
    assert all(each.may_mount and each.is_running and not each.is_plain for each in outcomes)


def alone(nodes, node):
    nodes.group, nodes.roles = node, {}
    outcome = nodes.step(node)
    assert outcome.is_plain and outcome.may_mount and not outcome.warning
    return nodes.directory / node / "f/plain"


def test_cancelled_growth_keeps_the_plain_directory_and_can_be_repeated(nodes):
    (alone(nodes, "a") / "file").touch()
    grow(nodes, "a", "abc")
    assert os.listdir(alone(nodes, "a")) == ["file"]
    grow(nodes, "a", "abc")
    switch(nodes, "a")
    assert not nodes.set_aside and not nodes.marks


def test_survivor_keeps_its_files_and_displaces_the_former_copies(nodes):
    nodes.settle()
    (nodes.directory / "b/f/brick/file").touch()
    assert repair.plain.possible_loss("/f")
    assert os.listdir(alone(nodes, "b")) == ["file"]
    assert not repair.plain.possible_loss("/f")
    grow(nodes, "b", "bad")
    switch(nodes, "b")
    assert nodes.set_aside == {"a"}
    nodes.group = "bac"
    nodes.started.discard("c")
    nodes.step("c", offline="a")
    assert "c" not in nodes.started
    nodes.settle()
    assert nodes.set_aside == {*"ac"} and {"ac", "bc"} <= nodes.marks


@pytest.mark.parametrize("is_growing", [False, True])
def test_plain_directory_from_a_snapshot_is_never_served(nodes, is_growing):
    alone(nodes, "a")
    if is_growing:
        grow(nodes, "a", "abc")
    nodes.take_snapshot("a")
    grow(nodes, "a", "abc")
    switch(nodes, "a")
    nodes.restore("a")
    assert not nodes.step("a", offline="bc").may_mount
    nodes.step("b")
    assert not nodes.step("a").is_plain
    nodes.settle()
    assert (nodes.set_aside, nodes.marks) == ({"a"}, {"ba", "ca"})


def test_witness_needs_no_user_and_is_never_the_only_source(nodes):
    nodes.group, nodes.roles, nodes.user_ids = "bca", {"arbiter": "a"}, {"a": 1}
    nodes.settle()
    assert (nodes.started, nodes.marks) == ({*"abc"}, set())
    with pytest.raises(HamgrError):
        repair.plain.possible_loss("/f")
    for node in "bc":
        nodes.erase(node)
    nodes.settle()
    assert nodes.started == {"a"}


def test_two_machines_are_refused_and_a_third_voter_is_the_witness():
    text = configuration("ab").text
    assert service_configs(parse(text).config)[0].arbiter == "c"
    lines = (each for each in text.splitlines() if not each.startswith(("c.", "d.", "e.")))
    assert any(error.key.endswith("driver") for error in parse("\n".join(lines)).errors)


@pytest.mark.parametrize(
    ("old", "new", "is_refused"),
    [
        ("a", "abc", True),
        ("a", "b", True),
        ("abc", "b", False),
        ("abc", "d", True),
        ("ab", "abc", True),
    ],
)
def test_change_of_the_size_cannot_leave_the_files_behind(old, new, is_refused):
    errors = unsupported_changes(configuration(old).config, configuration(new).config)
    assert bool(errors) == is_refused


@pytest.mark.parametrize(
    ("own", "other", "is_refused"),
    [
        (CopyReport(growth=GrowthProgress()), CopyReport(), False),
        (CopyReport(is_unused=True, is_sufficient=True), CopyReport(is_unused=True), False),
        (CopyReport(is_unused=True, is_sufficient=True), CopyReport(), True),
        (CopyReport(is_unused=True), CopyReport(is_unused=True), True),
    ],
)
def test_return_to_one_node_needs_a_copy_that_lacks_nothing(own, other, is_refused):
    values = {
        node: dict.fromkeys(("files:/srv/a", "files:/srv/b"), msgspec.json.encode(report).decode())
        for node, report in (("a", own), ("b", other))
    }
    old, new = configuration("abc").config, configuration("a").config
    assert any(needed_copies(old, new, ("a", "b"), lambda _: values)) == is_refused


def test_directory_with_files_is_not_covered():
    assert not repair.mount_point_error("/usr/missing/files")
    assert repair.mount_point_error("/usr/bin")
    assert repair.mount_point_error("/proc")


def test_mount_point_that_another_user_could_replace_is_refused(tmp_path):
    tmp_path.chmod(0o777)
    assert repair.mount_point_error(f"{tmp_path}/data/files")


@pytest.mark.parametrize(
    ("nodes", "second", "key"),
    [
        ("abc", 'path = "/srv/b", port = 24011, copy_only = ["c"]', "copy_only"),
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


@pytest.mark.parametrize("is_other_leaving", [False, True])
def test_rounds_are_stored_before_they_are_published(tmp_path, monkeypatch, is_other_leaving):
    """The copy also stops with the agent, unless the others need it."""
    directory, published, commands = tmp_path / "srv-a", [], []
    (directory / "indices/xattrop").mkdir(parents=True)
    joined = {node: copies.Copy(id=node, owner=1, has_joined=True) for node in "abc"}
    outcome = repair.RepairOutcome(
        copy=joined["a"], rounds={"ab": 7, "ac": 3}, is_running=True, may_mount=True
    )

    async def run(self, *argv, timeout_s=0):
        commands.append(argv)
        if argv[0].endswith("systemd-run"):
            Path(argv[-1]).write_bytes(msgspec.json.encode(outcome))  # noqa: ASYNC240
        return CommandResult(0)

    def get(node, *_):
        report = CopyReport(copy=joined[node], rounds={"ab": 8, "ac": 2})
        return msgspec.json.encode(report).decode()

    def publish(node, name, value, lifetime):
        rounds = msgspec.json.decode(value or "{}", type=CopyReport).rounds
        if rounds not in ({}, outcome.rounds):
            published.append((rounds, msgspec.json.decode((directory / volume.ROUNDS).read_text())))

    async def scenario():
        instances = (Instance(node="a", leaving=True), Instance(node="b", leaving=is_other_leaving))
        running = ClusterTopology(nodes=(*"abc",), online=(*"abc",), instances=lambda _: instances)
        context = driver_context(MagicMock(), state_dir=tmp_path)
        attributes = MagicMock(get=get, set=publish)
        own = driver.ReplicatedDirectoryDriver(
            replace(context, node="a", topology=lambda: running, attributes=attributes)
        )
        own.configure(service_configs(configuration("abc").config)[:1])
        await own.start()
        async with asyncio.timeout(60):
            while not published:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await own.close()

    for name in ("CHECK_S", "_STEP_S"):
        monkeypatch.setattr(driver, name, 0.01)
    monkeypatch.setattr(volume, "DATA", tmp_path)
    kind = driver.ReplicatedDirectoryDriver
    monkeypatch.setattr(kind, "_run", run)
    monkeypatch.setattr(kind, "_connections", AsyncMock(return_value=dict.fromkeys("abc", True)))
    monkeypatch.setattr(kind, "_signal_brick", MagicMock())
    monkeypatch.setattr(driver.VolfileServer, "open", AsyncMock())
    monkeypatch.setattr(
        repair.files, "write_file", lambda file, *_, **__: file.parent.mkdir(exist_ok=True)
    )
    asyncio.run(scenario())
    assert published[0][0] == published[0][1]
    assert published[0][0] | {"a-current": 0} == {"ab": 8, "ac": 3, "a": ANY, "a-current": 0}
    assert sum(each[0].endswith("systemd-run") for each in commands) == 1
    assert any("stop" in each for each in commands) != is_other_leaving


@pytest.mark.parametrize(
    "changes, expected",
    [({}, {"c"}), ({"quorate": False}, set()), ({"maintenance": ("app",)}, set())],
)
def test_only_the_majority_disconnects_a_node_and_not_for_one_broken_link(changes, expected):
    addresses = dict.fromkeys("abc", "")
    own = volume.Volume(path="/f", user="", port=0, node="a", addresses=addresses, run_dir="")
    topology = ClusterTopology(nodes=(*"abcd",), online=(*"ab",), reachable=("a",), **changes)
    assert eviction.evicted_nodes(own, "app", topology) == expected


@pytest.mark.parametrize(
    "group, new, is_stopped, hosts",
    [("abc", "bc", False, "abc"), ("abd", "bd", True, "abd"), ("abd", "d", False, "ab")],
)
def test_mount_without_a_quorum_lets_two_new_copies_join(tmp_path, group, new, is_stopped, hosts):
    attributes = MagicMock()
    run = AsyncMock(return_value=CommandResult(0))

    def report(node):
        return CopyReport(copy=copies.Copy(id=node, owner=1, has_joined=node not in new))

    async def repaired(directory, request, reports):
        directory.request = request
        directory.outcome = repair.RepairOutcome(copy=report("a").copy)

    async def step_of_new_agent(members, connected):
        running = ClusterTopology(nodes=(*members,), online=(*members,), instances=lambda _: ())
        context = driver_context(MagicMock(), state_dir=tmp_path)
        own = driver.ReplicatedDirectoryDriver(
            replace(
                context, node="a", topology=lambda: running, attributes=attributes, run_dir=tmp_path
            )
        )
        own._volfiles, own._repair, own._run = AsyncMock(), repaired, run
        own._connections = AsyncMock(return_value=connected)
        await own._step(driver._Directory(service_configs(configuration(members).config)[0]))

    attributes.get = lambda node, *_: msgspec.json.encode(report(node)).decode()
    asyncio.run(step_of_new_agent("abc", dict.fromkeys("abc", True)))
    asyncio.run(step_of_new_agent(group, {}))
    assert msgspec.json.decode(attributes.set.call_args.args[2], type=CopyReport).hosts == (*hosts,)
    assert run.called == is_stopped


def test_second_move_waits_until_the_new_copy_has_all_files(nodes):
    def is_refused(group, offline=""):
        values = {node: msgspec.json.encode(each).decode() for node, each in nodes.reports.items()}
        client, old = MagicMock(), configuration(nodes.group)
        client.attributes = lambda asked: {
            node: dict.fromkeys(("files:/srv/a", "files:/srv/b"), values[node]) for node in asked
        }
        applied = client.read.return_value
        applied.parsed, applied.record.document = old, old.text
        applied.forbidden_changes.return_value = []
        applied.digests = {node: "" for node in nodes.group if node not in offline}
        return bool(compare(client, Path("new.toml"), configuration(group)).errors)

    nodes.patch.setattr("hamgr.admin.changes.apply.forecast", lambda *_: ())
    nodes.group = "abcde"
    nodes.settle()
    assert not is_refused("abdec")
    nodes.group = "abdec"
    for node in "dabd":
        assert is_refused("adebc")
        nodes.step(node)
    assert nodes.reports["d"].copy is not None
    nodes.settle()
    nodes.reports["b"] = msgspec.structs.replace(nodes.reports["b"], has_backlog=True)
    assert is_refused("adebc")
    assert not is_refused("abcde"), "the move can be undone"
    assert not is_refused("adebc", offline="b"), "a failed node can be replaced"
    nodes.settle()
    assert not is_refused("adebc")


def test_brick_is_suspended_for_as_long_as_its_disk_hangs(tmp_path, monkeypatch):
    """A pipe without a reader stands in for the disk. The worker is lost during the hang."""
    os.mkfifo(tmp_path / "test")
    (tmp_path / "indices/xattrop").mkdir(parents=True)
    (tmp_path / "indices/xattrop/xattrop-1").touch()
    copy = MagicMock(directory=tmp_path)

    async def scenario():
        own = driver.ReplicatedDirectoryDriver(driver_context(MagicMock(), state_dir=tmp_path))
        signals = asyncio.Queue[int]()
        own._signal_brick = lambda _, number: signals.put_nowait(number)
        check = asyncio.create_task(own._check_disk(copy, None))
        assert await signals.get() == signal.SIGSTOP
        await own._worker.replace()
        await own._worker.wait_ready(600)
        assert not check.done()
        (tmp_path / "test").unlink()
        await own._worker.replace()
        assert not (await check).has_backlog
        *during, last = (signals.get_nowait() for _ in range(signals.qsize()))
        assert signal.SIGCONT not in during
        assert last == signal.SIGCONT
        (tmp_path / "indices/xattrop/0a1b").touch()
        assert (await own._check_disk(copy, None)).has_backlog
        await own.close()

    monkeypatch.setattr(driver, "CHECK_S", 0.01)
    monkeypatch.setattr(driver, "_STEP_S", 0.01)
    asyncio.run(scenario())
