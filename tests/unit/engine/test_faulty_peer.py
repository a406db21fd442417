"""Implausible reports from a faulty peer that has the cluster key do no harm (rule 3.4)."""

from functools import partial

import pytest
from msgspec.structs import replace

from hamgr.engine.detector import FailureDetector
from hamgr.engine.inspect import snapshot
from hamgr.model.events import HeartbeatReceived
from hamgr.model.heartbeat import GroupReport, Handshake, Heartbeat, Relay
from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND, SECOND, LeaseId
from tests.support import heartbeats
from tests.unit.engine.cluster import SPEC, Cluster, settled

pytestmark = pytest.mark.quick


heartbeat = partial(
    heartbeats.heartbeat,
    sender="n3",
    cluster="c1",
    incarnation=9,
    sent=0,
    lease=Timing().lease,
    revision=0,
    voters=0,
)


def receive(cluster: Cluster, node: str, message: Heartbeat) -> None:
    """Deliver a heartbeat with the proof of recency that makes the node accept it."""
    engine = cluster.engines[node]
    recent = replace(message, handshake=Handshake(engine.incarnation, cluster.now))
    engine.handle(HeartbeatReceived(heartbeat=recent), cluster.now)


def test_reports_on_unknown_groups_and_nodes_are_not_forwarded() -> None:
    cluster = settled(Cluster(SPEC))
    bogus = heartbeat(
        groups=(GroupReport("erp", 7, 7, True, True),),
        epochs=(("x" * 1000, 1),),
        relays=(Relay("n9", 1, "crm", 1), Relay("n1", 1, "erp", 1)),
    )
    receive(cluster, "n1", bogus)
    cluster.advance(SECOND)
    current = cluster.engines["n1"].heartbeats.own(cluster.now)
    assert current.epochs == ()
    assert current.relays == ()
    assert [report.group for report in current.groups] == ["crm"]


def test_implausibly_high_epoch_does_not_stop_the_holder() -> None:
    cluster = settled(Cluster(SPEC))
    bogus = heartbeat(groups=(GroupReport("crm", 2**61, 0, True, True),), epochs=(("crm", 2**61),))
    receive(cluster, "n1", bogus)
    cluster.advance(SECOND)
    view = snapshot(cluster.engines["n1"], cluster.now).groups[0]
    assert (view.phase, view.epoch) == ("active", 1)


def test_rule_8_generation_learned_from_a_reply_gets_a_full_timeout() -> None:
    timing = Timing()
    detector = FailureDetector("n1", 1, ("n3",), timing, 0)
    detector.receive(heartbeat(incarnation=1), 0, 0)
    assert [suspicion.lease_id for suspicion in detector.suspect_unreachable(SECOND)] == [
        LeaseId(1, 1)
    ]
    detector.receive(heartbeat(incarnation=1, generation=2, sequence=2, is_reply=True), 0, SECOND)
    assert detector.suspect_unreachable(SECOND) == []
    assert detector.suspect_unreachable(SECOND + timing.failure_timeout - MILLISECOND) == []
    assert [
        suspicion.lease_id
        for suspicion in detector.suspect_unreachable(SECOND + timing.failure_timeout)
    ] == [LeaseId(1, 2)]


def test_incomplete_payloads_do_not_accumulate() -> None:
    cluster = settled(Cluster(SPEC))
    for number in range(1, 500):
        fragment = heartbeat(
            sequence=number,
            fragment=0,
            fragment_count=2,
            payload_id=number,
            groups=(GroupReport(f"g{number}", 0, 0, True, True),),
        )
        receive(cluster, "n1", fragment)
    current = cluster.engines["n1"].view.detector.peers["n3"].heartbeat
    assert current is not None and len(current.groups) == 1


def test_implausible_epoch_received_before_the_first_plan_is_discarded() -> None:
    cluster = settled(Cluster(SPEC))
    cluster.crash("n2")
    cluster.advance(SECOND)
    cluster.offline.add("n2")
    cluster.boot("n2")
    bogus = heartbeat(groups=(GroupReport("crm", 2**61, 0, True, True),))
    receive(cluster, "n2", bogus)
    cluster.connect("n2")
    cluster.advance(5 * SECOND)
    assert cluster.engines["n2"].view.groups.epochs["crm"] < 2**20
    ackers = cluster.engines["n1"].lease_manager.lease.ackers(cluster.now)
    assert "n2" in ackers, "n2 acks the holder again"
