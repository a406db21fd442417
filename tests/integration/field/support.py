"""Start a lab that tolerates a busy machine, and wait for what `hamgr status` reports."""

import json
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, TypeVar

from hamgr.model.types import MILLISECOND
from tests.integration.lab.harness import running_lab
from tests.lab.lab import Lab

INTERVAL = 400 * MILLISECOND
"""The heartbeat interval. These tests check behaviour, not speed."""
WAIT_S = 60.0
_POLL_INTERVAL_S = 0.2
_T = TypeVar("_T")


def field_lab(purpose: str, **options: Any) -> AbstractContextManager[Lab]:
    """Like `running_lab`, with relaxed heartbeats. `purpose` has at most 8 letters or digits.

    `private_paths=("/etc/hosts", "/var/lib/redis")` gives each node its own copy of these paths,
    which a test reaches through `lab.nodes[name].private.copy_of(path)`.
    """
    return running_lab(purpose, **{"interval": INTERVAL, **options})


def wait_until(condition: Callable[[], _T | None], what: str, within_s: float = WAIT_S) -> _T:
    """Return the first true result of `condition`. Fail with `what` if there is none in time."""
    deadline = time.monotonic() + within_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"not within {within_s:g} s: {what}"
        time.sleep(_POLL_INTERVAL_S)
    return result


def cluster_status(lab: Lab, node: str) -> dict[str, Any]:
    """Return the output of `hamgr status --json` on a node."""
    result = lab.hamgr(node, "status", "--json")
    assert result.stdout, result.stderr
    status: dict[str, Any] = json.loads(result.stdout)
    return status


def active_nodes(lab: Lab, group: str) -> list[str]:
    """Return the nodes whose agents report the group as active."""
    statuses = {name: lab.nodes[name].status() for name in lab.spec.members}
    return [
        name
        for name, status in statuses.items()
        if status is not None and status["snapshot"] is not None
        for local in status["snapshot"]["groups"]
        if (local["name"], local["phase"]) == (group, "active")
    ]
