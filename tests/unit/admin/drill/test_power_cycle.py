"""The drill `fence` passes only if the node has really been switched off."""

import time
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from hamgr.admin.drill import runner
from hamgr.model.types import SECOND
from tests.unit.status import cluster

pytestmark = pytest.mark.quick


def check(monkeypatch: pytest.MonkeyPatch, node: str, started_ago_s: float) -> None:
    """Judge a fence of a minute ago."""
    peer = cluster.status(node="n1")
    peer = replace(peer, process=replace(peer.process, started_ago_s=started_ago_s))
    local = cluster.status(peer_statuses={"n1": msgspec.json.encode(peer).decode()})
    monkeypatch.setattr(runner.agent, "status", lambda *_, **__: local)
    runner.check_rebooted(node, Path("/run"), time.monotonic_ns() - 60 * SECOND)


def test_node_with_a_new_agent_has_rebooted(monkeypatch: pytest.MonkeyPatch) -> None:
    check(monkeypatch, "n1", 20)


def test_device_wired_to_another_machine_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(runner._DrillFailed, match="another machine"):
        check(monkeypatch, "n1", 3600)


def test_silent_node_does_not_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(runner._DrillFailed, match="n3 does not report"):
        check(monkeypatch, "n3", 20)
