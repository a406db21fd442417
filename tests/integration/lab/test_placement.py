"""Test the placement of active-active groups, a clone, and groups with constraints.

The cluster has three nodes, and ZooKeeper runs on three more. Each group has one hook service,
named after the group with an "s" appended. app runs on n1 and app2 on n2. lb is a clone. db prefers
n1, fails back, and requires a working disk. web is colocated with db and starts after it. batch is
anti-colocated with db.
"""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from tests.integration.lab.control_requests import explanation, set_attribute, wait_for_explanation
from tests.integration.lab.harness import (
    TIMING,
    WAIT_S,
    Harness,
    healing_harness,
    run_operation,
    running_lab,
)
from tests.integration.lab.services import (
    cli_output,
    finished_hook_runs,
    group_toml,
    has_state_file,
    hook_toml,
    ran_exclusively,
    restart_killed_agent,
    service_states,
    wait,
    wait_for_output,
)
from tests.lab.hook import HANG
from tests.lab.hook_log import HookRun
from tests.lab.lab import Lab

pytestmark = pytest.mark.nightly


NO_STOP_WAIT = 'stop_within = "0s"\n'
NEEDS_DISK = 'node_attributes = { disk = "!= broken" }\n'
FAILBACK = 'prefer = { n1 = 100 }\nfailback = "after 5s"\n'
STICKY = (
    'anti_colocate_with = ["db"]\nprefer = { n2 = 5 }\nstickiness = 10\n'
    f'failback = "after 2s"\n{NO_STOP_WAIT}'
)
"""Settings of batch, whose stickiness exceeds its preference for n2."""
SLOW = hook_toml("db", "dbs").replace('start_timeout = "2s"', 'start_timeout = "60s"')
"""The service of db, with a start timeout long enough to query the status while it hangs."""
_GROUPS = "".join(
    (
        group_toml("app", "n1 n2 n3", f'vips = ["10.77.1.100/24"]\n{NO_STOP_WAIT}'),
        hook_toml("app", "apps"),
        group_toml("app2", "n2 n1 n3", f'vips = ["10.77.1.101/24"]\n{NO_STOP_WAIT}'),
        hook_toml("app2", "app2s"),
        group_toml("lb", "n1 n2 n3", 'mode = "clone"\n'),
        hook_toml("lb", "lbs"),
        group_toml("db", "n1 n2 n3", f"{FAILBACK}priority = 1\n{NEEDS_DISK}{NO_STOP_WAIT}"),
        SLOW,
        group_toml(
            "web",
            "n1 n2 n3",
            f'colocate_with = ["db"]\nstart_after = ["db"]\n{FAILBACK}{NO_STOP_WAIT}',
        ),
        hook_toml("web", "webs"),
        group_toml("batch", "n2 n1 n3", STICKY),
        hook_toml("batch", "batchs"),
    )
)
GROUPS = _GROUPS.replace('_timeout = "2s"', '_timeout = "10s"')
"""On a busy machine, a shorter timeout would move a group, or repeat a stop, which tests count."""
EXCLUSIVE = ("app", "app2", "db", "web", "batch")
INITIAL = {"app": "n1", "app2": "n2", "db": "n1", "web": "n1", "batch": "n2"}
NODES = ("n1", "n2", "n3")


class Pair(NamedTuple):
    """Harnesses for the two groups that have VIPs."""

    lab: Lab
    app: Harness
    app2: Harness


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab(
        "place", custom_groups=GROUPS, nodes=6, non_members=3, interval=TIMING.interval
    ) as lab:
        yield lab


@pytest.fixture
def pair(lab: Lab) -> Iterator[Pair]:
    """The cluster with every group on its initial node."""
    with healing_harness(lab) as harness:
        for name, node in INITIAL.items():
            if planned_node(harness, name) != node and name not in ("db", "web"):
                run_operation(harness, "n1", "switchover", name, "--to", node)
        wait(lambda: actual_nodes(harness) == INITIAL, lambda: actual_nodes(harness))
        lab.wait_settled()
        with (
            lab.watch() as watcher,
            lab.probe("10.77.1.100") as app_client,
            lab.probe("10.77.1.101") as app2_client,
        ):
            app_client.wait_served(WAIT_S, by=["n1"])
            app2_client.wait_served(WAIT_S, by=["n2"])
            app = harness._replace(client=app_client, watcher=watcher)
            yield Pair(lab, app, app._replace(client=app2_client, group="app2"))


def planned_node(harness: Harness, name: str) -> str:
    holder = harness._replace(group=name).plan["holder"]
    return str(holder["node"]) if holder else ""


