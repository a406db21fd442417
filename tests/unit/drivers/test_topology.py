"""The cluster topology during link failures. Resource agents elect primaries based on it."""

import pytest

from hamgr.engine.inspect import cluster_topology
from tests.unit.engine.script_runner import ScriptRunner

pytestmark = pytest.mark.quick


def view_from(script: ScriptRunner, node: str) -> tuple[str, str]:
    """Return the online nodes and "PRIMARY / REPLICAS" as one node sees them."""
    cluster = script.cluster
    assert cluster is not None
    topology = cluster_topology(cluster.engines[node], cluster.now)
    replicas = topology.locate("crm", "pg")
    promoted, unpromoted = " ".join(replicas.promoted), " ".join(replicas.unpromoted)
    return " ".join(topology.online), f"{promoted} / {unpromoted}"


def play(*commands: str) -> ScriptRunner:
    """Run scenario script commands on a new cluster."""
    script = ScriptRunner()
    for command in commands:
        script.run(command)
    return script


@pytest.mark.ci
def test_broken_link_hides_neither_the_primary_nor_a_replica() -> None:
    """Regression: a replica that lagged by a minute was promoted.

    A replica that sees no primary raises its own score, and a primary that does not see a replica
    cannot lower it.
    """
    script = play("cluster services=pg:replica", "advance 5s", "cut n1 n2", "advance 60s")
    for node in ("n1", "n2", "n3"):
        assert view_from(script, node) == ("n1 n2 n3", "n1 / n2 n3")


def instances_from(script: ScriptRunner, node: str) -> dict[str, bool]:
    """Return whether the group is up on each node whose state `node` knows."""
    cluster = script.cluster
    instances = cluster_topology(cluster.engines[node], cluster.now).instances("crm")
    return {each.node: each.up for each in instances}


def test_clone_is_not_up_while_it_stops_and_unknown_until_its_agent_has_joined() -> None:
    script = play("cluster services=s:unit clone=crm", "advance 5s", "action_latency 10s stop")
    script.run("request standby node=n3")
    script.run("advance 1s")
    assert instances_from(script, "n1") == {"n1": True, "n2": True, "n3": False}
    for command in ("crash n2", "advance 1s", "zookeeper down", "boot n2", "advance 1s"):
        script.run(command)
    assert instances_from(script, "n1") == {"n1": True, "n3": False}


@pytest.mark.ci
def test_isolated_node_still_sees_the_primary() -> None:
    script = play("cluster services=pg:replica", "advance 5s", "isolate n2", "advance 60s")
    assert view_from(script, "n2")[1] == "n1 / n2 n3"


@pytest.mark.parametrize("without", ["", "zookeeper down"])
def test_dead_primary_disappears_before_its_successor_is_promoted(without: str) -> None:
    script = play(
        "cluster services=pg:replica",
        "advance 5s",
        *[without] if without else [],
        "action_latency 500ms promote",
        "cut n1 n2",
        "advance 1s",
        "crash n1",
        "advance 400ms",
    )
    for node in ("n2", "n3"):
        online, replicas = view_from(script, node)
        assert online == "n2 n3" and "n1" not in replicas


def test_unreachable_primary_disappears_after_a_switchover() -> None:
    script = play(
        "cluster services=pg:replica witness=n1",
        "advance 5s",
        "cut n2 n3",
        "advance 1s",
        "action_latency 500ms promote",
        "request switchover crm n3",
        "advance 300ms",
    )
    assert view_from(script, "n3") == ("n1 n2 n3", "n3 / n2")
