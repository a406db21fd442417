"""A ZooKeeper client without the cluster key, and observations of what it achieves."""

import json
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

from hamgr.adapters.store import copy_directory
from tests.integration.field.support import WAIT_S, active_nodes, wait_until
from tests.integration.lab.harness import original_config
from tests.lab import netns
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, GROUP, address, namespace

Fields = dict[str, Any]


class Intruder:
    """Reads and writes the znodes of a lab's cluster. Paths are relative to the cluster's root."""

    def __init__(self, lab: Lab, zk: KazooClient) -> None:
        self.zk, self._root = zk, f"/hamgr/{lab.spec.name}"

    def at(self, path: str) -> str:
        """Return the absolute path."""
        return f"{self._root}/{path}".rstrip("/")

    def copy(self, path: str) -> tuple[bytes, int]:
        """Return the data and the version of a znode."""
        data, stat = self.zk.get(self.at(path))
        return data, stat.version

    def get(self, path: str) -> Fields:
        """Return the fields of a record. Records are signed, but not encrypted."""
        fields: Fields = json.loads(self.copy(path)[0])["record"]
        return fields

    def exists(self, path: str) -> bool:
        """Return whether a znode exists."""
        return self.zk.exists(self.at(path)) is not None

    def put(self, path: str, data: bytes | None) -> None:
        """Create or overwrite a znode."""
        try:
            self.zk.set(self.at(path), data)
        except NoNodeError:
            self.zk.create(self.at(path), data)

    def forge(self, path: str, record: Fields, **envelope: Any) -> None:
        """Write a record with everything right except the signature, which is the root's."""
        stat = self.zk.exists(self.at(path))
        if stat is None:
            self.zk.create(self.at(path))
            stat = self.zk.exists(self.at(path))
        fields = json.loads(self.copy("")[0]) | {"version": stat.version + 1, "created": stat.czxid}
        self.put(path, json.dumps(fields | {"record": record} | envelope).encode())

    def replay(self, path: str, data: bytes, version: int) -> None:
        """Recreate a znode in one transaction, so that it has earlier data with its version."""
        transaction = self.zk.transaction()
        if self.exists(path):
            transaction.delete(self.at(path))
        transaction.create(self.at(path), data)
        for _ in range(version):
            transaction.set_data(self.at(path), data)
        assert not any(isinstance(result, Exception) for result in transaction.commit())


@contextmanager
def intruding(lab: Lab) -> Iterator[Intruder]:
    """Connect to the lab's ZooKeeper from the client host."""
    zk = KazooClient(",".join(address(node, 1) for node in lab.spec.servers), timeout=30)
    with netns.entered(namespace(lab.spec.name, CLIENT)):  # kazoo's threads inherit the namespace.
        zk.start(WAIT_S)
    try:
        yield Intruder(lab, zk)
    finally:
        zk.stop()
        zk.close()


def agent_status(lab: Lab, node: str) -> Fields:
    """Return an agent's own status, which is cheaper to get than that of `hamgr status`."""
    return wait_until(lab.nodes[node].status, f"the agent on {node} responds")


def wait_rejected(lab: Lab, path: str, *nodes: str, repaired: bool | None = None) -> None:
    """Wait until these agents, or else all, report a record as rejected or as repaired."""

    def is_reported(node: str) -> bool:
        entry = agent_status(lab, node)["rejected_records"].get(path)
        return entry is not None and repaired in (None, entry["repaired"])

    for node in nodes or lab.spec.members:
        wait_until(lambda node=node: is_reported(node), f"{node} reports {path!r}")  # type: ignore[misc]


def holder(lab: Lab) -> str:
    """Return the only node on which the group is active."""
    (node,) = wait_until(lambda: active_nodes(lab, GROUP), "the group is active")
    return node


@contextmanager
def undisturbed(lab: Lab) -> Iterator[str]:
    """Yield the holder, and assert afterwards that nothing has started, stopped or lost power."""
    since, before = time.monotonic_ns(), holder(lab)
    pids = {name: node.agent_pid() for name, node in lab.nodes.items()}
    yield before
    lab.wait_settled()
    runs = [run for run in lab.hook_runs() if run.begin > since]
    assert [run for run in runs if run.action in ("start", "stop")] == []
    assert {name: node.agent_pid() for name, node in lab.nodes.items()} == pids
    assert holder(lab) == before and not lab.faults.off


def succeed(lab: Lab, node: str, *arguments: str) -> str:
    """Run a `hamgr` command, assert that it succeeds, and return its output."""
    result = lab.hamgr(node, *arguments)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def apply(
    lab: Lab, edit: Callable[[str], str] = str, node: str = "n1"
) -> subprocess.CompletedProcess[str]:
    """Apply an edited copy of the lab's original configuration file."""
    file = lab.directory / f"{time.monotonic_ns()}.toml"
    file.write_text(edit(original_config(lab)))
    return lab.hamgr(
        node,
        "config",
        "apply",
        str(file),
        "--yes",
        "--overwrite",
        "--allow-removal",
        "--no-rollback",
    )


def erase_state(lab: Lab, node: str) -> None:
    """Make a stopped node look newly installed."""
    shutil.rmtree(copy_directory(lab.nodes[node].run_dir), ignore_errors=True)
    shutil.rmtree(lab.nodes[node].state_dir)


def set_up_again(lab: Lab, intruder: Intruder) -> None:
    """Create a new cluster with the same name and key."""
    for node in lab.spec.members:
        lab.stop_agent(node)
    intruder.zk.delete(intruder.at(""), recursive=True)
    for node in lab.spec.members:
        erase_state(lab, node)
        lab.nodes[node].start_agent()
    lab.wait_settled(2 * WAIT_S)
