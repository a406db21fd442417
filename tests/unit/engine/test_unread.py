"""A node that is named in the very moment in which it loses ZooKeeper never reads that it is."""

from hamgr.model.records import PLAN
from hamgr.model.types import MILLISECOND, SECOND
from tests.unit.engine.cluster import NODES, SPEC, Cluster


def successor(cluster: Cluster) -> str:
    """Return whom the plan in ZooKeeper names."""
    grant = cluster.tree[PLAN][0].groups["crm"].successor
    return "" if grant is None else grant.node


def test_a_round_that_an_unread_plan_may_name_ends_and_another_node_gets_the_group() -> None:
    cluster = Cluster(SPEC)
    for node in NODES:
        cluster.boot(node)
    cluster.advance(4 * SECOND)
    cluster.crash("n2")
    cluster.advance(3 * SECOND)
    cluster.boot("n2")
    cluster.advance(3 * SECOND)
    cluster.crash("n3")
    while successor(cluster) == "n3":
        cluster.advance(MILLISECOND)
    cluster.disconnect("n2")
    cluster.advance(20 * MILLISECOND)
    assert successor(cluster) == "n2", "named before its heartbeat could tell"
    cluster.boot("n3")
    cluster.advance(SECOND)
    cluster.crash("n1")
    cluster.advance(8 * SECOND)
    assert cluster.engines["n3"].controller.groups["crm"].local.is_active
    assert not cluster.engines["n2"].controller.groups["crm"].local.is_active
