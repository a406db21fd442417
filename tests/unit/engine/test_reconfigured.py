"""Applies random sequences of configurations to some or all nodes.

The engine must never raise, and no group may be active twice. Once all nodes have the same
configuration, exactly its groups and services must run.
"""

import random

import pytest

from hamgr.engine.inspect import snapshot
from hamgr.model.records import Request
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec, ServiceSpec
from hamgr.model.types import MILLISECOND, SECOND
from tests.unit.engine.cluster import Cluster, settled

pytestmark = pytest.mark.quick


NODES = ("n1", "n2", "n3", "n4")
GROUPS = ("crm", "web", "app")
SERVICES = ("db", "queue", "web")


def random_config(rng: random.Random) -> ClusterSpec:
    witness = rng.choice((*NODES, "", "", ""))
    candidates = [name for name in NODES if name != witness]
    groups = []
    for name in rng.sample(GROUPS, rng.randint(0, len(GROUPS))):
        services = tuple(
            ServiceSpec(
                name=service,
                monitor_interval=rng.choice((0, 100, 700)) * MILLISECOND,
                max_restarts=rng.randint(0, 3),
            )
            for service in rng.sample(SERVICES, rng.randint(0, len(SERVICES)))
        )
        groups.append(
            GroupSpec(
                name=name,
                nodes=tuple(rng.sample(candidates, rng.randint(1, len(candidates)))),
                services=services,
                has_addresses=rng.random() < 0.7,
                stop_within=rng.choice((0, 0, 300)) * MILLISECOND,
            )
        )
    return ClusterSpec(
        name="t",
        groups=tuple(groups),
        nodes=tuple(
            NodeSpec(name=name, voter=name != "n4", witness=name == witness) for name in NODES
        ),
    )


def inject_fault(cluster: Cluster, rng: random.Random, step: int) -> None:
    """Inject one random failure or request, or change the latency of actions."""
    node = rng.choice(NODES)
    match rng.randint(0, 5):
        case 0:
            cluster.failing[
                node, rng.choice(("promote", "demote", "monitor", "add_vips", "remove_vips"))
            ] = rng.randint(1, 3)
        case 1 if len(cluster.engines) == len(NODES):
            cluster.crash(node)
        case 2:
            for name in NODES:
                if name not in cluster.engines:
                    cluster.boot(name)
        case 3:
            cluster.submit(
                Request(id=f"r{step}", kind="switchover", group=rng.choice(GROUPS), node=node)
            )
        case _:
            cluster.action_latency = rng.choice((5, 50, 400)) * MILLISECOND


def active(cluster: Cluster) -> dict[str, list[str]]:
    nodes_by_group: dict[str, list[str]] = {}
    for node, engine in sorted(cluster.engines.items()):
        for view in snapshot(engine, cluster.now).groups:
            if view.phase != "inactive":
                nodes_by_group.setdefault(view.name, []).append(node)
    return nodes_by_group


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(10))
def test_any_configuration_may_follow_any_other(seed: int) -> None:
    rng = random.Random(seed)
    cluster = settled(Cluster(random_config(rng)))
    for step in range(12):
        cluster.configure(random_config(rng), [name for name in NODES if rng.random() < 0.7])
        inject_fault(cluster, rng, step)
        for _ in range(rng.randint(1, 30)):
            cluster.advance(50 * MILLISECOND)
            assert all(len(nodes) == 1 for nodes in active(cluster).values()), active(cluster)
    cluster.failing.clear()
    cluster.action_latency = 5 * MILLISECOND
    spec = random_config(rng)
    for name in NODES:
        if name not in cluster.engines:
            cluster.boot(name)
    cluster.configure(spec, NODES)
    # Wait out the restart window of one minute, during which failed nodes are ineligible.
    cluster.advance(70 * SECOND)
    nodes_by_group = active(cluster)
    assert sorted(nodes_by_group) == sorted(group.name for group in spec.groups)
    for group in spec.groups:
        (node,) = nodes_by_group[group.name]
        (view,) = [
            view
            for view in snapshot(cluster.engines[node], cluster.now).groups
            if view.name == group.name
        ]
        assert node in group.nodes and view.phase == "active"
        assert [(service.name, service.state) for service in view.services] == [
            (service.name, "promoted") for service in group.services
        ]
