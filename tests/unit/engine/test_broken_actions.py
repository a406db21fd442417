"""Each action of each service is broken for good, on the owner or its heir, and then is needed.

Judged by what really runs: clients are served all the same, unless the group cannot be taken down;
then a third node says why. Once the action is mended they are, and nobody has to ask for it.
"""

from collections.abc import Iterator
from itertools import product

import pytest

from hamgr.model.types import Role
from tests.unit.engine.cluster import Cluster
from tests.unit.engine.leader.test_random_placement import acting
from tests.unit.engine.test_scripts import SERVICE_KINDS, ScriptRunner

BALANCED = "groups=lb,crm clone=lb colocate_with=crm:lb omit=crm:a,crm:b"
FOLLOWED = "groups=db,crm colocate_with=crm:db start_after=crm:db omit=crm:a,db:b"
SHAPES = (
    ("unit", "unit", ""),
    ("replica", "unit", ""),
    ("full_hook", "replica", ""),
    ("unit", "unit", BALANCED),
    ("replica", "unit", FOLLOWED),
)
OCCASIONS = ("a", "b", "request switchover crm", "request standby node=n1", "crash n1")
"""The name of a service: it dies."""
SAMPLE = 17
"""One in so many runs with the fast tests: a prime, so that they are of all sorts."""


def cases() -> Iterator[tuple[str, str, str, str]]:
    for (a, b, more), node, occasion in product(SHAPES, ("n1", "n2"), OCCASIONS):
        for name, kind in (("a", a), ("b", b)) if occasion != f"crash {node}" else ():
            for action in (*SERVICE_KINDS[kind]["actions"], "monitor"):
                yield f"services=a:{a},b:{b} {more}", node, f"{action}:{name}", occasion


def is_served(cluster: Cluster) -> bool:
    """Tell whether the node with the address has all that clients need, and no other one does."""
    owners = [
        node
        for node, engine in cluster.engines.items()
        if engine.controller.groups["crm"].local.addresses == "present"
    ]
    places = [
        (group, acting(cluster, group.name, service))
        for group in cluster.spec.groups
        for service in group.services
    ]
    assert all(group.clone or len(nodes) <= 1 for group, nodes in places), "active twice"
    return len(owners) == 1 and all(owners[0] in nodes for _, nodes in places)


@pytest.mark.parametrize(
    ("file", "node", "broken", "occasion"),
    [
        pytest.param(*case, marks=pytest.mark.slow if number % SAMPLE else ())
        for number, case in enumerate(cases())
    ],
)
def test_clients_are_served_or_told_why(file: str, node: str, broken: str, occasion: str) -> None:
    story = ScriptRunner()
    for command in (f"cluster {file}", "advance 3s", f"fail {node} {broken} 9999"):
        story.run(command)
    cluster = story.cluster
    assert cluster is not None
    if occasion in ("a", "b"):
        cluster.roles |= {
            key: Role.STOPPED for key in cluster.roles if (key[0], key[2]) == (node, occasion)
        }
    else:
        story.run(occasion)
    told = story.run("advance 10s")
    if not is_served(cluster):
        action, name = broken.split(":")
        assert (node, action) == ("n1", "stop") and BALANCED not in file, "\n".join(told)
        assert f"{name} does not stop" in " ".join(
            line for group in cluster.spec.groups for line in story.run(f"explain n3 {group.name}")
        )
        story.run(f"fail {node} {broken} 0")
        told = story.run("advance 5s")
        assert is_served(cluster), "\n".join(told)
