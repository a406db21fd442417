"""The limit on step-downs, its exception for failed networks, and the remedies (rule 12.4)."""

import pytest

from hamgr.engine.eligibility import MAX_STEP_DOWNS
from tests.support.limitations import expect, known_limitation
from tests.unit.engine.script_runner import ScriptRunner

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("failed", ["db", "app"])
def test_colocated_groups_leave_a_failed_network_without_a_leader(failed: str) -> None:
    runner = ScriptRunner()
    runner.run("cluster groups=db,app colocate_with=app:db order=db:n2.n3.n1,app:n2.n3.n1")
    for command in ("advance 4s", "cut n1 n2", "advance 2s"):
        runner.run(command)
    cluster = runner.cluster
    assert cluster is not None
    for group in cluster.engines["n2"].controller.groups.values():
        assert group.local.is_active
        for _ in range(MAX_STEP_DOWNS):
            group.backoff.record_step_down(cluster.now)
    runner.run(f"condition n2 {failed} eth0 has no carrier")
    runner.run("advance 100ms")
    assert all(group.local.is_active for group in cluster.engines["n3"].controller.groups.values())


def active_after(runner: ScriptRunner, *commands: str) -> list[str]:
    """Run the commands at intervals of 200 ms, and return the nodes that then run the group."""
    for command in commands:
        runner.run(command)
        runner.run("advance 200ms")
    assert runner.cluster is not None
    engines = runner.cluster.engines
    return [name for name in engines if engines[name].controller.groups["crm"].local.is_active]


def test_clear_lets_a_holder_step_down_that_has_reached_the_limit() -> None:
    runner = ScriptRunner()
    flaps = [f"score {node} crm s {score}" for node in ("n1", "n2") for score in (-1, 0)]
    active_after(runner, "cluster nodes=2 services=s:unit", "advance 3s", *flaps * MAX_STEP_DOWNS)
    assert active_after(runner, "score n1 crm s -1", "advance 1s") == ["n1"]
    assert active_after(runner, "request clear") == ["n2"]


def test_standby_ends_the_moves_between_nodes_with_unstable_links() -> None:
    runner = ScriptRunner()
    active_after(runner, "cluster nodes=2", "advance 3s")
    assert active_after(runner, "condition n1 crm no carrier", "condition n1 crm") == ["n2"]
    flap = ("condition n2 crm no carrier", "condition n2 crm")
    assert active_after(runner, *flap) == ["n1"]
    assert active_after(runner, "request standby node=n1", *flap) == ["n2"]


@known_limitation("L46")
def test_failed_holder_that_has_reached_the_limit_is_replaced() -> None:
    runner = ScriptRunner()
    flaps = [f"score {node} crm s {score}" for node in ("n1", "n2") for score in (-1, 0)]
    commands = ("cluster nodes=2 services=s:unit", "advance 3s", *flaps * MAX_STEP_DOWNS)
    assert active_after(runner, *commands) == ["n1"]
    holders = active_after(runner, "score n1 crm s -1", "advance 15s")
    expect(holders == ["n2"], "the group moves to the node that has worked for 15 seconds")


@known_limitation("L47")
def test_brief_failures_of_links_do_not_keep_moving_the_group() -> None:
    runner, holders = ScriptRunner(), []
    assert active_after(runner, "cluster nodes=2", "advance 3s") == ["n1"]
    for node in ("n1", "n2") * 4:
        flap = (f"condition {node} crm no carrier", f"condition {node} crm")
        holders += active_after(runner, *flap, "advance 3s")
    assert len(holders) == 8
    expect(len(set(holders[-2:])) == 1, "the group stops moving")
