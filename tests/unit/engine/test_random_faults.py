"""Random faults in quick succession where fence devices work in the end: nothing runs twice, and
all is up again soon, also where a service will not stop.

    python -m tests.unit.engine.test_random_faults FIRST COUNT     prints the stories that end otherwise
"""

import sys
from collections.abc import Iterator
from random import Random

import pytest

from hamgr.model.records import Request
from hamgr.model.types import MILLISECOND, SECOND, Duration
from tests.unit.engine.cluster import Cluster
from tests.unit.engine.leader.test_random_placement import acting, misplaced, revision
from tests.unit.engine.test_scripts import ScriptRunner

SEEDS = range(20, 32)
STEP = 20 * MILLISECOND
GIVEN = 100 * SECOND
"""For all to be up again, and for failures to be forgotten."""


def configuration(random: Random) -> str:
    """Return the command that makes a cluster in which every node can be cut off."""
    nodes = random.choice((2, 2, 3, 3, 4))
    kinds = random.choice(("s", "s:unit", "s:replica", "s:replica,t:unit", "s,t:unit"))
    return (
        f"cluster nodes={nodes} fencing=required services={kinds} "
        f"groups={random.choice(('crm', 'crm', 'crm,web'))} max_restarts={random.choice((0, 2))} "
        f"on_failure={random.choice(('move', 'move', 'fence'))}"
    )


def faults(random: Random, cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Return what happens, each with what mends it: nothing mends a stop that fails."""
    nodes = [node.name for node in cluster.spec.nodes]
    if random.random() < 0.5:  # the first owner, mostly
        yield from ((f"fail n1 {stop} 99", "") for stop in ("demote", "stop"))
    for _ in range(random.choice((1, 2, 2, 3, 4))):
        one, other = random.sample(nodes, 2)
        group = random.choice(cluster.spec.groups).name
        yield random.choice(
            (
                (f"crash {one}", ""),
                (f"stop {one}", ""),
                (f"boot {one}", ""),
                (f"stall {one} {random.choice(('150ms', '400ms', '2s'))}", ""),
                (f"cut {one} {other} {random.choice(('both', 'one'))}", "heal"),
                (f"isolate {one}", "heal"),
                ("zookeeper down", "zookeeper up"),
                (f"zookeeper down {one}", f"zookeeper up {one}"),
                (f"fail {one} {random.choice(('stop', 'demote'))} 99", ""),
                (f"fail {one} {random.choice(('start', 'promote'))} 3", ""),
                (f"device ipmi-{one} fails", f"device ipmi-{one} works"),
                (f"request switchover {group} {one}", ""),
                (f"request standby node={one}", f"request resume node={one}"),
                (f"request fence node={one}", ""),
            )
        )


def run_twice(cluster: Cluster) -> Iterator[str]:
    """Say which services do on several nodes what only the owner may do."""
    for spec in cluster.spec.groups:
        for service in spec.services:
            nodes = acting(cluster, spec.name, service)
            if len(nodes) > 1:
                yield f"{spec.name}: {service.name} runs on {' and '.join(nodes)}"


class Watched:
    """A story that looks all the time whether anything runs twice."""

    def __init__(self, *commands: str) -> None:
        self._story = ScriptRunner()
        self.commands: list[str] = []
        self.wrong: list[str] = []
        self.play(*commands)

    @property
    def cluster(self) -> Cluster:
        assert self._story.cluster is not None
        return self._story.cluster

    def play(self, *commands: str) -> None:
        """Play these commands, and keep them."""
        for command in filter(None, commands):
            self.commands.append(command)
            self._story.run(command)

    def advance(self, time: Duration) -> None:
        """Let time pass, and look."""
        self.commands.append(f"advance {time // MILLISECOND}ms")
        for _ in range(time // STEP):
            self.cluster.advance(STEP)
            self.wrong += [one for one in run_twice(self.cluster) if one not in self.wrong]


def story(seed: int) -> tuple[list[str], list[str]]:
    """Play one; return its commands, and what is wrong."""
    random = Random(seed)
    played = Watched(
        configuration(random), f"device_latency {random.choice((200, 200, 2000))}ms boot=2s"
    )
    played.advance(5 * SECOND)
    cluster = played.cluster
    found = list(faults(random, cluster))
    for fault, _ in found:
        played.play(fault)
        played.advance(int(10 ** random.uniform(0, 2.3)) * STEP)
    played.play(
        *dict.fromkeys(mends for _, mends in found),
        *(f"boot {node.name}" for node in cluster.spec.nodes if node.name not in cluster.engines),
    )
    played.advance(GIVEN)
    wrong = [
        *played.wrong,
        *misplaced(cluster),
        *(
            f"{one.id} is open"
            for one, _ in cluster.tree.values()
            if isinstance(one, Request) and one.state == "open"
        ),
    ]
    before = revision(cluster)
    played.advance(2 * SECOND)
    if revision(cluster) != before:
        wrong.append("the plan still changes")
    return played.commands, wrong


@pytest.mark.parametrize("seed", SEEDS)
def test_all_is_up_again_and_nothing_ran_twice(seed: int) -> None:
    commands, wrong = story(seed)
    assert not wrong, "\n".join((*commands, *wrong))


def main() -> None:
    """Play many, and print those that end otherwise."""
    first, count = map(int, sys.argv[1:])
    for seed in range(first, first + count):
        commands, wrong = story(seed)
        if wrong:
            sys.stdout.write("\n".join((f"# seed {seed}", *commands, *wrong, "")) + "\n")


if __name__ == "__main__":
    main()
