"""Edits and applies the configuration of installed nodes, and reads its history."""

import json
import subprocess
from typing import Any

from hamgr.config.revisions import split_header
from tests.integration.install.nodes import Node
from tests.integration.operations.cluster import OperatedCluster

FILE, GUIDE = "/etc/hamgr/hamgr.toml", "change-configuration.md"


def edited(node: Node, old: str, new: str) -> str:
    assert old in (text := node.read(FILE))
    return text.replace(old, new, 1)


def apply(node: Node, text: str, options: str = "") -> subprocess.CompletedProcess[str]:
    node.write("new.toml", text)
    result = node.attempt(f"hamgr config apply new.toml --yes {options} 2>&1", 400)
    print(result.stdout)  # noqa: T201 - pytest shows this only for a failed test
    return result


def outcome(result: subprocess.CompletedProcess[str]) -> str:
    """Return the result without the preview, which quotes the wrong value anyway."""
    _, found, text = result.stdout.rpartition("\napply new.toml: ")
    return text if found else result.stdout.splitlines()[-1]


def history(node: Node) -> list[dict[str, Any]]:
    lines = node.attempt("hamgr config history --json").stdout.splitlines()
    return [json.loads(line) for line in lines]


def texts(cluster: OperatedCluster) -> set[str]:
    return {split_header(node.read(FILE)).document for node in cluster.nodes}
