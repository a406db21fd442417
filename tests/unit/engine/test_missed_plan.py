"""A node loses ZooKeeper just as the plan names it successor, and never reads the grant."""

import pytest

from hamgr.model.records import PLAN
from hamgr.model.types import MILLISECOND, SECOND
from tests.unit.engine.cluster import NODES, SPEC, Cluster

pytestmark = pytest.mark.quick


def successor(cluster: Cluster) -> str:
    """Return the successor in ZooKeeper's copy of the plan, or an empty string."""
    grant = cluster.tree[PLAN][0].groups["crm"].successor
    return "" if grant is None else grant.node


def test_rule_18_node_that_missed_a_plan_ends_its_generation_so_another_can_take_over() -> None:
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
    assert successor(cluster) == "n2", "the leader named n2 before it learned of the outage"
    cluster.boot("n3")
    cluster.advance(SECOND)
    cluster.crash("n1")
    cluster.advance(8 * SECOND)
    assert cluster.engines["n3"].controller.groups["crm"].local.is_active
    assert not cluster.engines["n2"].controller.groups["crm"].local.is_active
