"""Random groups that are tied to each other, and what keeps them from nodes: each comes to where
the leader says that it shall be, and then nothing moves any more.

    python -m tests.unit.engine.leader.test_random_places FIRST COUNT     prints the stories that end otherwise
"""

import sys
from collections.abc import Iterator
from random import Random

import pytest

from hamgr.engine.inspect import explain_group
from hamgr.model.records import PLAN, Plan
from hamgr.model.spec import ServiceSpec
from hamgr.model.types import Role
from hamgr.placement.validate import find_errors
from tests.unit.engine.cluster import Cluster
from tests.unit.engine.test_scripts import Story

AFFLICTED, CALM = "advance 10s", "advance 2s"
SEEDS = range(12)


def configuration(random: Random) -> str:
    """Return a file that a node would take, as the command that makes its cluster."""
    while True:
        command = "cluster " + " ".join(_options(random))
        story = Story()
        story.run(command)
        assert story.cluster is not None
        if not find_errors(spec for spec in story.cluster.spec.groups):
            return command


def _options(random: Random) -> Iterator[str]:
    nodes, groups = (
        ["n1", "n2", "n3"][: random.choice((2, 3, 3))],
        "abcd"[: random.choice((2, 3, 4))],
    )
    yield f"nodes={max(3, len(nodes))} services=s:unit restarts=0 groups={','.join(groups)}"
    if len(nodes) < 3:
        yield "witness=n3"
    everywhere = random.choice(groups) if random.random() < 0.2 else ""
    if everywhere:
        yield f"everywhere={everywhere}"
    ties: dict[str, list[str]] = {"apart": [], "beside": [], "requires": []}
    for at, one in enumerate(groups):
        others = {
            kind: [other for other in groups[at + 1 :] if random.random() < share]
            for kind, share in (
                ("anti_colocate_with", 0.45),
                ("colocate_with", 0.2),
                ("start_after", 0.1),
            )
        }
        for kind, found in others.items():
            ties[kind] += [f"{one}:{'.'.join(found)}"] if found else []
    yield from (f"{kind}={','.join(found)}" for kind, found in ties.items() if found)
    if random.random() < 0.4:
        yield f"priority={random.choice(groups)}:10"
    single = [one for one in groups if one != everywhere]
    if random.random() < 0.3:
        yield f"failback={random.choice(single)}:1s prefer={random.choice(single)}:n2"
    able = [
        f"{one}:{'.'.join(random.sample(nodes, random.randint(2, len(nodes))))}" for one in groups
    ]
    yield f"order={','.join(able)}"


def afflictions(random: Random, cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Return what befalls some groups and nodes, each with what mends it."""
    for _ in range(random.choice((1, 1, 2))):
        spec = random.choice(cluster.spec.groups)
        node = random.choice(spec.nodes)
        yield random.choice(
            (
                (f"condition {node} {spec.name} carrier lost", f"condition {node} {spec.name}"),
                (f"noticed {node} {spec.name} s stopped died", "request clear"),
                (f"request standby node={node}", f"request resume node={node}"),
                (f"attribute {node} #health-disk -50", f"attribute {node} #health-disk"),
                (
                    f"score {node} {spec.name} s {-1 if not spec.clone else 0}",
                    f"score {node} {spec.name} s 0",
                ),
                (f"crash {node}", f"boot {node}"),
            )
        )


def misplaced(cluster: Cluster) -> Iterator[str]:
    """Say which groups are not where the leader says that they shall be."""
    leader = next((one for one in cluster.engines.values() if one.leadership.is_leader), None)
    for spec in cluster.spec.groups if leader is not None else ():
        decision = explain_group(leader, spec.name, "", cluster.now).decision
        assert decision is not None
        if decision.clone and decision.candidates[0].ban is not None:
            continue  # where it failed everywhere, it waits until that has aged
        there = acting(cluster, spec.name, spec.services[0])
        if set(there) != set(decision.assignment.nodes) and not (
            decision.assignment.wait_reason and not there
        ):
            yield (
                f"{spec.name} is on {' '.join(there) or 'no node'}, and shall be on "
                f"{' '.join(decision.assignment.nodes) or 'none'}"
            )


def acting(cluster: Cluster, group: str, service: ServiceSpec) -> list[str]:
    """Return the nodes on which a service does what only an owner of its group does."""
    rests = Role.STARTED if "promote" in service.actions else Role.STOPPED
    return [
        node
        for node in sorted(cluster.engines)
        if cluster.roles.get((node, group, service.name), Role.STOPPED) > rests
    ]


def story(seed: int) -> tuple[list[str], list[str]]:
    """Play one; return its commands, and what is wrong."""
    random, played = Random(seed), Story()
    slow = random.choice((None, None, "actions 300ms stop", "actions 300ms start"))
    commands, wrong = [configuration(random), "advance 6s", *([slow] if slow else [])], list[str]()
    for command in commands:
        played.run(command)
    cluster = played.cluster
    assert cluster is not None
    found = list(afflictions(random, cluster))
    for phase in ([one for one, _ in found], [one for _, one in found]):
        for command in (*phase, AFFLICTED):
            commands.append(command)
            played.run(command)
        wrong += misplaced(cluster)
        before = revision(cluster)
        commands.append(CALM)
        played.run(CALM)
        if revision(cluster) != before:
            wrong.append("the plan still changes")
        if wrong:
            break
    return commands, wrong


def revision(cluster: Cluster) -> int:
    plan = cluster.tree[PLAN][0]
    assert isinstance(plan, Plan)
    return plan.revision


@pytest.mark.parametrize("seed", SEEDS)
def test_every_group_comes_to_its_place(seed: int) -> None:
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
