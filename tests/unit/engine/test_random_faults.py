"""Injects random faults in quick succession into a cluster whose fence devices work eventually.

No service may run twice, and all groups must come up again, even if a service cannot be stopped.
To run more seeds and print the scripts of those that fail::

    python -m tests.unit.engine.test_random_faults FIRST COUNT
"""

import sys
from collections.abc import Iterator
from random import Random

import pytest

from hamgr.model.records import Request
from hamgr.model.types import MILLISECOND, SECOND, Duration
from tests.unit.engine.cluster import Cluster
from tests.unit.engine.leader.placement_checks import acting, misplaced, revision
from tests.unit.engine.script_runner import ScriptRunner

pytestmark = pytest.mark.ci


SEEDS = range(20, 32)
STEP = 20 * MILLISECOND
RECOVERY_TIME = 100 * SECOND
"""The time allowed for all groups to come up and for failures to expire."""


def configuration(random: Random) -> str:
    """Return a script command that creates a cluster in which every node can be fenced."""
    nodes = random.choice((2, 2, 3, 3, 4))
    kinds = random.choice(("s", "s:unit", "s:replica", "s:replica,t:unit", "s,t:unit"))
    return (
        f"cluster nodes={nodes} fencing=required services={kinds} "
        f"groups={random.choice(('crm', 'crm', 'crm,web'))} max_restarts={random.choice((0, 2))} "
        f"on_failure={random.choice(('move', 'move', 'fence'))}"
    )


def faults(random: Random, cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Yield pairs of a fault and its repair, as script commands. Failing stops have no repair."""
    nodes = [node.name for node in cluster.spec.nodes]
    if random.random() < 0.5:  # n1 is usually the first holder.
        yield from ((f"fail n1 {stop} 99", "") for stop in ("demote", "stop"))
    for _ in range(random.choice((1, 2, 2, 3, 4))):
        node, other = random.sample(nodes, 2)
        group = random.choice(cluster.spec.groups).name
        yield random.choice(
            (
                (f"crash {node}", ""),
                (f"stop {node}", ""),
                (f"boot {node}", ""),
                (f"stall {node} {random.choice(('150ms', '400ms', '2s'))}", ""),
                (f"cut {node} {other} {random.choice(('both', 'one'))}", "heal"),
                (f"isolate {node}", "heal"),
                ("zookeeper down", "zookeeper up"),
                (f"zookeeper down {node}", f"zookeeper up {node}"),
                (f"fail {node} {random.choice(('stop', 'demote'))} 99", ""),
                (f"fail {node} {random.choice(('start', 'promote'))} 3", ""),
                (f"device ipmi-{node} fails", f"device ipmi-{node} works"),
                (f"request switchover {group} {node}", ""),
                (f"request standby node={node}", f"request resume node={node}"),
                (f"request fence node={node}", ""),
            )
        )


def duplicates(cluster: Cluster) -> Iterator[str]:
    """Yield a description of each exclusive service that runs on more than one node."""
    for spec in cluster.spec.groups:
        for service in spec.services:
            nodes = acting(cluster, spec.name, service)
            if len(nodes) > 1:
                yield f"{spec.name}: {service.name} runs on {' and '.join(nodes)}"


class CheckedRun:
    """Runs script commands, and checks continuously that no service runs twice."""

    def __init__(self, *commands: str) -> None:
        self._runner = ScriptRunner()
        self.commands: list[str] = []
        self.violations: list[str] = []
        self.run(*commands)

    @property
    def cluster(self) -> Cluster:
        assert self._runner.cluster is not None
        return self._runner.cluster

    def run(self, *commands: str) -> None:
        """Run the commands, and record them for the failure report."""
        for command in filter(None, commands):
            self.commands.append(command)
            self._runner.run(command)

    def advance(self, duration: Duration) -> None:
        """Advance the clock in steps, and check for duplicates after each step."""
        self.commands.append(f"advance {duration // MILLISECOND}ms")
        for _ in range(duration // STEP):
            self.cluster.advance(STEP)
            self.violations += [
                text for text in duplicates(self.cluster) if text not in self.violations
            ]


def run_seed(seed: int) -> tuple[list[str], list[str]]:
    """Run the scenario for a seed, and return its script commands and the violations found."""
    random = Random(seed)
    scenario = CheckedRun(
        configuration(random), f"device_latency {random.choice((200, 200, 2000))}ms boot=2s"
    )
    scenario.advance(5 * SECOND)
    cluster = scenario.cluster
    injected = list(faults(random, cluster))
    for fault, _ in injected:
        scenario.run(fault)
        scenario.advance(int(10 ** random.uniform(0, 2.3)) * STEP)
    scenario.run(
        *dict.fromkeys(repair for _, repair in injected),
        *(f"boot {node.name}" for node in cluster.spec.nodes if node.name not in cluster.engines),
    )
    scenario.advance(RECOVERY_TIME)
    violations = [
        *scenario.violations,
        *misplaced(cluster),
        *(
            f"{record.id} is open"
            for record, _ in cluster.tree.values()
            if isinstance(record, Request) and record.state == "open"
        ),
    ]
    before = revision(cluster)
    scenario.advance(2 * SECOND)
    if revision(cluster) != before:
        violations.append("the plan still changes")
    return scenario.commands, violations


@pytest.mark.parametrize("seed", SEEDS)
def test_groups_recover_and_never_run_twice(seed: int) -> None:
    commands, violations = run_seed(seed)
    assert not violations, "\n".join((*commands, *violations))


def main() -> None:
    """Run COUNT seeds starting at FIRST, and print the scripts of those that fail."""
    first, count = map(int, sys.argv[1:])
    for seed in range(first, first + count):
        commands, violations = run_seed(seed)
        if violations:
            sys.stdout.write("\n".join((f"# seed {seed}", *commands, *violations, "")) + "\n")


if __name__ == "__main__":
    main()