def actual_nodes(harness: Harness) -> dict[str, str]:
    """Return the node on which each group's state file exists, or the list if it is not one."""
    result = {}
    for name in EXCLUSIVE:
        nodes = [node for node in NODES if has_state_file(harness.lab, node, f"{name}s", name)]
        result[name] = nodes[0] if len(nodes) == 1 else f"{nodes}"
    return result


def moves(lab: Lab, since: int, *groups: str) -> list[HookRun]:
    """Return the start and stop hook runs of these groups after `since`."""
    return [
        run
        for run in lab.hook_runs()
        if run.begin > since and run.action in ("start", "stop") and run.group in groups
    ]


def assert_in_order(lab: Lab, since: int, node: str, action: str, first: str, then: str) -> None:
    """Assert that the node finished the action for `first` before it began it for `then`."""
    [earlier], [later] = (
        finished_hook_runs(lab, service, action, since, node) for service in (first, then)
    )
    assert earlier.ok and earlier.end < later.begin


def lease_state(lab: Lab, node: str) -> str:
    """Return a node's local lease state, or an empty string if its agent does not respond."""
    status = lab.nodes[node].status()
    return str(status["snapshot"]["lease"]) if status and status["snapshot"] else ""


def test_initial_start_respects_start_after(lab: Lab) -> None:
    [db, *_], [web, *_] = (finished_hook_runs(lab, name, "start", 0) for name in ("dbs", "webs"))
    assert db.ok and db.end < web.begin and db.node == web.node


def test_clone_survives_lease_expiry_and_stops_in_standby(pair: Pair) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    assert [service_states(lab, node, "lb")["lbs"] for node in NODES] == ["started"] * 3
    lab.isolate("n3")
    wait(
        lambda: lease_state(lab, "n3") in ("", "joining", "expired"), lambda: lease_state(lab, "n3")
    )
    wait_for_output(lab, "n1", "declared dead", "explain", "lb", "n3")
    lab.heal()
    assert moves(lab, since, "lb") == []
    run_operation(pair.app, "n1", "standby", "n3")
    wait(
        lambda: not has_state_file(lab, "n3", "lbs", "lb"), lambda: service_states(lab, "n3", "lb")
    )
    wait_for_output(lab, "n1", "lb runs on n1, n2", "explain", "lb")
    assert "lb is not placed on n3: in standby" in cli_output(lab, "n1", "explain", "lb", "n3")
    run_operation(pair.app, "n1", "resume", "n3")
    wait(lambda: has_state_file(lab, "n3", "lbs", "lb"), lambda: service_states(lab, "n3", "lb"))
    assert [(run.node, run.action) for run in moves(lab, since, "lb")] == [
        ("n3", "stop"),
        ("n3", "start"),
    ]


def test_clone_is_not_restarted_after_agent_restart(pair: Pair) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    lab.kill_agent("n3")
    restart_killed_agent(lab, "n3")
    wait(
        lambda: service_states(lab, "n3", "lb").get("lbs") == "started",
        lambda: service_states(lab, "n3", "lb"),
    )
    assert finished_hook_runs(lab, "lbs", "monitor", since, "n3")[0].ok
    assert moves(lab, since, "lb") == []


def test_standby_and_resume_move_only_necessary_groups_and_keep_constraints(pair: Pair) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    run_operation(pair.app, "n2", "standby", "n1")
    drained = {**INITIAL, "app": "n2", "db": "n3", "web": "n3"}
    wait(lambda: actual_nodes(pair.app) == drained, lambda: actual_nodes(pair.app))
    assert "db is not placed on n1: in standby" in cli_output(lab, "n2", "explain", "db", "n1")
    assert "anti-colocated group db" in cli_output(lab, "n2", "explain", "batch", "n3")
    assert "must be colocated with db" in cli_output(lab, "n2", "explain", "web", "n2")
    assert "db stays on n3: " in explanation(lab, "n2", "db")
    assert_in_order(lab, since, "n1", "stop", "webs", "dbs")
    assert_in_order(lab, since, "n3", "start", "dbs", "webs")
    resumed = time.monotonic_ns()
    # The reason is shown only during the delay, which can be shorter than the start of a command.
    with ThreadPoolExecutor() as executor:
        output = executor.submit(wait_for_explanation, lab, "n2", "db", "delay for failback", "n1")
        run_operation(pair.app, "n2", "resume", "n1")
        output.result()
    wait(lambda: actual_nodes(pair.app) == {**INITIAL, "app": "n2"}, lambda: actual_nodes(pair.app))
    assert (
        "app is not placed on n1: the group is already running on n2 and failback is disabled"
        in cli_output(lab, "n2", "explain", "app", "n1")
    )
    assert {run.group for run in moves(lab, resumed, *EXCLUSIVE)} == {"db", "web"}
    assert {run.group for run in moves(lab, since, *EXCLUSIVE)} == {"app", "db", "web"}
    for name in ("app", "db", "web"):
        assert ran_exclusively(pair.app, f"{name}s", since)


