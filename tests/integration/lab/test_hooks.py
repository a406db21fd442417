"""Test the order and environment of hooks in failovers, and hooks that fail or hang.

The hooks of all nodes log on the same monotonic clock, so their times are comparable.
"""

import json
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from hamgr.model.types import NEVER, Instant
from tests.integration.lab.harness import (
    WAIT_S,
    Harness,
    other_node,
    run_operation,
    running_lab,
    settled_harness,
)
from tests.lab.hook import FAIL, HANG
from tests.lab.hook_log import HookRun
from tests.lab.lab import Lab
from tests.lab.node import AGENT
from tests.lab.spec import GROUP, VIP, VIP6, LabError, LabSpec

pytestmark = pytest.mark.nightly


LONG_S = 30.0


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("hook", hooks=True) as lab:
        yield lab


@pytest.fixture
def fresh() -> Iterator[Harness]:
    """A new cluster in which no holder has stepped down yet. Step-downs are limited to one a
    minute.
    """
    with running_lab("fresh", hooks=True) as lab, settled_harness(lab) as harness:
        yield harness


def runs(harness: Harness, action: str, since: Instant, node: str = "") -> list[HookRun]:
    return [
        run
        for run in harness.lab.hook_runs()
        if run.action == action and run.begin > since and node in ("", run.node)
    ]


def wait_run(
    harness: Harness,
    action: str,
    since: Instant,
    node: str = "",
    ended: bool = False,
    count: int = 1,
) -> HookRun:
    """Wait until `count` runs have begun (or exited, if `ended` is set) and return the last."""

    def matching() -> list[HookRun]:
        return [run for run in runs(harness, action, since, node) if not ended or run.end < NEVER]

    wait(
        lambda: len(matching()) >= count,
        lambda: f"{count} runs of {action} on {node or 'any node'}: {harness.lab.hook_runs()}",
    )
    return matching()[count - 1]


def wait(condition: Callable[[], bool], describe: Callable[[], str]) -> None:
    end = time.monotonic() + LONG_S
    while not condition():
        assert time.monotonic() < end, describe()
        time.sleep(0.01)


def group_status(harness: Harness, node: str) -> dict[str, Any]:
    """Return an agent's local status of the group."""
    status = harness.lab.nodes[node].status()
    assert status is not None and status["snapshot"] is not None
    matching: dict[str, Any] = next(
        group for group in status["snapshot"]["groups"] if group["name"] == GROUP
    )
    return matching


def last_vip_period(harness: Harness, node: str) -> tuple[Instant, Instant]:
    """Return the start and end of the last period in which the node had the VIPs."""
    tenures = [
        [tenure for tenure in harness.watcher.tenures(vip) if tenure.node == node][-1]
        for vip in (VIP, VIP6)
    ]
    return min(tenure.begin for tenure in tenures), max(tenure.end for tenure in tenures)


def promoted_exclusively(harness: Harness, since: Instant) -> bool:
    """Return whether each promote has a higher epoch and follows the previous holder's demote."""
    promotes = sorted(runs(harness, "promote", since), key=lambda run: run.begin)
    return all(
        earlier.epoch < later.epoch
        and any(
            demote.ok and earlier.begin < demote.end <= later.begin
            for demote in runs(harness, "demote", since, earlier.node)
        )
        for earlier, later in zip(promotes, promotes[1:], strict=False)
        if earlier.node != later.node
    )


def test_promote_after_crash_is_unplanned_and_has_higher_epoch(
    harness: Harness,
) -> None:
    holder, plan, since = harness.client.served_by, harness.plan, time.monotonic_ns()
    harness.lab.crash(holder)
    assert harness.wait_moved_from(holder) == plan["successor"]["node"]
    (promote,) = runs(harness, "promote", since)
    assert (promote.node, promote.epoch, promote.planned) == (
        plan["successor"]["node"],
        plan["successor"]["epoch"],
        False,
    )
    assert promote.epoch > plan["holder"]["epoch"]
    assert promote.facts["role"] == "active" and promote.facts["from"] == holder
    assert promote.ok and promote.end < last_vip_period(harness, promote.node)[0]
    assert runs(harness, "demote", since) == []
    harness.lab.heal()
    cleanup = wait_run(harness, "demote", since, holder, ended=True)
    assert cleanup.ok and cleanup.epoch == 0, "a rebooted node must demote first"


def test_switchover_demotes_before_it_promotes(harness: Harness) -> None:
    holder, plan, since = harness.client.served_by, harness.plan, time.monotonic_ns()
    run_operation(harness, holder, "switchover", GROUP)
    target = harness.wait_moved_from(holder)
    (demote,), (promote,) = runs(harness, "demote", since), runs(harness, "promote", since)
    assert (demote.node, demote.epoch) == (holder, plan["holder"]["epoch"])
    assert (promote.node, promote.epoch) == (target, plan["successor"]["epoch"])
    assert demote.planned and promote.planned
    assert (promote.facts["from"], promote.facts["to"]) == (holder, target)
    assert last_vip_period(harness, holder)[1] < demote.begin, "the VIPs must be removed first"
    assert demote.ok and promote.ok
    assert demote.end < promote.begin
    assert promote.end < last_vip_period(harness, target)[0]
    assert harness.shared() == 0


