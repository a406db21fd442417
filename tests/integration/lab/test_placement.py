"""Where groups run: two active-active, one on every node, and three that are tied to each other.

Three nodes, and ZooKeeper on three more, which outlive them. Each group has one hook, of its own
name with an "s": app on n1 and app2 on n2, each other's heir; lb everywhere; db, which prefers n1
and goes back to it, and needs a disk; web with db and after it; batch apart from db.
"""

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from hamgr.lab.hook import HANG
from hamgr.lab.hooked import HookRun
from hamgr.lab.lab import Lab
from tests.integration.lab.control_requests import explanation, set_attribute, wait_for_explanation
from tests.integration.lab.harness import (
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

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

NOW = 'stop_within = "0s"\n'
NEEDS = 'node_attributes = { disk = "!= broken" }\n'
BACK = 'prefer = { n1 = 100 }\nfailback = "after 5s"\n'
STICKS = f'anti_colocate_with = ["db"]\nprefer = {{ n2 = 5 }}\nstickiness = 10\nfailback = "after 2s"\n{NOW}'
"""To be at home is worth less to it than not to be moved."""
SLOW = hook_toml("db", "dbs").replace('start_timeout = "2s"', 'start_timeout = "60s"')
"""Its start may hang for long enough to ask why it is not up."""
GROUPS = "".join(
    (
        group_toml("app", "n1 n2 n3", f'vips = ["10.77.1.100/24"]\n{NOW}'),
        hook_toml("app", "apps"),
        group_toml("app2", "n2 n1 n3", f'vips = ["10.77.1.101/24"]\n{NOW}'),
        hook_toml("app2", "app2s"),
        group_toml("lb", "n1 n2 n3", 'mode = "clone"\n'),
        hook_toml("lb", "lbs"),
        group_toml("db", "n1 n2 n3", f"{BACK}priority = 1\n{NEEDS}{NOW}"),
        SLOW,
        group_toml("web", "n1 n2 n3", f'colocate_with = ["db"]\nstart_after = ["db"]\n{BACK}{NOW}'),
        hook_toml("web", "webs"),
        group_toml("batch", "n2 n1 n3", STICKS),
        hook_toml("batch", "batchs"),
    )
)
MOVING = ("app", "app2", "db", "web", "batch")
FIRST = {"app": "n1", "app2": "n2", "db": "n1", "web": "n1", "batch": "n2"}
NODES = ("n1", "n2", "n3")


class Pair(NamedTuple):
    """Both groups that have clients."""

    lab: Lab
    app: Harness
    app2: Harness


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("place", own=GROUPS, nodes=6, bystanders=3) as whole:
        yield whole


@pytest.fixture
def pair(lab: Lab) -> Iterator[Pair]:
    """The cluster as it began: every group at its first node."""
    with healing_harness(lab) as harness:
        for name, node in FIRST.items():
            if place(harness, name) != node and name not in ("db", "web"):
                run_operation(harness, "n1", "switchover", name, "--to", node)
        wait(lambda: places(harness) == FIRST, lambda: places(harness))
        lab.wait_settled()
        with (
            lab.watch() as watcher,
            lab.probe("10.77.1.100") as one,
            lab.probe("10.77.1.101") as two,
        ):
            one.wait_served(WAIT_S, by=["n1"])
            two.wait_served(WAIT_S, by=["n2"])
            app = harness._replace(client=one, watcher=watcher)
            yield Pair(lab, app, app._replace(client=two, group="app2"))


def place(harness: Harness, name: str) -> str:
    holder = harness._replace(group=name).plan["holder"]
    return str(holder["node"]) if holder else ""


def places(harness: Harness) -> dict[str, str]:
    """Return where each group really is: on no node but this one, and up."""
    found = {}
    for name in MOVING:
        nodes = [node for node in NODES if has_state_file(harness.lab, node, f"{name}s", name)]
        found[name] = nodes[0] if len(nodes) == 1 else f"{nodes}"
    return found


def moves(lab: Lab, since: int, *groups: str) -> list[HookRun]:
    """Return every start and stop of these groups since then."""
    return [
        run
        for run in lab.hook_runs()
        if run.begin > since and run.action in ("start", "stop") and run.group in groups
    ]


def in_order(lab: Lab, since: int, node: str, action: str, first: str, then: str) -> None:
    """Assert that a node has done this to one service before it began with the other."""
    [one], [other] = (
        finished_hook_runs(lab, service, action, since, node) for service in (first, then)
    )
    assert one.ok and one.end < other.begin


def standing(lab: Lab, node: str) -> str:
    """Return how a node stands by its own count; nothing if it does not answer."""
    status = lab.nodes[node].status()
    return str(status["snapshot"]["lease"]) if status and status["snapshot"] else ""


def test_a_group_is_first_started_when_what_it_requires_is_active(lab: Lab) -> None:
    [db, *_], [web, *_] = (finished_hook_runs(lab, name, "start", 0) for name in ("dbs", "webs"))
    assert db.ok and db.end < web.begin and db.node == web.node


def test_what_runs_everywhere_outlives_a_lapse_and_standby_empties_a_node(pair: Pair) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    assert [service_states(lab, node, "lb")["lbs"] for node in NODES] == ["started"] * 3
    lab.isolate("n3")
    wait(lambda: standing(lab, "n3") in ("", "joining", "expired"), lambda: standing(lab, "n3"))
    wait_for_output(lab, "n1", "declared dead", "why-not", "lb", "n3")
    lab.heal()
    assert moves(lab, since, "lb") == []
    run_operation(pair.app, "n1", "standby", "n3")
    wait(
        lambda: not has_state_file(lab, "n3", "lbs", "lb"), lambda: service_states(lab, "n3", "lb")
    )
    assert "lb runs on n1, n2" in cli_output(lab, "n1", "explain", "lb")
    assert "lb is not placed on n3: in standby" in cli_output(lab, "n1", "why-not", "lb", "n3")
    run_operation(pair.app, "n1", "resume", "n3")
    wait(lambda: has_state_file(lab, "n3", "lbs", "lb"), lambda: service_states(lab, "n3", "lb"))
    assert [(run.node, run.action) for run in moves(lab, since, "lb")] == [
        ("n3", "stop"),
        ("n3", "start"),
    ]


def test_what_runs_everywhere_outlives_its_agent_and_is_not_started_again(pair: Pair) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    lab.kill_agent("n3")
    restart_killed_agent(lab, "n3")
    wait(
        lambda: service_states(lab, "n3", "lb").get("lbs") == "started",
        lambda: service_states(lab, "n3", "lb"),
    )
    assert finished_hook_runs(lab, "lbs", "monitor", since, "n3")[0].ok
    assert moves(lab, since, "lb") == []


def test_a_drain_and_the_return_move_only_what_must_and_ties_hold_all_the_way(pair: Pair) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    run_operation(pair.app, "n2", "standby", "n1")
    drained = {**FIRST, "app": "n2", "db": "n3", "web": "n3"}
    wait(lambda: places(pair.app) == drained, lambda: places(pair.app))
    assert "db is not placed on n1: in standby" in cli_output(lab, "n2", "why-not", "db", "n1")
    assert "anti-colocated group db runs on this node" in cli_output(
        lab, "n2", "why-not", "batch", "n3"
    )
    assert "must be colocated with db" in cli_output(lab, "n2", "why-not", "web", "n2")
    assert "db stays on n3: " in explanation(lab, "n2", "db")
    in_order(lab, since, "n1", "stop", "webs", "dbs")
    in_order(lab, since, "n3", "start", "dbs", "webs")
    back = time.monotonic_ns()
    with ThreadPoolExecutor() as beside_it:  # it is said for as long as failback waits, no longer
        told = beside_it.submit(
            wait_for_output,
            lab,
            "n2",
            "db is not placed on n1: n1 scores higher than n2 (200 vs. 0), "
            "but the delay for failback has not passed yet",
            "why-not",
            "db",
            "n1",
        )
        run_operation(pair.app, "n2", "resume", "n1")
        told.result()
    wait(lambda: places(pair.app) == {**FIRST, "app": "n2"}, lambda: places(pair.app))
    assert (
        "app is not placed on n1: the group is already running on n2 and failback is disabled"
        in cli_output(lab, "n2", "why-not", "app", "n1")
    )
    assert {run.group for run in moves(lab, back, *MOVING)} == {"db", "web"}
    assert {run.group for run in moves(lab, since, *MOVING)} == {"app", "db", "web"}
    for name in ("app", "db", "web"):
        assert ran_exclusively(pair.app, f"{name}s", since)


def test_what_is_worth_less_than_its_stickiness_does_not_go_back(pair: Pair) -> None:
    lab = pair.lab
    run_operation(pair.app, "n1", "standby", "n2")
    wait(lambda: place(pair.app, "batch") == "n3", lambda: places(pair.app))
    back = time.monotonic_ns()
    run_operation(pair.app, "n1", "resume", "n2")
    wait_for_output(
        lab,
        "n1",
        "batch is not placed on n2: the group is already running on n3 and failback requires a higher score",
        "why-not",
        "batch",
        "n2",
    )
    pair.app.keep_writing(4)
    assert moves(lab, back, *MOVING) == []
    told = cli_output(lab, "n1", "explain", "batch")
    assert "batch stays on n3: it runs there, and no node has a higher score" in told
    assert "stickiness" in told, told


def test_in_a_failover_too_a_group_waits_for_what_it_requires_and_says_so(pair: Pair) -> None:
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
    assert cli_output(lab, "n2", "why-not", "web", "n3").startswith(
        "web is assigned to n3 but has not started yet: db is not active\n"
    )
    assert moves(lab, since, "web") == []
    reason = "dbs is being started, for more than "
    for node in ("n2", "n3"):
        wait_for_output(
            lab,
            node,
            f"db is assigned to n3 but has not started yet: {reason}",
            "why-not",
            "db",
            "n3",
        )
        told = cli_output(lab, node, "explain", "db")
        assert (
            f"n3: {reason}" in told
            and "db is assigned to n3: " in told
            and "running there" not in told
        )
    lab.mend_hooks()
    wait(lambda: has_state_file(lab, "n3", "webs", "web"), lambda: service_states(lab, "n3", "web"))
    assert max(run.end for run in finished_hook_runs(lab, "dbs", "start", since, "n3")) < min(
        run.begin for run in finished_hook_runs(lab, "webs", "start", since, "n3")
    )


@pytest.fixture
def broken(lab: Lab) -> Iterator[Callable[[str, bool], None]]:
    """Say of a node's disk whether it is broken; none is afterwards, or nothing would settle."""

    def say(node: str, is_so: bool) -> None:
        set_attribute(lab, node, "disk", "broken" if is_so else "fine")

    yield say
    for node in NODES:
        say(node, False)


def test_two_that_are_tied_stay_where_neither_should_be_until_one_node_can_have_both(
    pair: Pair, broken: Callable[[str, bool], None]
) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    for node in ("n2", "n3", "n1"):
        broken(node, True)
    wait_for_explanation(lab, "n2", "db", "db stays on n1 as a last resort")
    pair.app.keep_writing(1)
    assert moves(lab, since, *MOVING) == []
    assert "web stays on n1: it must be with db" in explanation(lab, "n2", "web")
    assert "disk is broken" in explanation(lab, "n2", "db", "n3")
    broken("n3", False)
    wait(lambda: places(pair.app) == {**FIRST, "db": "n3", "web": "n3"}, lambda: places(pair.app))
    assert (
        [(run.node, run.action) for run in moves(lab, since, "db")]
        == [(run.node, run.action) for run in moves(lab, since, "web")]
        == [("n1", "stop"), ("n3", "start")]
    )
    assert {run.group for run in moves(lab, since, *MOVING)} == {"db", "web"}
    in_order(lab, since, "n3", "start", "dbs", "webs")
    for name in ("db", "web"):
        assert ran_exclusively(pair.app, f"{name}s", since)
    assert "disk is broken" in explanation(lab, "n2", "db", "n1")
