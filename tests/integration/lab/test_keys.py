"""Test rotation of the cluster key while a client writes."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from hamgr.config.keys import new_key, read_keys
from hamgr.model.codec import fingerprint
from hamgr.model.reasons import Code
from tests.integration.lab.harness import assert_uninterrupted, settled_harness
from tests.integration.lab.services import wait
from tests.integration.lab.wrapped_agents import private_key_dir, running_wrapped_lab
from tests.lab.config_text import KEY
from tests.lab.lab import Lab
from tests.lab.node import AGENT

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    """A lab in which each node has its own key file."""
    with running_wrapped_lab("keys", private_key_dir) as lab:
        yield lab


def key_command(lab: Lab, node: str, *args: str | Path) -> subprocess.CompletedProcess[str]:
    """Run `hamgr key` in a mount namespace that has the node's key file."""
    return lab._captured(
        node,
        [*private_key_dir(lab.nodes[node]), sys.executable, "-m", "hamgr", "key", *map(str, args)],
    )


def key_command_ok(lab: Lab, node: str, *args: str | Path) -> str:
    result = key_command(lab, node, *args)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def key_file(lab: Lab, node: str) -> Path:
    return lab.nodes[node].directory / "etc" / KEY


def cli_status(lab: Lab, node: str) -> dict[str, Any]:
    status: dict[str, Any] = json.loads(lab.hamgr(node, "status", "--json").stdout)
    return status


def reported_keys(lab: Lab, node: str) -> dict[str, list[str]]:
    """Return each node's key fingerprints as `hamgr status` on `node` reports them."""
    return {row["name"]: row["keys"] for row in cli_status(lab, node)["nodes"]}


def dropped(lab: Lab) -> dict[str, int]:
    counters = [cli_status(lab, node)["counters"]["heartbeats"] for node in lab.nodes]
    return {
        name: count
        for node_counters in counters
        for name, count in node_counters.items()
        if name.startswith(("dropped", "lost", "repeated", "unsent"))
    }


def current_holder(lab: Lab) -> str:
    (group,) = cli_status(lab, "n1")["groups"]
    return str(group["active"][0])


def test_key_rotation_drops_no_heartbeat(lab: Lab, tmp_path: Path) -> None:
    file = tmp_path / "new.key"
    new_key(file)
    new = fingerprint(read_keys(file)[0])
    (old,) = map(fingerprint, read_keys(key_file(lab, "n1")))
    with settled_harness(lab) as harness:
        before, holder = dropped(lab), current_holder(lab)
        stages = ((("add", file), [old, new]), (("use", new), [new, old]), (("drop", old), [new]))
        for args, keys in stages:
            for node in lab.nodes:
                if args[0] == "use" and node == "n2":
                    early = key_command(lab, "n1", "drop", old)
                    assert early.returncode == 1
                    assert f"key {old} is still the signing key on n2, n3" in early.stderr
                output = key_command_ok(lab, node, *args)
            for node in lab.nodes:
                wait(
                    lambda node=node, keys=keys: (
                        reported_keys(lab, node) == {name: keys for name in lab.nodes}
                    )
                )
            assert args[0] == "drop" or "done on all nodes; now run" in output
            assert not any(lab.hamgr(node, "status", "--wait").returncode for node in lab.nodes)
        assert {tuple(map(fingerprint, read_keys(key_file(lab, node)))) for node in lab.nodes} == {
            (new,)
        }
        assert dropped(lab) == before == {}
        for node in lab.nodes.values():
            status = node.status()
            assert status is not None and status["rejected_records"] == {}
        history = [*private_key_dir(lab.nodes["n1"]), sys.executable, "-m", "hamgr", "history"]
        assert "plan 1 " in lab.output("n1", history), "old records must stay readable"
        assert harness.logged(harness.began, Code.SUSPECTED, Code.LEASE_EXPIRED) == []
        assert_uninterrupted(harness, holder)


def test_node_without_new_key_is_reported(lab: Lab, tmp_path: Path) -> None:
    """Edit the key files and send SIGHUP, because `hamgr key` would refuse this order."""
    holder = current_holder(lab)
    late = node_other_than(lab, holder)
    old = key_file(lab, late).read_text()
    new_key(tmp_path / "new.key")
    both = (tmp_path / "new.key").read_text() + old
    new, former = (fingerprint(bytes.fromhex(line)) for line in both.split())
    with settled_harness(lab) as harness:
        for node in lab.nodes:
            if node != late:
                key_file(lab, node).write_text(both)
                reload(lab, node)
        wait(
            lambda: (
                reported_keys(lab, holder)
                == {node: [former] if node == late else [new, former] for node in lab.nodes}
            )
        )
        signers = ", ".join(sorted(node for node in lab.nodes if node != late))
        texts = [problem["text"] for problem in cli_status(lab, holder)["problems"]]
        expected = f"key {new} is missing on {late}, so heartbeats from {signers} are dropped"
        assert any(text.startswith(expected) for text in texts)
        texts = [problem["text"] for problem in cli_status(lab, late)["problems"]]
        assert any(f"signed with a key that {late} does not have" in text for text in texts)
        key_command_ok(lab, late, "add", tmp_path / "new.key")
        lab.wait_settled()
        key_command_ok(lab, late, "use", new)
        for node in lab.nodes:
            key_command_ok(lab, node, "drop", former)
        assert_uninterrupted(harness, holder)


def test_invalid_key_file_is_rejected_and_old_keys_stay(lab: Lab) -> None:
    holder = current_holder(lab)
    node, file = node_other_than(lab, holder), key_file(lab, node_other_than(lab, holder))
    original, keys = file.read_text(), reported_keys(lab, holder)
    with settled_harness(lab) as harness:
        try:
            for text, mode, reason in (
                ("not a key\n", 0o600, "hex digits"),
                ("", 0o600, "0 keys"),
                (original, 0o644, "run chmod 600"),
                (original + original, 0o600, "both keys are the same"),
            ):
                file.write_text(text)
                file.chmod(mode)
                reload(lab, node)
                wait(
                    lambda reason=reason: any(
                        reason in line for line in lab.nodes[node].tail(AGENT).splitlines()
                    )
                )
                assert reported_keys(lab, holder) == reported_keys(lab, node) == keys
        finally:
            file.write_text(original)
            file.chmod(0o600)
        assert_uninterrupted(harness, holder)


def reload(lab: Lab, node: str) -> None:
    pid = lab.nodes[node].agent_pid()
    assert pid is not None
    os.kill(pid, signal.SIGHUP)


def node_other_than(lab: Lab, *excluded: str) -> str:
    return next(name for name in lab.nodes if name not in excluded)
