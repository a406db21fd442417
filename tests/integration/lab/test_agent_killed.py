"""Kill an agent during each of the ten steps of a switchover of five ordered services.

Each test stalls one start or stop step and kills the agent that runs it. The restarted agent must
find the actual state of the services, even if a resource agent completed an action whose result was
never recorded. All tests share one cluster.
"""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread

import pytest

from hamgr.model.types import NEVER
from tests.integration.lab.control_requests import (
    request_switchover,
    wait_for_explanation,
    wait_until_excluded,
)
from tests.integration.lab.harness import Harness, other_node, running_lab, settled_harness
from tests.integration.lab.leftovers import process_strings
from tests.integration.lab.service_order import (
    DOWN,
    UP,
    running,
    wait_active_on,
    wait_for_successor,
)
from tests.integration.lab.services import (
    APP,
    HANGS,
    INTERVAL,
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
from tests.lab.hook import HANG
from tests.lab.lab import Lab
from tests.lab.node import AGENT

pytestmark = pytest.mark.nightly


AGENTS = {"data": "Stateful", "work": "Dummy"}
"""The resource agent of each OCF service. Both write every call to their `envfile`, so a FIFO
without a reader blocks them.
"""
SAMPLE = ("promote data", "start work", "stop cache")
"""The steps that CI runs."""


def gated(text: str) -> str:
    """Add an `envfile` to the resource agents, disable notifications and raise the timeouts."""
    for name in AGENTS:
        text = text.replace(f'/{name}.state"', f'/{name}.state", envfile = "{{here}}/{name}.gate"')
    text = text.replace('Stateful"\n', 'Stateful"\nnotify = false\n')
    return text.replace('"2s"', '"30s"').replace('"5s"', '"30s"')


@pytest.fixture(scope="module")
def cluster() -> Iterator[Harness]:
    with (
        running_lab(
            "killed", custom_groups=gated(APP), systemd=True, units=UNITS, interval=INTERVAL
        ) as lab,
        settled_harness(lab) as harness,
    ):
        yield harness


@pytest.fixture
def harness(cluster: Harness) -> Iterator[Harness]:
    yield cluster
    unstall(cluster.lab)
    cluster.lab.heal()


def stall(lab: Lab, node: str, action: str, service: str) -> None:
    """Make a service action hang on a node."""
    gate = node_dir(lab, node) / f"{service}.gate"
    if service in AGENTS:
        # Replace the file in one step, because each monitor action creates it if it is absent.
        fifo = gate.with_suffix(".fifo")
        os.mkfifo(fifo)
        fifo.replace(gate)
    elif service == "cache":
        break_unit(lab, node, action, HANGS)
    else:
        lab.hook(node, action, HANG, service)


def finish_unobserved(lab: Lab, node: str, service: str) -> None:
    """Freeze the hamgr agent and let the blocked resource agent finish its action."""
    lab.freeze(node)
    reader = os.open(node_dir(lab, node) / f"{service}.gate", os.O_RDONLY | os.O_NONBLOCK)
    try:
        wait(lambda: is_active(lab, node, service), lambda: f"{service} is not active on {node}")
    finally:
        os.close(reader)


def unstall(lab: Lab) -> None:
    clear_service_faults(lab)
    for node in lab.nodes:
        for name in AGENTS:
            (node_dir(lab, node) / f"{name}.gate").unlink(missing_ok=True)


def is_stalled(lab: Lab, node: str, action: str, service: str, since: int) -> bool:
    """Return whether the agent has requested the action and its process is running."""
    if actions_on(lab, node, since)[-1:] != [f"{action} {service}"]:
        return False
    if service not in AGENTS:
        return service == "cache" or bool(hook_runs(lab, service, action, since, node))
    processes = (Path("/proc") / str(pid) for pid in lab.nodes[node].cgroup.below(AGENT).pids())
    return any(
        f"/{AGENTS[service]} {action}" in text
        for process in processes
        for text in process_strings(process)
    )


def is_active(lab: Lab, node: str, service: str) -> bool:
    """Return whether the state file shows the service as started, or as promoted for "data"."""
    if service != "data":
        return has_state_file(lab, node, service)
    state = node_dir(lab, node) / "data.state"
    return state.exists() and state.read_text() == "Promoted\n"


@contextmanager
def assert_exclusive(lab: Lab) -> Iterator[None]:
    """Poll the state files in a thread, and assert that no service is active on two nodes."""
    finished, violations = Event(), set[str]()

    def poll() -> None:
        while not finished.wait(0.002):
            for service in ("disk", "data", "cache", "work"):
                nodes = [node for node in lab.nodes if is_active(lab, node, service)]
                if len(nodes) > 1 and all(is_active(lab, node, service) for node in nodes):
                    violations.add(f"{service} on {nodes}")

    poller = Thread(target=poll)
    poller.start()
    try:
        yield
    finally:
        finished.set()
        poller.join()
    assert not violations


@pytest.mark.parametrize(
    "step",
    [
        pytest.param(step, marks=pytest.mark.affected if step in SAMPLE else [])
        for step in (*UP, *DOWN)
    ],
)
def test_restarted_agent_recovers_from_kill_during_step(harness: Harness, step: str) -> None:
    lab, (action, service) = harness.lab, step.split()
    holder, successor, since = (
        harness.client.served_by,
        wait_for_successor(harness),
        time.monotonic_ns(),
    )
    victim = successor if step in UP else holder
    other = other_node(harness, victim)
    with assert_exclusive(lab):
        stall(lab, victim, action, service)
        request_switchover(lab, "app", successor)
        wait(
            lambda: is_stalled(lab, victim, action, service, since),
            lambda: actions_on(lab, victim, since),
        )
        if step in UP and service in AGENTS:
            finish_unobserved(lab, victim, service)
        lab.kill_agent(victim)
        wait_until_excluded(lab, other, "app", victim)
        unstall(lab)
        killed_at = restart_killed_agent(lab, victim)
        wait(lambda: group_status(lab, victim, "app"), lambda: lab.nodes[victim].tail(AGENT))
        assert running(harness, victim) <= set(REPLICAS) and not is_active(lab, victim, "data")
        final = harness.client.wait_served(LONG_WAIT_S)
        wait_active_on(harness, final)
    assert [node for node in lab.nodes if is_active(lab, node, "data")] == [final]
    wait_for_explanation(lab, other, "app", f"app stays on {final}: ")
    killed = [run for run in hook_runs(lab, service, action, since, victim) if run.end == NEVER]
    assert len(killed) == (service in ("disk", "queue"))
    assert ran_exclusively(harness, "disk", since, killed=killed_at)
    assert ran_exclusively(harness, "queue", since, "promote", "demote", killed=killed_at)
    assert unit_overlaps(lab) == [] and harness.shared() == 0
