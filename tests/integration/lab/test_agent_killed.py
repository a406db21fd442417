"""An agent killed in the middle of each step of five ordered services of three drivers.

Ten steps, five up and five down, in one cluster that goes on through all of them. A step of a
switchover is held, and the agent that takes it dies. The next one has to know where it was, also
when a resource agent has started or promoted something, and nobody was told.
"""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread

import pytest

from hamgr.lab.hook import HANG
from hamgr.lab.lab import Lab
from hamgr.lab.node import AGENT
from hamgr.model.types import NEVER
from tests.integration.lab.control_requests import (
    request_switchover,
    wait_for_explanation,
    wait_until_excluded,
)
from tests.integration.lab.harness import Harness, other_node, running_lab, settled_harness
from tests.integration.lab.leftovers import process_strings
from tests.integration.lab.services import (
    APP,
    HANGS,
    LONG_WAIT_S,
    REPLICAS,
    UNITS,
    actions_on,
    break_unit,
    clear_service_faults,
    group_status,
    has_state_file,
    hook_runs,
    node_dir,
    ran_exclusively,
    restart_killed_agent,
    unit_overlaps,
    wait,
)
from tests.integration.lab.test_services import (
    DOWN,
    UP,
    running,
    wait_active_on,
    wait_for_successor,
)
from tests.integration.systemd.systemd_node import skip_unless_it_runs

pytestmark = [pytest.mark.lab, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

AGENTS = {"data": "Stateful", "work": "Dummy"}
"""Both write each call to their `envfile`: a pipe that nobody reads holds them."""
SAMPLE = ("promote data", "start work", "stop cache")
"""What continuous integration has time for."""


def gated(text: str) -> str:
    """Give resource agents a gate, and no call beside that of a step; no timeout ends anything."""
    for name in AGENTS:
        text = text.replace(f'/{name}.state"', f'/{name}.state", envfile = "{{here}}/{name}.gate"')
    text = text.replace('Stateful"\n', 'Stateful"\nnotify = false\n')
    return text.replace('"2s"', '"30s"').replace('"5s"', '"30s"')


@pytest.fixture(scope="module")
def cluster() -> Iterator[Harness]:
    skip_unless_it_runs()
    with (
        running_lab("killed", own=gated(APP), systemd=True, units=UNITS) as lab,
        settled_harness(lab) as harness,
    ):
        yield harness


@pytest.fixture
def harness(cluster: Harness) -> Iterator[Harness]:
    yield cluster
    release(cluster.lab)
    cluster.lab.heal()


def hold(lab: Lab, node: str, action: str, service: str) -> None:
    """Have an action of a node not come to its end."""
    gate = node_dir(lab, node) / f"{service}.gate"
    if service in AGENTS:
        gate.unlink(missing_ok=True)
        os.mkfifo(gate)
    elif service == "cache":
        break_unit(lab, node, action, HANGS)
    else:
        lab.hook(node, action, HANG, service)


def act_unheard(lab: Lab, node: str, service: str) -> None:
    """Let a held resource agent do its work while hamgr's own stands still, and hears nothing."""
    lab.freeze(node)
    reader = os.open(node_dir(lab, node) / f"{service}.gate", os.O_RDONLY | os.O_NONBLOCK)
    try:
        wait(lambda: is_active(lab, node, service), lambda: f"{service} is not active on {node}")
    finally:
        os.close(reader)


def release(lab: Lab) -> None:
    clear_service_faults(lab)
    for node in lab.nodes:
        for name in AGENTS:
            (node_dir(lab, node) / f"{name}.gate").unlink(missing_ok=True)


def is_held(lab: Lab, node: str, action: str, service: str, since: int) -> bool:
    """Tell whether the action is under way: asked for, and its process there."""
    if actions_on(lab, node, since)[-1:] != [f"{action} {service}"]:
        return False
    if service not in AGENTS:
        return service == "cache" or bool(hook_runs(lab, service, action, since, node))
    processes = (Path("/proc") / str(pid) for pid in lab.nodes[node].cgroup.below(AGENT).pids())
    return any(
        f"/{AGENTS[service]} {action}" in text for one in processes for text in process_strings(one)
    )


def is_active(lab: Lab, node: str, service: str) -> bool:
    """Tell whether a service is on a node as only one may be, by its own state file."""
    if service != "data":
        return has_state_file(lab, node, service)
    state = node_dir(lab, node) / "data.state"
    return state.exists() and state.read_text() == "Promoted\n"


@contextmanager
def never_twice(lab: Lab) -> Iterator[None]:
    """Look all the time where services are active: none may be on two nodes at once."""
    over, twice = Event(), set[str]()

    def look() -> None:
        while not over.wait(0.002):
            for service in ("disk", "data", "cache", "work"):
                nodes = [node for node in lab.nodes if is_active(lab, node, service)]
                if len(nodes) > 1 and all(is_active(lab, node, service) for node in nodes):
                    twice.add(f"{service} on {nodes}")

    looking = Thread(target=look)
    looking.start()
    try:
        yield
    finally:
        over.set()
        looking.join()
    assert not twice


@pytest.mark.parametrize(
    "step",
    [pytest.param(step, marks=[] if step in SAMPLE else pytest.mark.slow) for step in (*UP, *DOWN)],
)
def test_the_next_agent_knows_where_the_one_was_that_was_killed_in_this_step(
    harness: Harness, step: str
) -> None:
    lab, (action, service) = harness.lab, step.split()
    owner, successor, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    victim = successor if step in UP else owner
    other = other_node(harness, victim)
    with never_twice(lab):
        hold(lab, victim, action, service)
        request_switchover(lab, "app", successor)
        wait(
            lambda: is_held(lab, victim, action, service, since),
            lambda: actions_on(lab, victim, since),
        )
        if step in UP and service in AGENTS:
            act_unheard(lab, victim, service)
        lab.kill_agent(victim)
        wait_until_excluded(lab, other, "app", victim)
        release(lab)
        gone = restart_killed_agent(lab, victim)
        wait(lambda: group_status(lab, victim, "app"), lambda: lab.nodes[victim].tail(AGENT))
        assert running(harness, victim) <= set(REPLICAS) and not is_active(lab, victim, "data")
        final = harness.client.wait_served(LONG_WAIT_S)
        wait_active_on(harness, final)
    assert [node for node in lab.nodes if is_active(lab, node, "data")] == [final]
    wait_for_explanation(lab, other, "app", f"app stays on {final}: ")
    killed = [run for run in hook_runs(lab, service, action, since, victim) if run.end == NEVER]
    assert len(killed) == (service in ("disk", "queue"))
    assert ran_exclusively(harness, "disk", since, killed=gone)
    assert ran_exclusively(harness, "queue", since, "promote", "demote", killed=gone)
    assert unit_overlaps(lab) == [] and harness.shared() == 0