def test_monitor_failure_restarts_locally_then_moves_group(
    fresh: Harness,
) -> None:
    holder, since = fresh.client.served_by, time.monotonic_ns()
    fresh.lab.hook(holder, "monitor", FAIL)
    target = fresh.wait_moved_from(holder)
    failed, promotes = runs(fresh, "monitor", since, holder)[-2:], runs(fresh, "promote", since)
    assert [run.ok for run in failed] == [False, False]
    assert [run.node for run in promotes] == [holder, target]
    assert len(runs(fresh, "demote", since, holder)) == 2
    assert promoted_exclusively(fresh, since)
    assert fresh.shared() == 0


def test_failed_promote_is_retried_then_third_node_takes_over(
    fresh: Harness,
) -> None:
    holder, successor, since = (
        fresh.client.served_by,
        fresh.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    third = other_node(fresh, holder, successor)
    fresh.lab.hook(successor, "promote", FAIL)
    fresh.lab.crash(holder)
    fresh.client.wait_served(LONG_S, by=[third])
    tries = runs(fresh, "promote", since)
    assert [run.node for run in tries] == [successor, successor, third]
    assert [run.ok for run in tries] == [False, False, True]
    assert promoted_exclusively(fresh, since)
    assert successor not in [tenure.node for tenure in fresh.watcher.tenures(VIP)]
    assert fresh.finish().nodes == [holder, third]


def test_promote_failing_on_all_nodes_is_reported_and_recovers(
    fresh: Harness,
) -> None:
    holder, since = fresh.client.served_by, time.monotonic_ns()
    others = [name for name in fresh.lab.nodes if name != holder]
    for name in others:
        fresh.lab.hook(name, "promote", FAIL)
    fresh.lab.crash(holder)
    for name in others:
        wait_run(fresh, "promote", since, name, ended=True)

    def problems() -> list[dict[str, str]]:
        outputs = [fresh.lab.hamgr(name, "status", "--json").stdout for name in others]
        return [problem for output in outputs for problem in json.loads(output)["problems"]]

    def is_reported() -> bool:
        codes = {problem["code"] for problem in problems()}
        return bool(codes & {"service_problem", "node_ineligible"})

    wait(is_reported, lambda: f"status does not report the failures: {problems()}")
    for name in others:
        assert (
            f"injected failure of promote on {name}" in fresh.lab.nodes[name].log(AGENT).read_text()
        )
    assert fresh.client.served_by == ""
    assert promoted_exclusively(fresh, since)
    fresh.lab.heal()
    assert fresh.client.wait_served(LONG_S) in fresh.lab.nodes


def test_hanging_demote_blocks_takeover_and_is_reported(
    harness: Harness,
) -> None:
    holder, plan, since = harness.client.served_by, harness.plan, time.monotonic_ns()
    harness.lab.hook(holder, "demote", HANG)
    start_switchover(harness, holder)
    wait_run(harness, "demote", since, holder, count=2)
    status = group_status(harness, holder)
    assert status["phase"] == "stopping" and status["released"] < plan["holder"]["epoch"]
    reason = status["services"][0]["reason"]
    assert "2 s" in reason
    assert (
        f"demoting on {holder}: {reason}" in harness.lab.hamgr(holder, "status", "--verbose").stdout
    )
    assert runs(harness, "promote", since) == []
    assert harness.client.served_by == ""
    first = runs(harness, "demote", since)[0]
    assert first.end == NEVER, "killed at its timeout"
    harness.lab.heal()
    demote = wait_run(harness, "demote", since, holder, ended=True)
    promote = wait_run(harness, "promote", since, ended=True)
    assert demote.ok and demote.end < promote.begin
    assert harness.shared() == 0


def test_other_node_promotes_after_agent_is_killed_during_promote(
    harness: Harness,
) -> None:
    holder, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    harness.lab.hook(successor, "promote", HANG)
    start_switchover(harness, holder)
    hanging = wait_run(harness, "promote", since, successor)
    harness.lab.kill_agent(successor)
    target = harness.client.wait_served(WAIT_S, other_than=[successor])
    promote = wait_run(harness, "promote", since, target, ended=True)
    assert promote.ok and promote.epoch > hanging.epoch
    assert [run.end for run in runs(harness, "promote", since, successor)] == [NEVER]
    assert successor not in [tenure.node for tenure in harness.watcher.tenures(VIP)]
    restarted = time.monotonic_ns()
    harness.lab.start_agent(successor)
    cleanup = wait_run(harness, "demote", restarted, successor, ended=True)
    assert cleanup.ok and cleanup.epoch == 0
    assert harness.shared() == 0


def start_switchover(harness: Harness, node: str) -> None:
    """Request a switchover that is expected to stall, and stop waiting for it after a second."""
    harness.lab.hamgr(node, "switchover", GROUP, "--yes", "--timeout", "1")


def test_hook_fault_requires_lab_with_hooks(lab: Lab) -> None:
    with pytest.raises(LabError, match="--hooks"):
        Lab(LabSpec(name=lab.spec.name)).hook("n1", "promote", FAIL)
