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
from tests.integration.lab.asked import hand_over, wait_told, wait_told_out
from tests.integration.lab.five import (
    APP,
    HANGS,
    LONG_S,
    REPLICAS,
    UNITS,
    did,
    group_on,
    here,
    mend,
    never_two,
    runs,
    spoil,
    start_again,
    there,
    units_together,
    wait,
)
from tests.integration.lab.scene import Scene, another, raised, settled
from tests.integration.lab.test_services import DOWN, UP, all_on, heir_of, running
from tests.integration.lab.traces import marks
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
def cluster() -> Iterator[Scene]:
    skip_unless_it_runs()
    with raised("killed", own=gated(APP), systemd=True, units=UNITS) as lab, settled(lab) as scene:
        yield scene


@pytest.fixture
def scene(cluster: Scene) -> Iterator[Scene]:
    yield cluster
    release(cluster.lab)
    cluster.lab.heal()


def hold(lab: Lab, node: str, action: str, service: str) -> None:
    """Have an action of a node not come to its end."""
    gate = here(lab, node) / f"{service}.gate"
    if service in AGENTS:
        gate.unlink(missing_ok=True)
        os.mkfifo(gate)
    elif service == "cache":
        spoil(lab, node, action, HANGS)
    else:
        lab.hook(node, action, HANG, service)


def act_unheard(lab: Lab, node: str, service: str) -> None:
    """Let a held resource agent do its work while hamgr's own stands still, and hears nothing."""
    lab.freeze(node)
    reader = os.open(here(lab, node) / f"{service}.gate", os.O_RDONLY | os.O_NONBLOCK)
    try:
        wait(lambda: is_active(lab, node, service), lambda: f"{service} is not active on {node}")
    finally:
        os.close(reader)


def release(lab: Lab) -> None:
    mend(lab)
    for node in lab.nodes:
        for name in AGENTS:
            (here(lab, node) / f"{name}.gate").unlink(missing_ok=True)


def is_held(lab: Lab, node: str, action: str, service: str, since: int) -> bool:
    """Tell whether the action is under way: asked for, and its process there."""
    if did(lab, node, since)[-1:] != [f"{action} {service}"]:
        return False
    if service not in AGENTS:
        return service == "cache" or bool(runs(lab, service, action, since, node))
    processes = (Path("/proc") / str(pid) for pid in lab.nodes[node].cgroup.below(AGENT).pids())
    return any(f"/{AGENTS[service]} {action}" in text for one in processes for text in marks(one))


def is_active(lab: Lab, node: str, service: str) -> bool:
    """Tell whether a service is on a node as only one may be, by its own state file."""
    if service != "data":
        return there(lab, node, service)
    state = here(lab, node) / "data.state"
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
    scene: Scene, step: str
) -> None:
    lab, (action, service) = scene.lab, step.split()
    owner, successor, since = scene.client.served_by, heir_of(scene), time.monotonic_ns()
    victim = successor if step in UP else owner
    other = another(scene, victim)
    with never_twice(lab):
        hold(lab, victim, action, service)
        hand_over(lab, "app", successor)
        wait(lambda: is_held(lab, victim, action, service, since), lambda: did(lab, victim, since))
        if step in UP and service in AGENTS:
            act_unheard(lab, victim, service)
        lab.kill_agent(victim)
        wait_told_out(lab, other, "app", victim)
        release(lab)
        gone = start_again(lab, victim)
        wait(lambda: group_on(lab, victim, "app"), lambda: lab.nodes[victim].tail(AGENT))
        assert running(scene, victim) <= set(REPLICAS) and not is_active(lab, victim, "data")
        final = scene.client.wait_served(LONG_S)
        all_on(scene, final)
    assert [node for node in lab.nodes if is_active(lab, node, "data")] == [final]
    wait_told(lab, other, "app", f"app stays on {final}: ")
    killed = [run for run in runs(lab, service, action, since, victim) if run.end == NEVER]
    assert len(killed) == (service in ("disk", "queue"))
    assert never_two(scene, "disk", since, killed=gone)
    assert never_two(scene, "queue", since, "promote", "demote", killed=gone)
    assert units_together(lab) == [] and scene.shared() == 0
