"""Groups with random constraints converge to the leader's placement after faults and repairs.

To print the failing scenarios of more seeds, run this module with `python -m` and the arguments
FIRST_SEED COUNT.
"""

import sys
from collections.abc import Iterator
from random import Random

import pytest

from hamgr.placement.validate import find_errors
from tests.unit.engine.cluster import Cluster
from tests.unit.engine.leader.placement_checks import misplaced, revision
from tests.unit.engine.script_runner import ScriptRunner

pytestmark = pytest.mark.ci


CONVERGE, OBSERVE = "advance 10s", "advance 2s"
SEEDS = range(12)


def configuration(random: Random) -> str:
    """Return the `cluster` command for a random, valid configuration."""
    while True:
        command = "cluster " + " ".join(_options(random))
        script = ScriptRunner()
        script.run(command)
        assert script.cluster is not None
        if not find_errors(spec for spec in script.cluster.spec.groups):
            return command


def _options(random: Random) -> Iterator[str]:
    nodes, groups = (
        ["n1", "n2", "n3"][: random.choice((2, 3, 3))],
        "abcd"[: random.choice((2, 3, 4))],
    )
    yield f"nodes={max(3, len(nodes))} services=s:unit max_restarts=0 groups={','.join(groups)}"
    if len(nodes) < 3:
        yield "witness=n3"
    clone = random.choice(groups) if random.random() < 0.2 else ""
    if clone:
        yield f"clone={clone}"
    constraints: dict[str, list[str]] = {
        "anti_colocate_with": [],
        "colocate_with": [],
        "start_after": [],
    }
    for index, group in enumerate(groups):
        others = {
            kind: [other for other in groups[index + 1 :] if random.random() < share]
            for kind, share in (
                ("anti_colocate_with", 0.45),
                ("colocate_with", 0.2),
                ("start_after", 0.1),
            )
        }
        for kind, names in others.items():
            constraints[kind] += [f"{group}:{'.'.join(names)}"] if names else []
    yield from (f"{kind}={','.join(names)}" for kind, names in constraints.items() if names)
    if random.random() < 0.4:
        yield f"priority={random.choice(groups)}:10"
    non_clones = [group for group in groups if group != clone]
    if random.random() < 0.3:
        yield f"failback={random.choice(non_clones)}:1s prefer={random.choice(non_clones)}:n2"
    node_lists = [
        f"{group}:{'.'.join(random.sample(nodes, random.randint(2, len(nodes))))}"
        for group in groups
    ]
    yield f"order={','.join(node_lists)}"


def random_faults(random: Random, cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Yield random faults as (command that injects the fault, command that repairs it)."""
    for _ in range(random.choice((1, 1, 2))):
        spec = random.choice(cluster.spec.groups)
        node = random.choice(spec.nodes)
        yield random.choice(
            (
                (f"condition {node} {spec.name} carrier lost", f"condition {node} {spec.name}"),
                (f"detect {node} {spec.name} s stopped died", "request clear"),
                (f"request standby node={node}", f"request resume node={node}"),
                (f"attribute {node} #health-disk -50", f"attribute {node} #health-disk"),
                (
                    f"score {node} {spec.name} s {-1 if not spec.clone else 0}",
                    f"score {node} {spec.name} s 0",
                ),
                (f"crash {node}", f"boot {node}"),
            )
        )


def run_scenario(seed: int) -> tuple[list[str], list[str]]:
    """Run the seed's scenario, and return its commands and the problems found."""
    random, script = Random(seed), ScriptRunner()
    slow = random.choice((None, None, "action_latency 300ms stop", "action_latency 300ms start"))
    commands, problems = (
        [configuration(random), "advance 6s", *([slow] if slow else [])],
        list[str](),
    )
    for command in commands:
        script.run(command)
    cluster = script.cluster
    assert cluster is not None
    faults = list(random_faults(random, cluster))
    for phase in ([fault for fault, _ in faults], [repair for _, repair in faults]):
        for command in (*phase, CONVERGE):
            commands.append(command)
            script.run(command)
        problems += misplaced(cluster)
        before = revision(cluster)
        commands.append(OBSERVE)
        script.run(OBSERVE)
        if revision(cluster) != before:
            problems.append("the plan still changes")
        if problems:
            break
    return commands, problems


@pytest.mark.parametrize("seed", SEEDS)
def test_groups_converge_to_their_assignments(seed: int) -> None:
    commands, problems = run_scenario(seed)
    assert not problems, "\n".join((*commands, *problems))


def main() -> None:
    """Run a range of seeds and print the scenarios that fail."""
    first, count = map(int, sys.argv[1:])
    for seed in range(first, first + count):
        commands, problems = run_scenario(seed)
        if problems:
            sys.stdout.write("\n".join((f"# seed {seed}", *commands, *problems, "")) + "\n")


if __name__ == "__main__":
    main()
