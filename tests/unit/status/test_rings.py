"""What `hamgr status` says of a ring that is dark, and of what cannot be told without it."""

import pytest

from hamgr.engine.inspect import PeerView
from hamgr.model.types import MILLISECOND, SECOND
from hamgr.status import build
from hamgr.status.model import ClusterStatus, ProbeReply, ProbeResult
from tests.unit.status import cluster
from tests.unit.status.cluster import peer, snapshot

N1 = ProbeReply(mac="02:00:00:00:00:01", node="n1")
FROM_N1 = {
    vip.address: ProbeResult(asked=True, mac=N1.mac, node="n1", answers=(N1,))
    for vip in cluster.VIPS
}
SOON, LONG_AGO = 31 * MILLISECOND, 42 * SECOND


@pytest.mark.parametrize(
    "rings, other, told",
    [
        ((LONG_AGO, SOON), (SOON, SOON), "nothing is heard on ring 1 of n1, which is up: look at"),
        ((SOON,), (SOON, SOON), "nothing is heard on ring 2 of n1, which is up: look at"),
        (
            (SOON, None),
            (SOON, LONG_AGO),
            "nothing is heard on ring 2 of n1 and n3, which are up: look at the link of n2 itself, ",
        ),
    ],
)
def test_a_ring_on_which_a_node_that_is_up_is_silent_is_a_problem(
    rings: tuple[int, ...], other: tuple[int, ...], told: str
) -> None:
    view = snapshot(peers=(peer("n1", rings_ago=rings), peer("n3", rings_ago=other)))
    cluster_status = build.status_from_agent(cluster.status(view), FROM_N1)
    assert cluster_status.verdict == "degraded"
    assert [one.text.startswith(told) for one in cluster_status.problems] == [True]


def test_a_node_that_hears_nobody_in_the_network_of_a_vip_cannot_tell_who_has_it() -> None:
    cut = {"rings_ago": (LONG_AGO, SOON)}
    vips = FROM_N1 | {"10.0.0.100/24": ProbeResult(asked=True)}

    def asked(*peers: PeerView) -> ClusterStatus:
        return build.status_from_agent(cluster.status(snapshot(peers=peers)), vips)

    cluster_status = asked(peer("n1", **cut), peer("n3", **cut))
    assert cluster_status.verdict == "degraded"
    assert cluster_status.problems[0].text == (
        "nobody knows who answers for 10.0.0.100/24: cannot tell from n2, which hears nobody on "
        "ring 1, in that network"
    )
    # The witness is heard there, so it is the owner that nobody reaches.
    assert asked(peer("n1", **cut), peer("n3")).verdict == "failed"
    assert asked(peer("n1"), peer("n3")).verdict == "failed"


def test_a_node_that_another_one_hears_is_not_called_down_nor_what_it_runs() -> None:
    view = snapshot(
        peers=(peer("n1", last_seen_ago=LONG_AGO, reports=()), peer("n3", ackers=("n1", "n2")))
    )
    cluster_status = build.status_from_agent(cluster.status(view), FROM_N1)
    assert (cluster_status.verdict, [one.text for one in cluster_status.problems]) == (
        "degraded",
        ["n1 is not heard from n2, and n3 hears it: look at the links between them"],
    )
