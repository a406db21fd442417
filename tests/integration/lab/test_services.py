"""Test switchovers and failures of a group with five ordered services that use three drivers.

The services are disk (hook), data (OCF, promotable), queue (hook, promotable), cache (systemd) and
work (OCF). A load balancer clone with two services runs on every node and must not be affected.
"""

import json
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from threading import Thread

import pytest

from hamgr.client.agent import explain
from hamgr.model.types import NEVER, SECOND, Instant
from tests.integration.lab.harness import (
    Harness,
    healing_harness,
    other_node,
    run_operation,
    running_lab,
)
from tests.integration.lab.service_order import DOWN, UP, wait_active_on, wait_for_successor
from tests.integration.lab.services import (
    APP,
    BALANCER,
    DOWN_REASONS,
    FAILS,
    HANGS,
    INTERVAL,
    LONG_WAIT_S,
    STAYS,
    UNITS,
    actions_on,
    balancer_instances,
    break_unit,
    clear_service_faults,
    cli_output,
    finished_hook_runs,
    has_state_file,
    hook_runs,
    node_dir,
    ran_exclusively,
    service_actions,
    service_changes,
    unit_overlaps,
    wait,
    wait_for_output,
    wait_role,
    why_not,
)
from tests.lab import responder
from tests.lab.hook import FAIL, HANG
from tests.lab.lab import Lab
from tests.lab.outage import Acknowledged, ProbeResult
from tests.lab.spec import CLIENT, VIP

pytestmark = pytest.mark.nightly


CACHE_RESTART = ["stop work", "stop cache", "start cache", "start work"]


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    # No failure may expire while a test examines it. The harness clears the failures instead.
    groups = APP.replace('restart_window = "10s"', 'restart_window = "10m"') + BALANCER
    with running_lab(
        "five", custom_groups=groups, systemd=True, units=UNITS, interval=INTERVAL
    ) as lab:
        yield lab


@pytest.fixture
def crashed() -> set[str]:
    """The nodes that the test crashes. Only these may restart the load balancer."""
    return set()


@pytest.fixture
def harness(lab: Lab, crashed: set[str]) -> Iterator[Harness]:
    """A settled lab with cleared failure counts, which otherwise last for `restart_window`.

    Afterwards, assert that the load balancer still runs on every node and was not restarted.
    """
    with healing_harness(lab) as found:
        before = balancer_instances(lab)
        yield found
        clear_service_faults(lab)
        run_operation(found, other_node(found, *crashed), "clear", "app")
    after = balancer_instances(lab)
    assert all(all(running) for running in (*before.values(), *after.values())), (before, after)
    assert {node for node in before if before[node] != after[node]} == crashed
    assert unit_overlaps(lab) == []


def start_switchover(harness: Harness, target: str) -> None:
    """Request a switchover in the background."""
    Thread(
        target=harness.lab.hamgr,
        args=(target, "switchover", "app", "--to", target, "--yes", "--timeout", "1"),
    ).start()


def wait_exclusion_reason(harness: Harness, node: str, host: str) -> str:
    """Wait until `host` explains that `node` has lost the group, and return the reason.

    If the node ran the ZooKeeper leader, the plan cannot change until a new leader is elected.
    """
    output = wait_for_output(
        harness.lab,
        host,
        f"stopped on {node}",
        "explain",
        "app",
        or_else=f"{node} is excluded (unreachable)",
    )
    assert f"stays on {node}" not in output
    return why_not(harness.lab, host, "app", node)


@pytest.mark.affected
def test_switchover_stops_in_reverse_and_starts_in_order(harness: Harness) -> None:
    holder, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    run_operation(harness, holder, "switchover", "app")
    assert harness.wait_moved_from(holder) == target
    wait_active_on(harness, target)
    assert actions_on(harness.lab, holder, since) == DOWN
    assert actions_on(harness.lab, target, since) == UP
    assert actions_on(harness.lab, other_node(harness, holder, target), since) == []
    [demoted], [stopped] = (
        finished_hook_runs(harness.lab, *step, since)
        for step in (("queue", "demote"), ("disk", "stop"))
    )
    [started], [promoted] = (
        finished_hook_runs(harness.lab, *step, since)
        for step in (("disk", "start"), ("queue", "promote"))
    )
    withdrawn = max(tenure.end for tenure in harness.tenures(holder))
    added = min(tenure.begin for tenure in harness.tenures(target))
    instants = [
        withdrawn,
        demoted.begin,
        demoted.end,
        stopped.begin,
        stopped.end,
        started.begin,
        started.end,
        promoted.begin,
        promoted.end,
        added,
    ]
    assert instants == sorted(instants)
    assert harness.shared() == 0
    harness.lab.wait_settled()
    wait(lambda: harness.lab.hamgr(holder, "status", "--verbose").returncode == 0)
    groups = json.loads(harness.lab.hamgr(holder, "status", "--json").stdout)["groups"]
    [balancer] = [group for group in groups if group["name"] == "lb"]
    assert sorted(balancer["active"]) == ["n1", "n2", "n3"]
    outage = harness.finish().outage(since).ms
    sys.stdout.write(f"outage of a switchover of five services: {outage:.0f} ms\n")


