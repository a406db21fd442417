"""Heartbeats that were dropped: what `hamgr status` makes of an agent's counters."""

import pytest

from hamgr.cli import render
from hamgr.model.codec import DropReason
from hamgr.status import build
from hamgr.status.model import ProbeReply, ProbeResult
from tests.unit.status import cluster

FROM_N1 = {
    vip.address: ProbeResult(asked=True, answers=(ProbeReply(mac="02:00:00:00:00:01", node="n1"),))
    for vip in cluster.VIPS
}


def test_heartbeats_that_are_dropped_are_told_in_words_and_counted_in_json() -> None:
    counters = {
        "heartbeats": {"received": 9, "dropped.key": 700},
        "dropped_last_minute": {"key.n3": 120, "repeated.n1": 2, "mac.n1": 1, "source": 4},
    }
    cluster_status = build.status_from_agent(cluster.status(counters=counters), FROM_N1)
    assert [problem.text for problem in cluster_status.problems] == [
        "n3: 120 datagrams dropped by n2 in the last minute: signed with a key that n2 does not "
        "have"
    ]
    assert cluster_status.verdict == "degraded"
    assert cluster_status.notes == (
        "n1: 1 datagram dropped by n2 in the last minute: damaged, forged, or meant for another "
        "node",
        "n1: 2 datagrams dropped by n2 in the last minute: came again, or late, on the same ring: "
        "duplicated on the way, or replayed",
        "4 datagrams from addresses of no node dropped by n2 in the last minute",
    )
    assert all(f"\n{note}" in render.text(cluster_status) for note in cluster_status.notes)
    assert cluster_status.counters == counters


@pytest.mark.parametrize("drop", DropReason)
def test_every_reason_to_drop_has_words(drop: DropReason) -> None:
    lately = {"dropped_last_minute": {f"{drop.value}.n3": 7}}
    cluster_status = build.status_from_agent(cluster.status(counters=lately), FROM_N1)
    (line,) = [*[problem.text for problem in cluster_status.problems], *cluster_status.notes]
    assert line.startswith("n3: 7 datagrams dropped by n2 in the last minute: ")
    assert not line.endswith(f": {drop.value}")


def test_what_was_dropped_long_ago_is_not_told() -> None:
    old = {"heartbeats": {"dropped.key": 700}, "dropped_last_minute": {}}
    cluster_status = build.status_from_agent(cluster.status(counters=old), FROM_N1)
    assert (cluster_status.verdict, cluster_status.notes) == ("healthy", ())
