"""Breaks each action of each service on the holder or the successor, then makes it necessary.

The test looks at what really runs. Clients must still be served, unless the group cannot be
stopped. In that case a third node must explain the outage, and the group must recover without an
operator once the action works again.
"""

from collections.abc import Iterator
from itertools import product

import pytest

from hamgr.model.types import Role
from tests.unit.engine.cluster import Cluster
from tests.unit.engine.leader.placement_checks import acting
from tests.unit.engine.script_runner import SERVICE_KINDS, ScriptRunner

pytestmark = pytest.mark.ci


WITH_BALANCER = "groups=lb,crm clone=lb colocate_with=crm:lb omit=crm:a,crm:b"
WITH_DATABASE = "groups=db,crm colocate_with=crm:db start_after=crm:db omit=crm:a,db:b"
LAYOUTS = (
    ("unit", "unit", ""),
    ("replica", "unit", ""),
    ("full_hook", "replica", ""),
    ("unit", "unit", WITH_BALANCER),
    ("replica", "unit", WITH_DATABASE),
)
"""The kinds of services a and b, and further arguments of the `cluster` command."""
TRIGGERS = ("a", "b", "request switchover crm", "request standby node=n1", "crash n1")
"""Script commands, or the name of a service that crashes."""
SAMPLE = 17
"""Every 17th case runs with the fast tests. A prime number gives a mix of all parameters."""


def cases() -> Iterator[tuple[str, str, str, str]]:
    for (a, b, options), node, trigger in product(LAYOUTS, ("n1", "n2"), TRIGGERS):
        if trigger == f"crash {node}":
            continue
        for name, kind in (("a", a), ("b", b)):
            for action in (*SERVICE_KINDS[kind]["actions"], "monitor"):
                yield f"services=a:{a},b:{b} {options}", node, f"{action}:{name}", trigger


def is_served(cluster: Cluster) -> bool:
    """Return whether exactly one node has the VIPs, and that node runs all services."""
    holders = [
        node
        for node, engine in cluster.engines.items()
        if engine.controller.groups["crm"].local.addresses == "present"
    ]
    locations = [
        (group, acting(cluster, group.name, service))
        for group in cluster.spec.groups
        for service in group.services
    ]
    assert all(group.clone or len(nodes) <= 1 for group, nodes in locations), "active twice"
    return len(holders) == 1 and all(holders[0] in nodes for _, nodes in locations)


@pytest.mark.parametrize(
    ("config", "node", "broken", "trigger"),
    [
        pytest.param(*case, marks=pytest.mark.nightly if number % SAMPLE else ())
        for number, case in enumerate(cases())
    ],
)
def test_group_is_served_or_outage_is_explained(
    config: str, node: str, broken: str, trigger: str
) -> None:
    runner = ScriptRunner()
    for command in (f"cluster {config}", "advance 3s", f"fail {node} {broken} 9999"):
        runner.run(command)
    cluster = runner.cluster
    assert cluster is not None
    if trigger in ("a", "b"):
        cluster.roles |= {
            key: Role.STOPPED for key in cluster.roles if (key[0], key[2]) == (node, trigger)
        }
    else:
        runner.run(trigger)
    output = runner.run("advance 10s")
    if not is_served(cluster):
        action, name = broken.split(":")
        assert (node, action) == ("n1", "stop") and WITH_BALANCER not in config, "\n".join(output)
        assert f"service {name} failed to stop" in " ".join(
            line for group in cluster.spec.groups for line in runner.run(f"explain n3 {group.name}")
        )
        runner.run(f"fail {node} {broken} 0")
        output = runner.run("advance 5s")
        assert is_served(cluster), "\n".join(output)
