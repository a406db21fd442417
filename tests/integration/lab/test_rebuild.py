"""Test `hamgr rebuild` after ZooKeeper's data was lost or restored from an old backup."""

import json
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from hamgr.model.reasons import Code
from hamgr.model.records import EPOCHS_SKIPPED
from tests.integration.lab.harness import (
    EVICTED,
    Harness,
    assert_took_over,
    assert_uninterrupted,
    running_lab,
    settled_harness,
)
from tests.integration.lab.services import wait
from tests.lab.lab import Lab

pytestmark = pytest.mark.nightly


LOCAL = "n1"
REBUILD_HINT = "hamgr rebuild"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("reb") as lab:
        yield lab


def status(lab: Lab, node: str = LOCAL) -> dict[str, Any]:
    output: dict[str, Any] = json.loads(lab.hamgr(node, "status", "--json").stdout)
    return output


def problems(lab: Lab, node: str) -> str:
    return "\n".join(
        f"{problem['text']}; {problem['remedy']}" for problem in status(lab, node)["problems"]
    )


def wait_rejected(lab: Lab, node: str, code: Code) -> None:
    """Wait until the node's own agent rejects the data. `problems` can show the fault earlier."""

    def has_rejected() -> bool:
        agent = lab.nodes[node].status()
        reason = agent and agent["snapshot"] and agent["snapshot"]["zookeeper_reason"]
        return bool(reason and reason[0] == code.name)

    wait(has_rejected)


def data_dir(lab: Lab, node: str) -> Path:
    (folder,) = lab.nodes[node].directory.glob("**/version-2")
    return folder


def change_zookeeper_data(lab: Lab, change: Callable[[Path], object]) -> None:
    """Change the data of all ZooKeeper servers offline, and wait until the agents reject it."""
    folders = [data_dir(lab, node) for node in lab.nodes]
    lab.zookeeper_down()
    for folder in folders:
        change(folder)
    lab.zookeeper_up()
    for node in lab.nodes:
        wait(lambda node=node: REBUILD_HINT in problems(lab, node))


def rebuild_and_verify(lab: Lab, harness: Harness) -> None:
    before = harness.plan["holder"]
    result = lab.hamgr(LOCAL, "rebuild", "--yes")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "rebuild: done: " in result.stdout
    lab.wait_settled()
    assert harness.plan["holder"] == before, "the holder must keep its epoch"
    assert harness.plan["successor"]["epoch"] > before["epoch"]
    wait(lambda: status(lab)["health"] == "healthy")


def test_rebuild_after_data_loss_moves_nothing(lab: Lab) -> None:
    with settled_harness(lab) as harness:
        holder, since = harness.client.served_by, time.monotonic_ns()
        change_zookeeper_data(lab, shutil.rmtree)
        wait_rejected(lab, LOCAL, Code.ZK_ROOT_MISSING)
        assert "the cluster's root record is missing" in problems(lab, LOCAL)
        assert "run `hamgr rebuild` on one node" in problems(lab, LOCAL)
        rebuild_and_verify(lab, harness)
        assert not harness.logged(since, Code.STARTING, Code.STOPPING)
        assert_uninterrupted(harness, holder)


def test_rebuild_after_restore_requires_confirmation_of_crashed_node(
    lab: Lab,
) -> None:
    with settled_harness(lab) as harness:
        holder, successor = harness.client.served_by, harness.plan["successor"]["node"]
        third = next(node for node in lab.nodes if node not in (holder, successor))
        copies = {}
        lab.zookeeper_down()
        for node in lab.nodes:
            copies[data_dir(lab, node)] = lab.nodes[node].directory / "copy"
        for folder, copy in copies.items():
            shutil.copytree(folder, copy)
        lab.zookeeper_up()
        lab.wait_settled()
        moved = lab.hamgr(holder, "switchover", "app", "--to", successor, "--yes")
        assert moved.returncode == 0, moved.stdout + moved.stderr
        lab.wait_settled()
        since = time.monotonic_ns()
        lab.crash(third)

        def restore(folder: Path) -> None:
            shutil.rmtree(folder)
            shutil.copytree(copies[folder], folder)

        folders = list(copies)
        lab.zookeeper_down()
        for folder in folders:
            restore(folder)
        lab.zookeeper_up(*(node for node in lab.nodes if node != third))
        wait_rejected(lab, successor, Code.ZK_PLAN_OUTDATED)
        assert "the stored plan has revision" in problems(lab, successor)
        refused = lab.hamgr(successor, "rebuild", "--yes")
        assert refused.returncode == 1
        assert f"then add `--down {third}`" in (refused.stdout)
        result = lab.hamgr(successor, "rebuild", "--down", third, "--yes")
        assert result.returncode == 0, result.stdout + result.stderr
        lab.heal()
        assert not harness.logged(since, Code.STARTING, Code.STOPPING)
        assert harness.client.served_by == successor
        assert harness.shared() == 0


def test_rebuild_is_refused_when_data_is_intact(lab: Lab) -> None:
    lab.wait_settled()
    result = lab.hamgr(LOCAL, "rebuild", "--yes")
    assert result.returncode == 1
    assert "nothing to rebuild" in result.stdout
    plan = lab.nodes[LOCAL].status()
    assert plan is not None and plan["snapshot"]["plan"]["revision"] > EPOCHS_SKIPPED


def test_failover_works_after_rebuild(lab: Lab) -> None:
    with settled_harness(lab) as harness:
        holder, successor = harness.client.served_by, harness.plan["successor"]["node"]
        since = time.monotonic_ns()
        lab.crash(holder)
        assert harness.wait_moved_from(holder) == successor
        assert_took_over(harness, successor, holder, since, EVICTED)
        lab.heal()
        assert harness.shared() == 0
