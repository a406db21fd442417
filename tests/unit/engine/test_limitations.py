"""Documented faults of the engine. Each test states the correct behaviour."""

import pytest
from msgspec.structs import replace

from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.types import MILLISECOND, SECOND
from tests.support.limitations import expect, known_limitation
from tests.unit.engine.cluster import NODES, SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick


@known_limitation("L50")
def test_frozen_node_does_not_start_a_group_whose_prerequisite_has_failed() -> None:
    service = ServiceSpec(name="s", actions=("start", "stop"))
    database = GroupSpec(name="db", nodes=("n1",), services=(service,))
    application = GroupSpec(name="app", nodes=("n2",), start_after=("db",))
    cluster = Cluster(replace(SPEC, groups=(application, database)))
    cluster.action_latency = 400 * MILLISECOND
    for node in NODES:
        cluster.boot(node)
    cluster.advance(700 * MILLISECOND)
    cluster.stall("n2", 1400 * MILLISECOND)
    cluster.advance(200 * MILLISECOND)
    assert cluster.engines["n1"].controller.groups["db"].local.is_up()
    assert "app" not in cluster.armed["n2"]
    cluster.crash("n1")
    cluster.advance(1210 * MILLISECOND)
    expect("app" not in cluster.armed["n2"], "the group waits for its prerequisite")


@known_limitation("S3")
def test_exact_copy_does_not_replace_the_fencing_of_a_holder_that_cannot_stop() -> None:
    group = replace(SPEC.groups[0], fencing_required=True, stop_within=SECOND)
    cluster = settled(Cluster(replace(SPEC, groups=(group,))))
    assert active(cluster) == ["n1"]
    cluster.failing["n1", "remove_vips"] = 99
    cluster.cuts |= {link for node in NODES for link in (("n1", node), (node, "n1"))}
    cluster.disconnect("n1")
    cluster.advance(2 * SECOND)
    assert "n2" not in active(cluster)
    cluster.hardware["copy"] = "n1"
    cluster.duplicate("n1", "copy", cluster.incarnations["n1"])
    cluster.advance(2 * SECOND)
    expect("n2" not in active(cluster), "the successor waits until the original is fenced")
