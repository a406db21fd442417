"""A group of five ordered services of three drivers through everything that can befall it.

disk (hook), data (ocf, promotable), queue (hook, promotable), cache (systemd), work (ocf). Beside
it a balancer of two services on every node, which none of that touches.
"""

import os
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from threading import Thread

import pytest

from hamgr.lab import responder
from hamgr.lab.hook import FAIL, HANG
from hamgr.lab.lab import Lab
from hamgr.lab.probe import Acknowledged, Record
from hamgr.lab.spec import CLIENT, VIP
from hamgr.model.types import NEVER, Instant
from tests.integration.lab.harness import (
    Harness,
    healing_harness,
    other_node,
    run_operation,
    running_lab,
)
from tests.integration.lab.services import (
    APP,
    APP_SERVICES,
    BALANCER,
    DOWN_REASONS,
    FAILS,
    HANGS,
    LONG_WAIT_S,
    REPLICAS,
    STAYS,
    UNITS,
    actions_on,
    balancer_instances,
    break_unit,
    clear_service_faults,
    cli_output,
    finished_hook_runs,
    group_status,
    has_state_file,
    hook_runs,
    node_dir,
    ran_exclusively,
    service_actions,
    service_changes,
    service_states,
    unit_overlaps,
    wait,
    wait_for_output,
    why_not,
)
from tests.integration.systemd.systemd_node import skip_unless_it_runs

