"""Heartbeat traffic in large clusters is constant per non-voter and linear per voter."""

import pytest

from tests.bench.scale import measure

pytestmark = pytest.mark.nightly

FEW, MANY = 16, 31


@pytest.fixture(scope="module")
def costs() -> dict[tuple[str, int], tuple[float, float]]:
    """Heartbeats sent and KiB of traffic per second, by kind of node and cluster size."""
    return {
        (kind, nodes): (sent, kib)
        for nodes in (FEW, MANY)
        for kind, sent, _, kib, _ in measure(nodes)
    }


def test_non_voter_traffic_does_not_grow_with_the_cluster(
    costs: dict[tuple[str, int], tuple[float, float]],
) -> None:
    (sent, kib), (sent_among_many, kib_among_many) = costs["worker", FEW], costs["worker", MANY]
    assert sent_among_many <= 1.05 * sent
    assert kib_among_many <= 1.05 * kib


def test_voter_traffic_grows_linearly_with_the_cluster(
    costs: dict[tuple[str, int], tuple[float, float]],
) -> None:
    per_peer = [
        tuple(cost / (nodes - 1) for cost in costs["voter", nodes]) for nodes in (FEW, MANY)
    ]
    assert all(many <= 1.2 * few for few, many in zip(*per_peer, strict=True)), per_peer