@pytest.mark.affected("Services", "driver:hook")
def test_only_successor_starts_services_after_crash(harness: Harness, crashed: set[str]) -> None:
    holder, successor, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    harness.lab.crash(holder)
    crashed.add(holder)
    assert wait_exclusion_reason(harness, holder, successor) in DOWN_REASONS
    assert harness.wait_moved_from(holder) == successor
    [start] = hook_runs(harness.lab, "disk", "start", since)
    assert start.begin - since > 5 * SECOND, "the successor must wait for stop_within"
    assert actions_on(harness.lab, successor, since) == UP
    assert actions_on(harness.lab, other_node(harness, holder, successor), since) == []
    harness.lab.heal()
    wait_active_on(harness, successor)
    assert actions_on(harness.lab, holder, since) == ["start data", "start queue"], (
        "only the replicas may start"
    )
    assert harness.shared() == 0


def test_failed_service_restarts_with_later_services_until_limit_moves_group(
    harness: Harness,
) -> None:
    holder, since = harness.client.served_by, time.monotonic_ns()
    (node_dir(harness.lab, holder) / "work.state").unlink()
    wait(
        lambda: actions_on(harness.lab, holder, since) == ["stop work", "start work"],
        lambda: actions_on(harness.lab, holder, since),
    )
    wait_active_on(harness, holder)
    since = time.monotonic_ns()
    (node_dir(harness.lab, holder) / "app-queue").unlink()
    wait_active_on(harness, holder)
    assert actions_on(harness.lab, holder, since) == [
        "stop work",
        "stop cache",
        "demote queue",
        "stop queue",
        "start queue",
        "promote queue",
        "start cache",
        "start work",
    ]
    successor, again = wait_for_successor(harness), time.monotonic_ns()
    (node_dir(harness.lab, holder) / "app-queue").unlink()
    target = harness.wait_moved_from(holder)
    wait_for_output(
        harness.lab,
        target,
        f"app is not placed on {holder}: service queue failed: exit status 1",
        "explain",
        "app",
        holder,
    )
    wait_for_output(harness.lab, target, "queue failed: exit status 1", "explain", "app")
    assert target == successor
    assert "stop disk" in actions_on(harness.lab, holder, again)
    assert actions_on(harness.lab, target, since) == UP
    assert ran_exclusively(harness, "disk", since)
    run_operation(harness, target, "clear", "app")
    wait_active_on(harness, target)


def test_failed_start_is_retried_then_group_moves(
    harness: Harness,
) -> None:
    target, since = wait_for_successor(harness), time.monotonic_ns()
    harness.lab.hook(target, "start", FAIL, "disk")
    start_switchover(harness, target)
    wait(
        lambda: len(finished_hook_runs(harness.lab, "disk", "start", since, target)) == 2,
        lambda: harness.lab.hook_runs()[-9:],
    )
    final = harness.client.wait_served(LONG_WAIT_S, other_than=[target])
    output = wait_for_output(harness.lab, final, "(last resort)", "explain", "app")
    assert "disk failed 2 times: exit status 1" in output
    wait_for_output(harness.lab, final, "is only a last resort", "explain", "app", target)
    assert ran_exclusively(harness, "disk", since)
    harness.lab.heal_hooks()
    wait_active_on(harness, final)


def test_start_failing_on_all_nodes_is_explained_and_recovers(harness: Harness) -> None:
    holder, since = harness.client.served_by, time.monotonic_ns()
    others = [name for name in harness.lab.nodes if name != holder]
    for name in harness.lab.nodes:
        harness.lab.hook(name, "start", FAIL, "disk")
    start_switchover(harness, wait_for_successor(harness))
    # Until then, the explanation can still be that of the preceding test's failures.
    wait(lambda: all(finished_hook_runs(harness.lab, "disk", "start", since, n) for n in others))
    reason = "disk failed 2 times: exit status 1"
    wait(
        lambda: any(reason in cli_output(harness.lab, name, "explain", "app") for name in others),
        lambda: [cli_output(harness.lab, name, "explain", "app") for name in others],
    )
    assert harness.client.served_by == ""
    harness.lab.heal_hooks()
    wait_active_on(harness, harness.client.wait_served(LONG_WAIT_S))


