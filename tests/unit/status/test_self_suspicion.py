"""The status of a node that a peer suspects, built from a running engine."""

import pytest

from hamgr.engine.inspect import snapshot
from hamgr.model.types import MILLISECOND, SECOND
from hamgr.status.model import ProblemCode
from tests.unit.engine.cluster import SPEC, Cluster, settled
from tests.unit.status import cluster as fixtures

pytestmark = pytest.mark.quick


def test_node_learns_from_heartbeats_that_it_is_suspected() -> None:
    cluster = settled(Cluster(SPEC))
    assert snapshot(cluster.engines["n2"], cluster.now).suspected_by == ()
    cluster.cuts.add(("n2", "n3"))
    cluster.advance(SECOND)
    cluster.cuts.clear()
    # The suspicion is visible from the time the link recovers until n2 refutes it.
    for _ in range(1000):
        cluster.advance(MILLISECOND)
        view = snapshot(cluster.engines["n2"], cluster.now)
        if view.suspected_by:
            break
    status = fixtures.from_agent(fixtures.status(view, spec=SPEC, addresses=()), {})
    assert status.nodes[1].suspected_by == ("n3",)
    assert ProblemCode.NODE_SUSPECTED in fixtures.codes(status)
