"""Helpers for labs that run real databases.

A node's private directory is emptied at boot and accessible only to root, so each node gets a
separate persistent data directory. The first service of the group bind-mounts it at the same path
on every node, in the mount namespace of the node's agent.
"""

import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from tests.integration.lab.services import LONG_WAIT_S, cli_output, service_states, wait
from tests.lab.lab import Lab

NODES = ("n1", "n2", "n3")
VIP = "10.77.1.100"
_DISK = """#!/bin/sh
case $HAMGR_ACTION in
start) mountpoint -q {base}/disk || mount --bind {base}/$HAMGR_NODE {base}/disk;;
monitor) mountpoint -q {base}/disk;;
esac
"""


@contextmanager
def disks() -> Iterator[Path]:
    """Yield a directory that contains a data directory per node and the mount point `disk`."""
    base = Path(tempfile.mkdtemp(prefix="hamgr-lab-db-"))
    try:
        base.chmod(0o755)
        for name in (*NODES, "disk"):
            (base / name).mkdir()
        script = base / "mount"
        script.write_text(_DISK.format(base=base))
        script.chmod(0o755)
        yield base
    finally:
        shutil.rmtree(base, ignore_errors=True)


def group(base: Path, service: str) -> str:
    """Return the TOML of group app, with the disk service followed by `service`."""
    return (
        f'[group.app]\nnodes = {json.dumps(NODES)}\nvips = ["{VIP}/24"]\n'
        'stop_within = "0s"\n[[group.app.service]]\nname = "disk"\npromotable = true\n'
        + "".join(
            f'{action} = "{base}/mount"\n' for action in ("start", "stop", "promote", "demote")
        )
        + f'monitor = {{ command = "{base}/mount", interval = "1s" }}\n'
        f"[[group.app.service]]\n{service}"
    )


def run_as(user: str, *argv: str | Path) -> str:
    """Run a program as `user` and return its standard output."""
    result = subprocess.run(
        ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", *map(str, argv)],
        capture_output=True,
        text=True,
        cwd="/",
        check=False,
    )
    assert result.returncode == 0, f"{argv}: {result.stdout}{result.stderr}"
    return result.stdout


def start_agents(lab: Lab, *nodes: str) -> None:
    """Start agents. These labs start without them, because the first promotion is too slow."""
    for name in nodes:
        lab.nodes[name].wait_zookeeper()
    for name in nodes:
        lab.start_agent(name)


class Roles(NamedTuple):
    """Reads the roles of the nodes in group app."""

    lab: Lab

    def plan(self) -> tuple[str, str]:
        """Return the holder and the successor in the newest plan; "" for an unassigned role."""
        plans = [
            status["snapshot"]["plan"]
            for node in self.lab.nodes.values()
            if (status := node.status()) and status["snapshot"]
        ]
        newest = max(
            (plan for plan in plans if plan), key=lambda plan: int(plan["revision"]), default=None
        )
        entries = newest["groups"].get("app", {}) if newest is not None else {}
        holder, successor = (
            (entries.get(role) or {}).get("node", "") for role in ("holder", "successor")
        )
        return holder, successor

    def settled(self, successor_score: str = "") -> tuple[str, str, str]:
        """Wait for a promoted holder and a successor. Return them and the remaining node.

        If `successor_score` is given, also wait until the successor has that promotion score.
        Before the first promotion all scores can be equal, so the successor can still change.
        """

        def ready() -> bool:
            holder, successor = self.plan()
            return bool(holder and successor) and successor_score in (
                "",
                attribute(self.lab, successor, "master-app-db", holder),
            )

        # The resource agent needs several monitors, each of which runs dozens of commands.
        wait(ready, self.plan, 6 * LONG_WAIT_S)
        holder, successor = self.plan()
        [third] = set(NODES) - {holder, successor}
        wait(
            lambda: service_states(self.lab, holder).get("db") == "promoted",
            lambda: cli_output(self.lab, holder, "status"),
        )
        return holder, successor, third


def attribute(lab: Lab, node: str, name: str, observer: str = "") -> str:
    """Return a node attribute as seen by `observer` (default: the node itself), or "" if unset."""
    result = lab.hamgr(observer or node, "attribute", node, "--json")
    entries: list[dict[str, Any]] = json.loads(result.stdout)["attributes"] if result.stdout else []
    return next((entry["value"] for entry in entries if entry["name"] == name), "")


def wait_attribute(lab: Lab, node: str, name: str, value: str, observer: str = "") -> None:
    wait(
        lambda: attribute(lab, node, name, observer) == value,
        lambda: cli_output(lab, observer or node, "attribute", node),
        2 * LONG_WAIT_S,
    )