@pytest.mark.affected
def test_failed_stop_blocks_start_on_other_nodes(harness: Harness) -> None:
    holder, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    harness.lab.hook(holder, "stop", FAIL, "disk")
    start_switchover(harness, target)
    wait(
        lambda: len(finished_hook_runs(harness.lab, "disk", "stop", since, holder)) == 2,
        lambda: harness.lab.hook_runs()[-9:],
    )
    wait_for_output(
        harness.lab, holder, f"injected failure of stop on {holder}", "status", "--verbose"
    )
    output = cli_output(harness.lab, target, "explain", "app")
    assert (
        f"moving to {target}: {holder} is handing" in output and f"stays on {holder}" not in output
    )
    assert (
        f"{holder}: service disk failed to stop: exit status 1: "
        f"injected failure of stop on {holder}" in output
    )
    wait_for_output(
        harness.lab,
        target,
        f"app is moving to {target}: {holder} is handing the group over",
        "explain",
        "app",
        target,
    )
    assert hook_runs(harness.lab, "disk", "start", since) == [] and harness.client.served_by == ""
    harness.lab.heal_hooks()
    assert harness.wait_moved_from(holder) == target
    assert ran_exclusively(harness, "disk", since)
    wait_active_on(harness, target)


def test_hanging_demote_is_killed_and_service_is_stopped(
    harness: Harness,
) -> None:
    holder, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    harness.lab.hook(holder, "demote", HANG, "queue")
    start_switchover(harness, target)
    wait(
        lambda: hook_runs(harness.lab, "queue", "demote", since, holder),
        lambda: harness.lab.hook_runs()[-9:],
    )
    # Ask the agent directly, because starting two commands can take longer than the hook may hang.
    run_dir = harness.lab.nodes[target].run_dir
    output, why_not = ("\n".join(explain(run_dir, "app", node).lines) for node in ("", target))
    assert (
        f"moving to {target}: {holder} is handing" in output and f"stays on {holder}" not in output
    )
    assert f"app is moving to {target}: {holder} is handing the group over" in why_not
    assert harness.wait_moved_from(holder) == target
    [hung], [stopped] = (
        hook_runs(harness.lab, "queue", step, since, holder) for step in ("demote", "stop")
    )
    assert hung.end == NEVER and stopped.ok
    assert ran_exclusively(harness, "disk", since)
    wait_active_on(harness, target)


def test_manual_changes_in_maintenance_are_reported_and_not_recovered(harness: Harness) -> None:
    lab, holder, replica = harness.lab, harness.client.served_by, wait_for_successor(harness)
    wait_active_on(harness, holder)
    run_operation(harness, holder, "maintenance", "on")
    since = time.monotonic_ns()
    try:
        lab.stop_agent(replica)
        lab.start_agent(replica)
        unpromoted = (node_dir(lab, replica) / "data.state").read_text()
        for node, role, service, name, content in (
            (holder, "primary", "disk", "app-disk", None),
            (holder, "primary", "work", "work.state", None),
            (holder, "primary", "data", "data.state", unpromoted),
            (replica, "replica", "queue", "app-queue", None),
        ):
            wait_role(lab, node, "app", role)
            file = node_dir(lab, node) / name
            original = file.read_text()
            if content is None:
                file.unlink()
            else:
                file.write_text(content)
            wait_role(lab, node, "app", "none")
            wait_for_output(lab, holder, f"service {service} of app on {node}", "status", "--json")
            file.write_text(original)
            wait_role(lab, node, "app", role)
        assert service_actions(lab, since) == []
    finally:
        run_operation(harness, holder, "maintenance", "off")
    wait_active_on(harness, holder)
    assert actions_on(lab, holder, since) == []


def kill_main(harness: Harness, node: str) -> None:
    harness.lab.output(
        node, ["systemctl", "kill", "--kill-whom=main", "--signal=KILL", "cache.service"]
    )


@pytest.mark.affected("driver:systemd")
def test_killed_unit_restarts_once_then_group_moves(
    harness: Harness,
) -> None:
    holder, successor, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    kill_main(harness, holder)
    wait(
        lambda: actions_on(harness.lab, holder, since) == CACHE_RESTART,
        lambda: actions_on(harness.lab, holder, since),
    )
    wait_active_on(harness, holder)
    assert service_changes(harness.lab, holder, "cache", since) == ["failed: killed by SIGKILL"]
    wait_for_output(harness.lab, successor, f"app stays on {holder}: {STAYS}", "explain", "app")
    again = time.monotonic_ns()
    kill_main(harness, holder)
    assert harness.wait_moved_from(holder) == successor
    wait_active_on(harness, successor)
    assert actions_on(harness.lab, holder, again) == DOWN
    assert actions_on(harness.lab, successor, since) == UP
    reason = "service cache failed 2 times: killed by SIGKILL"
    wait_for_output(harness.lab, successor, f"{reason} (last resort)", "explain", "app")
    wait_for_output(
        harness.lab,
        successor,
        f"app is not placed on {holder}: {reason}; {holder} is only a last resort",
        "explain",
        "app",
        holder,
    )