@pytest.mark.ci("Placement")
def test_stickiness_above_preference_prevents_failback(pair: Pair) -> None:
    lab = pair.lab
    run_operation(pair.app, "n1", "standby", "n2")
    # `standby` returns when the groups have left n2, which may be before they start elsewhere.
    drained = [{**INITIAL, "app2": node, "batch": "n3"} for node in ("n1", "n3")]
    wait(lambda: actual_nodes(pair.app) in drained, lambda: actual_nodes(pair.app))
    resumed = time.monotonic_ns()
    run_operation(pair.app, "n1", "resume", "n2")
    wait_for_output(
        lab,
        "n1",
        "failback requires a higher score",
        "explain",
        "batch",
        "n2",
    )
    pair.app.keep_writing(4)
    assert moves(lab, resumed, *EXCLUSIVE) == []
    output = cli_output(lab, "n1", "explain", "batch")
    assert "batch stays on n3: " in output
    assert "stickiness" in output, output


@pytest.mark.ci("Placement")
def test_failover_respects_start_after_and_explains_the_wait(pair: Pair) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    wait(
        lambda: all(
            (harness.plan["successor"] or {"node": ""})["node"] == "n3"
            for harness in (pair.app._replace(group="db"), pair.app._replace(group="web"))
        ),
        lambda: pair.app.plan,
    )
    lab.hook("n3", "start", HANG, "dbs")
    lab.crash("n1")
    wait_for_output(lab, "n3", "n3: waiting to start: group db is not active", "explain", "web")
    assert cli_output(lab, "n2", "explain", "web", "n3").startswith(
        "web is assigned to n3 but has not started yet: group db is not active"
    )
    assert moves(lab, since, "web") == []
    reason = "service dbs has been starting for more than "
    for node in ("n2", "n3"):
        wait_for_output(
            lab,
            node,
            f"db is assigned to n3 but has not started yet: {reason}",
            "explain",
            "db",
            "n3",
        )
        output = cli_output(lab, node, "explain", "db")
        assert (
            f"n3: {reason}" in output
            and "db is assigned to n3: " in output
            and "running there" not in output
        )
    lab.heal_hooks()
    wait(lambda: has_state_file(lab, "n3", "webs", "web"), lambda: service_states(lab, "n3", "web"))
    assert max(run.end for run in finished_hook_runs(lab, "dbs", "start", since, "n3")) < min(
        run.begin for run in finished_hook_runs(lab, "webs", "start", since, "n3")
    )


@pytest.fixture
def broken(lab: Lab) -> Iterator[Callable[[str, bool], None]]:
    """Yield a function that marks a node's disk as broken or fine. Reset all disks afterwards."""

    def set_broken(node: str, is_broken: bool) -> None:
        set_attribute(lab, node, "disk", "broken" if is_broken else "fine")

    yield set_broken
    for node in NODES:
        set_broken(node, False)


@pytest.mark.ci("Placement")
def test_colocated_groups_stay_as_last_resort_until_a_node_is_eligible(
    pair: Pair, broken: Callable[[str, bool], None]
) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    for node in ("n2", "n3", "n1"):
        broken(node, True)
    wait_for_explanation(lab, "n2", "db", "db stays on n1 as a last resort")
    pair.app.keep_writing(1)
    assert moves(lab, since, *EXCLUSIVE) == []
    assert "web stays on n1: it must be colocated with db" in explanation(lab, "n2", "web")
    assert "attribute disk is broken" in explanation(lab, "n2", "db", "n3")
    broken("n3", False)
    wait(
        lambda: actual_nodes(pair.app) == {**INITIAL, "db": "n3", "web": "n3"},
        lambda: actual_nodes(pair.app),
    )
    assert (
        [(run.node, run.action) for run in moves(lab, since, "db")]
        == [(run.node, run.action) for run in moves(lab, since, "web")]
        == [("n1", "stop"), ("n3", "start")]
    )
    assert {run.group for run in moves(lab, since, *EXCLUSIVE)} == {"db", "web"}
    assert_in_order(lab, since, "n3", "start", "dbs", "webs")
    for name in ("db", "web"):
        assert ran_exclusively(pair.app, f"{name}s", since)
    assert "attribute disk is broken" in explanation(lab, "n2", "db", "n1")
