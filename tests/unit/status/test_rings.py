"""Failed heartbeat rings and partial connectivity."""

import pytest

from hamgr.model.types import MILLISECOND, SECOND
from hamgr.status.model import ProblemCode
from tests.unit.status import cluster
from tests.unit.status.cluster import codes, from_agent, peer, snapshot

pytestmark = pytest.mark.quick


RECENT, OLD = 31 * MILLISECOND, 42 * SECOND


@pytest.mark.parametrize(
    ("n1_rings", "n3_rings", "failure", "remedy"),
    [
        ((OLD, RECENT), (RECENT, RECENT), "from n1 on ring 1", "check links"),
        ((RECENT,), (RECENT, RECENT), "from n1 on ring 2", "check links"),
        ((RECENT, None), (RECENT, OLD), "from n1, n3 on ring 2", "check the link of n2"),
    ],
)
def test_failed_ring_to_a_reachable_node_is_a_problem(
    n1_rings: tuple[int, ...], n3_rings: tuple[int, ...], failure: str, remedy: str
) -> None:
    view = snapshot(peers=(peer("n1", rings_ago=n1_rings), peer("n3", rings_ago=n3_rings)))
    status = from_agent(cluster.status(view))
    assert (status.health, codes(status)) == ("degraded", [ProblemCode.RING_DOWN])
    assert failure in status.problems[0].text and remedy in status.problems[0].remedy


def test_holder_reachable_through_another_node_is_reported_as_a_link_failure() -> None:
    view = snapshot(
        peers=(peer("n1", last_seen_ago=OLD, reports=()), peer("n3", ackers=("n1", "n2")))
    )
    status = from_agent(cluster.status(view))
    assert (status.health, codes(status)) == ("degraded", [ProblemCode.LINK_DOWN])
    assert "n1 is unreachable from n2 but reachable from n3" in status.problems[0].text