def test_unit_that_fails_to_start_is_retried_then_group_moves(
    harness: Harness,
) -> None:
    holder, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    break_unit(harness.lab, target, "start", FAILS)
    start_switchover(harness, target)
    wait(
        lambda: actions_on(harness.lab, target, since)[-1:] == ["stop disk"],
        lambda: actions_on(harness.lab, target, since),
    )
    final = harness.client.wait_served(LONG_WAIT_S, other_than=[target])
    wait_active_on(harness, final)
    assert actions_on(harness.lab, holder, since)[: len(DOWN)] == DOWN
    assert actions_on(harness.lab, target, since) == [
        *UP[:4],
        "stop cache",
        "start cache",
        *DOWN[1:],
    ]
    reason = "service cache failed 2 times"
    assert reason in wait_for_output(harness.lab, final, "(last resort)", "explain", "app")
    wait_for_output(
        harness.lab, final, f"app is not placed on {target}: {reason}", "explain", "app", target
    )


def test_hanging_unit_stop_blocks_start_on_other_nodes(
    harness: Harness,
) -> None:
    holder, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    break_unit(harness.lab, holder, "stop", HANGS)
    start_switchover(harness, target)
    reason = "deactivating (stop)"
    output = wait_for_output(harness.lab, target, reason, "explain", "app")
    assert (
        f"moving to {target}: {holder} is handing" in output and f"stays on {holder}" not in output
    )
    wait_for_output(
        harness.lab,
        target,
        f"app is moving to {target}: {holder} is handing the group over",
        "explain",
        "app",
        target,
    )
    assert reason in cli_output(harness.lab, holder, "status", "--verbose")
    assert {act.node for act in service_actions(harness.lab, since)} == {holder}
    assert harness.client.served_by == "" and has_state_file(harness.lab, holder, "cache")
    clear_service_faults(harness.lab)
    assert harness.wait_moved_from(holder) == target
    wait_active_on(harness, target)
    actions = [
        act
        for act in service_actions(harness.lab, since)
        if act.action != "stop" or act.service != "cache"
    ]
    assert [f"{act.action} {act.service}" for act in actions] == [
        *(step for step in DOWN if step != "stop cache"),
        *UP,
    ]


def lost_writes(lab: Lab, record: ProbeResult) -> list[Acknowledged]:
    """Return the acknowledged writes that are missing from the acknowledging node's ledger."""
    stored: dict[tuple[str, int], list[Instant]] = {}
    for name, node in lab.nodes.items():
        for number, at in responder.entries(node.directory / "ledger"):
            stored.setdefault((name, number), []).append(at)
    return [
        write
        for write in record.writes
        if not any(
            write.sent <= at <= write.at for at in stored.get((write.node, write.number), ())
        )
    ]


def test_switchover_under_load_loses_no_acknowledged_write(harness: Harness) -> None:
    holder, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    with ExitStack() as stack:
        clients = [
            stack.enter_context(harness.lab.probe(VIP, host))
            for host in (CLIENT, CLIENT, other_node(harness, holder, target))
        ]
        for client in clients:
            client.wait_served(LONG_WAIT_S, by=[holder])
        run_operation(harness, other_node(harness, holder, target), "switchover", "app")
        for client in clients:
            client.wait_served(LONG_WAIT_S, by=[target])
        records = [client.finish() for client in clients]
    wait_active_on(harness, target)
    for record in records:
        gap = record.outage(since)
        assert record.nodes == [holder, target] == [gap.before, gap.after]
        assert [change for change in record.gaps(since) if change.before != change.after] == [gap]
        assert lost_writes(harness.lab, record) == []
        sys.stdout.write(f"outage under load: {gap.ms:.0f} ms\n")
    assert harness.shared() == 0
    assert (
        actions_on(harness.lab, holder, since) == DOWN
        and actions_on(harness.lab, target, since) == UP
    )
    wait_for_output(harness.lab, holder, f"app stays on {target}: {STAYS}", "explain", "app")
    assert (
        why_not(harness.lab, target, "app", holder)
        == f"the group is already running on {target} and failback is disabled"
    )