pytestmark = [pytest.mark.lab, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

UP = ["start disk", "promote data", "promote queue", "start cache", "start work"]
DOWN = ["stop work", "stop cache", "demote queue", "demote data", "stop disk"]
AGAIN = ["stop work", "stop cache", "start cache", "start work"]


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    skip_unless_it_runs()
    with running_lab("five", own=APP + BALANCER, systemd=True, units=UNITS) as whole:
        yield whole


@pytest.fixture
def crashed() -> set[str]:
    """The nodes whose power the test has cut: everything on them has begun anew."""
    return set()


@pytest.fixture
def harness(lab: Lab, crashed: set[str]) -> Iterator[Harness]:
    """The lab settled, with no failure remembered: by itself that takes as long as `window`.

    What is on every node runs there afterwards, and nothing was done to it.
    """
    with healing_harness(lab) as found:
        run_operation(found, found.client.served_by, "clear", "app")
        before = balancer_instances(lab)
        yield found
        clear_service_faults(lab)
    after = balancer_instances(lab)
    assert all(all(running) for running in (*before.values(), *after.values())), (before, after)
    assert {node for node in before if before[node] != after[node]} == crashed
    assert unit_overlaps(lab) == []


def ask_for_switchover(harness: Harness, target: str) -> None:
    """Ask for a switchover that does not come to its end yet, and do not wait for it."""
    Thread(
        target=harness.lab.hamgr,
        args=(target, "switchover", "app", "--to", target, "--yes", "--timeout", "1"),
    ).start()


def out(harness: Harness, node: str, asked: str) -> str:
    """Wait until another node explains what it waits for as this one is out; return why it is. The
    plan cannot tell before ZooKeeper has elected anew, if its leader was there."""
    told = wait_for_output(
        harness.lab,
        asked,
        f" only after it has certainly stopped on {node}",
        "explain",
        "app",
        or_else=f"{node} is excluded (not heard)",
    )
    assert f"stays on {node}" not in told
    return why_not(harness.lab, asked, "app", node)


def wait_for_successor(harness: Harness, lasting: bool = False) -> str:
    """Return the heir, once there is one: for a moment there is none when a better one comes.

    One that lasts is the best: another one is replaced in time.
    """
    owner, successor = harness.client.served_by, [""]

    def named() -> bool:
        successor[0] = (harness.plan["successor"] or {"node": ""})["node"]
        return successor[0] != "" and (
            not lasting
            or f"if {owner} dies: {successor[0]}"
            in cli_output(harness.lab, owner, "explain", "app")
        )

    wait(named, lambda: cli_output(harness.lab, owner, "explain", "app"))
    return successor[0]


def running(harness: Harness, node: str) -> set[str]:
    return {service for service in APP_SERVICES if has_state_file(harness.lab, node, service)}


def wait_active_on(harness: Harness, node: str) -> None:
    """Wait until the whole group is on one node, and on each other the replicas alone."""
    wait(
        lambda: (
            all(
                running(harness, name) == set(APP_SERVICES if name == node else REPLICAS)
                for name in harness.lab.nodes
            )
            and group_status(harness.lab, node, "app")["phase"] == "active"
        ),
        lambda: {
            name: (running(harness, name), service_states(harness.lab, name))
            for name in harness.lab.nodes
        },
    )


def test_a_switchover_stops_in_reverse_and_starts_in_order(harness: Harness) -> None:
    owner, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    run_operation(harness, owner, "switchover", "app")
    assert harness.wait_moved_from(owner) == target
    wait_active_on(harness, target)
    assert actions_on(harness.lab, owner, since) == DOWN
    assert actions_on(harness.lab, target, since) == UP
    assert actions_on(harness.lab, other_node(harness, owner, target), since) == []
    [demoted], [stopped] = (
        finished_hook_runs(harness.lab, *what, since)
        for what in (("queue", "demote"), ("disk", "stop"))
    )
    [started], [promoted] = (
        finished_hook_runs(harness.lab, *what, since)
        for what in (("disk", "start"), ("queue", "promote"))
    )
    withdrawn = max(tenure.end for tenure in harness.tenures(owner))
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
    told = wait_for_output(harness.lab, owner, "\nhealthy\n", "status")
    assert "lb     everywhere  n1, n2, n3" in told
    outage = harness.finish().outage(since).ms
    sys.stdout.write(f"a switchover of five services: {outage:.0f} ms without (pytest -rP)\n")


def test_after_a_crash_the_heir_starts_all_of_it_and_nobody_else_does_a_thing(
    harness: Harness, crashed: set[str]
) -> None:
    owner, successor, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    harness.lab.crash(owner)
    crashed.add(owner)
    assert out(harness, owner, successor) in DOWN_REASONS
    assert hook_runs(harness.lab, "disk", "start", since) == [], "stop_within has not passed yet"
    assert harness.wait_moved_from(owner) == successor
    assert actions_on(harness.lab, successor, since) == UP
    assert actions_on(harness.lab, other_node(harness, owner, successor), since) == []
    harness.lab.heal()
    wait_active_on(harness, successor)
    assert actions_on(harness.lab, owner, since) == ["start data", "start queue"], "replicas alone"
    assert harness.shared() == 0


def test_what_fails_is_restarted_with_what_follows_it_and_beyond_the_limit_the_group_moves(
    harness: Harness,
) -> None:
    owner, successor, since = (
        harness.client.served_by,
        wait_for_successor(harness, lasting=True),
        time.monotonic_ns(),
    )
    (node_dir(harness.lab, owner) / "work.state").unlink()
    wait(
        lambda: actions_on(harness.lab, owner, since) == ["stop work", "start work"],
        lambda: actions_on(harness.lab, owner, since),
    )
    wait_active_on(harness, owner)
    since = time.monotonic_ns()
    (node_dir(harness.lab, owner) / "app-queue").unlink()
    wait_active_on(harness, owner)
    assert actions_on(harness.lab, owner, since) == [
        "stop work",
        "stop cache",
        "demote queue",
        "stop queue",
        "start queue",
        "promote queue",
        "start cache",
        "start work",
    ]
    again = time.monotonic_ns()
    (node_dir(harness.lab, owner) / "app-queue").unlink()
    target = harness.wait_moved_from(owner)
    wait_for_output(
        harness.lab,
        target,
        f"app is not placed on {owner}: queue failed: exit status 1: it does not run\n",
        "why-not",
        "app",
        owner,
    )
    assert "queue failed: exit status 1: it does not run" in cli_output(
        harness.lab, target, "explain", "app"
    )
    assert target == successor
    assert "stop disk" in actions_on(harness.lab, owner, again)
    assert actions_on(harness.lab, target, since) == UP
    assert ran_exclusively(harness, "disk", since)
    run_operation(harness, target, "clear", "app")
    wait_active_on(harness, target)


def test_a_start_that_fails_is_tried_again_and_then_the_next_one_has_the_group(
    harness: Harness,
) -> None:
    target, since = wait_for_successor(harness), time.monotonic_ns()
    harness.lab.hook(target, "start", FAIL, "disk")
    ask_for_switchover(harness, target)
    wait(
        lambda: len(finished_hook_runs(harness.lab, "disk", "start", since, target)) == 2,
        lambda: harness.lab.hook_runs()[-9:],
    )
    final = harness.client.wait_served(LONG_WAIT_S, other_than=[target])
    told = cli_output(harness.lab, final, "explain", "app")
    assert "disk failed 2 times: exit status 1: start sh" in told and "(last resort)" in told
    assert "is only a last resort" in cli_output(harness.lab, final, "why-not", "app", target)
    assert ran_exclusively(harness, "disk", since)
    harness.lab.mend_hooks()
    wait_active_on(harness, final)


@pytest.mark.slow
def test_what_starts_nowhere_is_explained_and_starts_once_it_can(harness: Harness) -> None:
    owner = harness.client.served_by
    others = [name for name in harness.lab.nodes if name != owner]
    for name in harness.lab.nodes:
        harness.lab.hook(name, "start", FAIL, "disk")
    ask_for_switchover(harness, others[0])
    reason = "disk failed 2 times: exit status 1: start shall fail on"
    wait(
        lambda: any(reason in cli_output(harness.lab, name, "explain", "app") for name in others),
        lambda: [cli_output(harness.lab, name, "explain", "app") for name in others],
    )
    assert harness.client.served_by == ""
    harness.lab.mend_hooks()
    wait_active_on(harness, harness.client.wait_served(LONG_WAIT_S))


def test_what_cannot_be_stopped_is_started_nowhere_else_until_it_can(harness: Harness) -> None:
    owner, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    harness.lab.hook(owner, "stop", FAIL, "disk")
    ask_for_switchover(harness, target)
    wait(
        lambda: len(finished_hook_runs(harness.lab, "disk", "stop", since, owner)) == 2,
        lambda: harness.lab.hook_runs()[-9:],
    )
    assert f"stop shall fail on {owner}" in cli_output(harness.lab, owner, "status")
    told = cli_output(harness.lab, target, "explain", "app")
    assert f"moving to {target}: {owner} is handing" in told and f"stays on {owner}" not in told
    assert (
        f"{owner}: service disk failed to stop: exit status 1: stop shall fail on {owner}" in told
    )
    assert f"app is moving to {target}: {owner} is handing the group over" in cli_output(
        harness.lab, target, "why-not", "app", target
    )
    assert hook_runs(harness.lab, "disk", "start", since) == [] and harness.client.served_by == ""
    harness.lab.mend_hooks()
    assert harness.wait_moved_from(owner) == target
    assert ran_exclusively(harness, "disk", since)
    wait_active_on(harness, target)


def test_what_hangs_is_killed_at_its_timeout_and_what_cannot_be_demoted_is_stopped(
    harness: Harness,
) -> None:
    owner, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    harness.lab.hook(owner, "demote", HANG, "queue")
    ask_for_switchover(harness, target)
    wait(
        lambda: hook_runs(harness.lab, "queue", "demote", since, owner),
        lambda: harness.lab.hook_runs()[-9:],
    )
    told = cli_output(harness.lab, target, "explain", "app")
    assert f"moving to {target}: {owner} is handing" in told and f"stays on {owner}" not in told
    assert f"app is moving to {target}: {owner} is handing the group over" in cli_output(
        harness.lab, target, "why-not", "app", target
    )
    assert harness.wait_moved_from(owner) == target
    [hung], [stopped] = (
        hook_runs(harness.lab, "queue", what, since, owner) for what in ("demote", "stop")
    )
    assert hung.end == NEVER and stopped.ok
    assert ran_exclusively(harness, "disk", since)
    wait_active_on(harness, target)


def kill_main(harness: Harness, node: str) -> None:
    harness.lab.output(
        node, ["systemctl", "kill", "--kill-whom=main", "--signal=KILL", "cache.service"]
    )


def test_a_unit_that_is_killed_is_restarted_with_what_follows_and_the_next_time_the_group_moves(
    harness: Harness,
) -> None:
    owner, successor, since = (
        harness.client.served_by,
        wait_for_successor(harness, lasting=True),
        time.monotonic_ns(),
    )
    kill_main(harness, owner)
    wait(
        lambda: actions_on(harness.lab, owner, since) == AGAIN,
        lambda: actions_on(harness.lab, owner, since),
    )
    wait_active_on(harness, owner)
    assert service_changes(harness.lab, owner, "cache", since) == ["failed: killed by SIGKILL"]
    assert f"app stays on {owner}: {STAYS}" in cli_output(harness.lab, successor, "explain", "app")
    again = time.monotonic_ns()
    kill_main(harness, owner)
    assert harness.wait_moved_from(owner) == successor
    wait_active_on(harness, successor)
    assert actions_on(harness.lab, owner, again) == DOWN
    assert actions_on(harness.lab, successor, since) == UP
    reason = "cache failed 2 times: killed by SIGKILL"
    assert f"{reason} (last resort)" in cli_output(harness.lab, successor, "explain", "app")
    assert f"app is not placed on {owner}: {reason}; {owner} is only a last resort" in cli_output(
        harness.lab, successor, "why-not", "app", owner
    )


def test_a_unit_that_does_not_start_is_tried_again_and_then_the_next_node_has_the_group(
    harness: Harness,
) -> None:
    owner, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    break_unit(harness.lab, target, "start", FAILS)
    ask_for_switchover(harness, target)
    wait(
        lambda: actions_on(harness.lab, target, since)[-1:] == ["stop disk"],
        lambda: actions_on(harness.lab, target, since),
    )
    final = harness.client.wait_served(LONG_WAIT_S, other_than=[target])
    wait_active_on(harness, final)
    assert actions_on(harness.lab, owner, since)[: len(DOWN)] == DOWN
    assert actions_on(harness.lab, target, since) == [
        *UP[:4],
        "stop cache",
        "start cache",
        *DOWN[1:],
    ]
    reason = "cache failed 2 times: the unit failed: a control command such as ExecStartPre= failed"
    assert f"{reason[:80]} (last resort)" in cli_output(harness.lab, final, "explain", "app")
    assert f"app is not placed on {target}: {reason}" in cli_output(
        harness.lab, final, "why-not", "app", target
    )


def test_a_unit_whose_stop_hangs_has_nothing_started_elsewhere_until_it_is_down(
    harness: Harness,
) -> None:
    owner, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    break_unit(harness.lab, owner, "stop", HANGS)
    ask_for_switchover(harness, target)
    reason = "no answer in 2 s: the unit is deactivating (stop)"
    told = wait_for_output(
        harness.lab, target, f"{owner}: cache does not stop: {reason}", "explain", "app"
    )
    assert f"moving to {target}: {owner} is handing" in told and f"stays on {owner}" not in told
    assert f"app is moving to {target}: {owner} is handing the group over" in cli_output(
        harness.lab, target, "why-not", "app", target
    )
    assert reason in cli_output(harness.lab, owner, "status")
    assert {act.node for act in service_actions(harness.lab, since)} == {owner}
    assert harness.client.served_by == "" and has_state_file(harness.lab, owner, "cache")
    clear_service_faults(harness.lab)
    assert harness.wait_moved_from(owner) == target
    wait_active_on(harness, target)
    done = [
        act
        for act in service_actions(harness.lab, since)
        if act.action != "stop" or act.service != "cache"
    ]
    assert [f"{act.action} {act.service}" for act in done] == [
        *(step for step in DOWN if step != "stop cache"),
        *UP,
    ], "all of it in this order"


def unkept(lab: Lab, seen: Record) -> list[Acknowledged]:
    """Return the writes of a client that the node which acknowledged them has not taken then."""
    taken: dict[tuple[str, int], list[Instant]] = {}
    for name, node in lab.nodes.items():
        for number, at in responder.entries(node.directory / "ledger"):
            taken.setdefault((name, number), []).append(at)
    return [
        write
        for write in seen.writes
        if not any(write.sent <= at <= write.at for at in taken.get((write.node, write.number), ()))
    ]


def test_under_load_clients_lose_no_write_and_each_sees_one_change(harness: Harness) -> None:
    owner, target, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    with ExitStack() as stack:
        clients = [
            stack.enter_context(harness.lab.probe(VIP, host))
            for host in (CLIENT, CLIENT, other_node(harness, owner, target))
        ]
        for client in clients:
            client.wait_served(LONG_WAIT_S, by=[owner])
        run_operation(harness, other_node(harness, owner, target), "switchover", "app")
        for client in clients:
            client.wait_served(LONG_WAIT_S, by=[target])
        records = [client.finish() for client in clients]
    wait_active_on(harness, target)
    for seen in records:
        gap = seen.outage(since)
        assert seen.nodes == [owner, target] == [gap.before, gap.after]
        assert [change for change in seen.gaps(since) if change.before != change.after] == [gap]
        assert unkept(harness.lab, seen) == []
        sys.stdout.write(f"under load: {gap.ms:.0f} ms without (pytest -rP)\n")
    assert harness.shared() == 0
    assert (
        actions_on(harness.lab, owner, since) == DOWN
        and actions_on(harness.lab, target, since) == UP
    )
    assert f"app stays on {target}: {STAYS}" in cli_output(harness.lab, owner, "explain", "app")
    assert (
        why_not(harness.lab, target, "app", owner)
        == f"the group is already running on {target} and failback is disabled"
    )
