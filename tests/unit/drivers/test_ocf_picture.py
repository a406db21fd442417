"""What resource agents are told of a cluster whose links are cut: they elect primaries by it."""

import pytest

from hamgr.engine.inspect import cluster_topology
from tests.unit.engine.test_scripts import ScriptRunner


def told(story: ScriptRunner, node: str) -> tuple[str, str]:
    """Return what the agents of a node are told of its database."""
    cluster = story.cluster
    assert cluster is not None
    peers = cluster_topology(cluster.engines[node], cluster.now)
    replicas = peers.locate("crm", "pg")
    promoted, resting = " ".join(replicas.promoted), " ".join(replicas.unpromoted)
    return " ".join(peers.online), f"{promoted} / {resting}"


def play(*commands: str) -> ScriptRunner:
    """Play these commands."""
    story = ScriptRunner()
    for command in commands:
        story.run(command)
    return story


def test_a_cut_link_hides_neither_the_primary_nor_a_replica() -> None:
    """Who sees no primary gives itself the score to be one, and who sees no replica does not take
    its score back (bug: a replica that was a minute behind was promoted)."""
    story = play("cluster services=pg:replica", "advance 5s", "cut n1 n2", "advance 60s")
    for node in ("n1", "n2", "n3"):
        assert told(story, node) == ("n1 n2 n3", "n1 / n2 n3")


def test_a_node_that_is_cut_off_elects_nobody() -> None:
    story = play("cluster services=pg:replica", "advance 5s", "isolate n2", "advance 60s")
    assert told(story, "n2")[1] == "n1 / n2 n3"


@pytest.mark.parametrize("without", ["", "zookeeper down"])
def test_a_primary_that_is_dead_is_gone_before_its_heir_is_promoted(without: str) -> None:
    story = play(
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
        online, replicas = told(story, node)
        assert online == "n2 n3" and "n1" not in replicas


def test_nor_is_one_left_that_has_handed_over_out_of_hearing() -> None:
    story = play(
        "cluster services=pg:replica witness=n1",
        "advance 5s",
        "cut n2 n3",
        "advance 1s",
        "action_latency 500ms promote",
        "request switchover crm n3",
        "advance 300ms",
    )
    assert told(story, "n3") == ("n1 n2 n3", "n3 / n2")
