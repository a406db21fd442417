"""The steps of `hamgr key`, tested with a fake agent.

tests/integration/lab/test_keys.py rotates the key of a real cluster.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from hamgr.cli.main import main
from hamgr.client import zookeeper
from hamgr.config.keys import read_keys
from hamgr.model.codec import fingerprint
from hamgr.model.types import SECOND
from tests.unit.config.files import GOOD
from tests.unit.status import cluster
from tests.unit.status.cluster import peer, snapshot

pytestmark = pytest.mark.quick


OLD, NEW, THIRD = (bytes([number]) * 32 for number in (1, 2, 3))
OLD_ID, NEW_ID = fingerprint(OLD), fingerprint(NEW)
BEFORE, BOTH, USED, AFTER = (OLD_ID,), (OLD_ID, NEW_ID), (NEW_ID, OLD_ID), (NEW_ID,)
Stage = tuple[str, ...]


@pytest.fixture(autouse=True)
def working_zookeeper(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zookeeper, "sign_again", lambda config: None)


class Machine:
    """The files of node n2, and its fake agent."""

    def __init__(self, folder: Path, agent: Callable[[bytes], Path]) -> None:
        self.file, self.new = folder / "cluster.key", folder / "new.key"
        self.config = folder / "hamgr.toml"
        self.config.write_text(GOOD.replace("/etc/hamgr/cluster.key", str(self.file)))
        self.write_keys(OLD)
        self._write(self.new, NEW)
        self.run_dir, self._agent = folder / "none", agent

    def _write(self, file: Path, *keys: bytes) -> None:
        file.write_text("".join(key.hex() + "\n" for key in keys))
        file.chmod(0o600)

    def write_keys(self, *keys: bytes) -> None:
        self._write(self.file, *keys)

    def start_agent(self, n1: Stage, n2: Stage, n3: Stage, **changes: Any) -> None:
        """Start the fake agent, which reports the given keys for each node."""
        status = cluster.status(snapshot(**changes), keys={"n1": n1, "n2": n2, "n3": n3})
        process = replace(status.process, config=str(self.config))
        response = {"status": replace(status, process=process)}
        self.run_dir = self._agent(msgspec.json.encode(response) + b"\n")

    def run(self, *args: str | Path) -> Result:
        result = CliRunner().invoke(
            main,
            ["key", *map(str, args), "--run-dir", str(self.run_dir), "--config", str(self.config)],
        )
        assert result.exception is None or isinstance(result.exception, SystemExit)
        return result

    @property
    def keys(self) -> tuple[bytes, ...]:
        return read_keys(self.file)


@pytest.fixture
def machine(tmp_path: Path, agent: Callable[[bytes], Path]) -> Machine:
    return Machine(tmp_path, agent)


def test_add_accepts_the_new_key_and_lists_pending_nodes(machine: Machine) -> None:
    machine.start_agent(n1=BOTH, n2=BOTH, n3=BEFORE)
    result = machine.run("add", machine.new)
    assert (result.exit_code, machine.keys) == (0, (OLD, NEW))
    assert result.output.splitlines() == [
        f"n2 accepts key {NEW_ID}",
        "also done on: n1",
        "pending or unreachable: n3",
        f"when this step is done on all nodes, run `hamgr key use {NEW_ID}` on each node",
    ]
    assert (machine.run("add", machine.new).exit_code, machine.keys) == (0, (OLD, NEW))


def test_use_switches_the_signing_key_and_is_idempotent(machine: Machine) -> None:
    machine.write_keys(OLD, NEW)
    machine.start_agent(n1=BOTH, n2=USED, n3=USED)
    for _ in range(2):
        result = machine.run("use", NEW_ID)
        assert (result.exit_code, machine.keys) == (0, (NEW, OLD)), result.output
    assert f"signs with key {NEW_ID}\nalso done on: n3\npending or unreachable: n1" in result.output


def test_drop_removes_the_old_key(machine: Machine) -> None:
    machine.write_keys(NEW, OLD)
    machine.start_agent(n1=USED, n2=AFTER, n3=AFTER)
    for _ in range(2):
        result = machine.run("drop", OLD_ID)
        assert (result.exit_code, machine.keys) == (0, (NEW,)), result.output
    assert f"n2 no longer accepts key {OLD_ID}" in result.output


@pytest.mark.parametrize(
    ("file", "n3", "args", "reason"),
    [
        ((OLD, NEW), BEFORE, ("use", NEW_ID), f"key {NEW_ID} is missing on n3"),
        ((NEW, OLD), BOTH, ("drop", OLD_ID), f"key {OLD_ID} is still the signing key on n3"),
        ((NEW, OLD), USED, ("drop", NEW_ID), f"this node signs with key {NEW_ID}"),
        ((OLD,), BEFORE, ("use", NEW_ID), f"does not contain key {NEW_ID}"),
        ((OLD, THIRD), BEFORE, ("add", "new.key"), "already contains two keys"),
    ],
    ids=["use", "drop", "drop-signing-key", "use-before-add", "third-key"],
)
def test_premature_step_is_refused_even_with_yes(
    machine: Machine, file: tuple[bytes, ...], n3: Stage, args: tuple[str, str], reason: str
) -> None:
    machine.write_keys(*file)
    ids = tuple(map(fingerprint, file))
    machine.start_agent(n1=ids, n2=ids, n3=n3)
    step, key = args
    result = machine.run(step, machine.new) if step == "add" else machine.run(step, key, "--yes")
    assert (result.exit_code, machine.keys) == (1, file)
    assert result.stderr.startswith("refused: ") and reason in result.stderr


@pytest.mark.parametrize("step", ["use", "drop"])
def test_unreachable_node_requires_confirmation(machine: Machine, step: str) -> None:
    file, key, after = ((OLD, NEW), NEW_ID, USED) if step == "use" else ((NEW, OLD), OLD_ID, AFTER)
    machine.write_keys(*file)
    machine.start_agent(
        n1=USED, n2=after, n3=USED, peers=(peer("n1"), peer("n3", last_seen_ago=9 * SECOND))
    )
    result = machine.run(step, key)
    assert (result.exit_code, machine.keys) == (1, file)
    assert "Unreachable: n3." in result.output
    assert machine.run(step, key, "--yes").exit_code == 0
    assert machine.keys != file


def test_agent_that_does_not_load_the_key_is_reported(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hamgr.admin.keys.RELOAD_TIMEOUT_S", 0.1)
    machine.start_agent(n1=BEFORE, n2=BEFORE, n3=BEFORE)
    result = machine.run("add", machine.new)
    assert (result.exit_code, machine.keys) == (3, (OLD, NEW))
    assert f"was changed, but the agent still uses {OLD_ID} (signing)" in result.stderr


def test_without_an_agent_use_requires_confirmation(machine: Machine) -> None:
    result = machine.run("add", machine.new)
    assert (result.exit_code, machine.keys) == (0, (OLD, NEW))
    assert "takes effect when the agent starts" in result.output
    refused = machine.run("use", NEW_ID)
    assert (refused.exit_code, machine.keys) == (1, (OLD, NEW))
    assert "Cannot check the keys of the other nodes" in refused.output
    assert machine.run("use", NEW_ID, "--yes").exit_code == 0
    assert machine.keys == (NEW, OLD)


def test_key_file_with_open_permissions_is_refused(machine: Machine) -> None:
    machine.new.chmod(0o644)
    result = machine.run("add", machine.new)
    assert (result.exit_code, machine.keys) == (1, (OLD,))
    assert "mode 0644" in result.stderr
    machine.file.chmod(0o640)
    assert "mode 0640" in machine.run("show").stderr


def test_show_lists_the_keys_of_the_file_and_of_each_node(machine: Machine) -> None:
    machine.write_keys(OLD, NEW)
    machine.start_agent(n1=BOTH, n2=BEFORE, n3=AFTER)
    assert machine.run("show").output == (
        f"{machine.file}: {OLD_ID} (signing), {NEW_ID} (accepted)\n"
        f"n1: {OLD_ID} (signing), {NEW_ID} (accepted)\n"
        f"n2: {OLD_ID} (signing)\nn3: {NEW_ID} (signing)\n"
    )
    payload = json.loads(machine.run("show", "--json").output)
    assert payload == {
        "schema": 2,
        "file": str(machine.file),
        "in_file": [OLD_ID, NEW_ID],
        "in_use": {"n1": list(BOTH), "n2": [OLD_ID], "n3": [NEW_ID]},
    }


def test_key_is_not_dropped_until_the_records_are_signed_again(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unavailable(config: object) -> None:
        raise zookeeper.ZooKeeperUnavailable("no server answered")

    monkeypatch.setattr(zookeeper, "sign_again", unavailable)
    machine.write_keys(NEW, OLD)
    assert machine.run("drop", OLD_ID, "--yes").exit_code == 1
    assert read_keys(machine.file) == (NEW, OLD)
