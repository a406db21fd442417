"""Failed heartbeat rings and partial connectivity."""

import pytest

from hamgr.model.snapshot import PeerView
from hamgr.model.types import MILLISECOND, SECOND
from hamgr.status.model import ClusterStatus, ProbeResult, ProblemCode
from tests.unit.status import cluster
from tests.unit.status.cluster import N1_REPLIES, codes, from_agent, peer, snapshot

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
    assert failure in status.problems[0].text and remedy in status.problems[0].text


def test_unanswered_probe_is_inconclusive_if_the_local_link_is_down() -> None:
    ring_1_down = {"rings_ago": (OLD, RECENT)}
    probes = N1_REPLIES | {"10.0.0.100/24": ProbeResult(sent=True)}

    def status_with(*peers: PeerView) -> ClusterStatus:
        return from_agent(cluster.status(snapshot(peers=peers)), probes)

    status = status_with(peer("n1", **ring_1_down), peer("n3", **ring_1_down))
    assert (status.health, codes(status)[0]) == ("degraded", ProblemCode.VIP_PROBE_FAILED)
    assert "n2 receives no heartbeats on ring 1" in status.problems[0].text
    # The witness is reachable on ring 1, so the fault must be at the holder.
    assert status_with(peer("n1", **ring_1_down), peer("n3")).health == "failed"
    assert status_with(peer("n1"), peer("n3")).health == "failed"


def test_holder_reachable_through_another_node_is_reported_as_a_link_failure() -> None:
    view = snapshot(
        peers=(peer("n1", last_seen_ago=OLD, reports=()), peer("n3", ackers=("n1", "n2")))
    )
    status = from_agent(cluster.status(view))
    assert (status.health, codes(status)) == ("degraded", [ProblemCode.LINK_DOWN])
    assert "n1 is unreachable from n2 but reachable from n3" in status.problems[0].text
