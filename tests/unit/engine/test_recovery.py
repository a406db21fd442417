"""The guards of a recovery, and how the other nodes react to it (rule 28)."""

import pytest
from msgspec.structs import replace

from hamgr.engine import inspect, recovery
from hamgr.model.events import HeartbeatReceived, RecordRead
from hamgr.model.heartbeat import GroupReport, Handshake
from hamgr.model.reasons import Code
from hamgr.model.records import EPOCHS_SKIPPED, PLAN, Recovery
from hamgr.model.types import SECOND, Maintenance
from tests.unit.engine.cluster import SPEC, Cluster, settled

pytestmark = pytest.mark.quick


LOST = ("n2", "n3")
ORDER = Recovery(node="n1", by="ann", since="today", down=LOST)
GROUP = SPEC.groups[0].name


def alone() -> Cluster:
    cluster = settled(Cluster(SPEC))
    for node in LOST:
        cluster.crash(node)
    cluster.disconnect("n1")
    cluster.advance(SECOND)
    return cluster


def refusal(cluster: Cluster, down=LOST, wait=recovery.QUIET_PERIOD, lost_at=0) -> Code | None:
    reason = inspect.check_recovery(cluster.engines["n1"], down, lost_at, cluster.now + wait)
    return reason and reason.code


def recovering(maintenance=None) -> Cluster:
    """Return a cluster in which n1 has restarted on the records of a recovery."""
    cluster = alone()
    records = inspect.recovery_records(cluster.engines["n1"], ORDER, maintenance or {})
    cluster.crash("n1")
    cluster.tree = {path: (record, 0) for path, record in records.items()}
    cluster.offline.discard("n1")
    cluster.boot("n1")
    return cluster


def is_active(cluster: Cluster, node: str) -> bool:
    return inspect.snapshot(cluster.engines[node], cluster.now).groups[0].epoch > 0


def test_start_needs_silence_from_zookeeper_and_from_every_confirmed_peer() -> None:
    cluster = settled(Cluster(SPEC))
    assert refusal(cluster, wait=0) is Code.RECOVERY_NOT_NEEDED
    cluster.disconnect("n1")
    cluster.advance(SECOND // 10)
    assert refusal(cluster, wait=0) is Code.NOT_DOWN
    cluster = alone()
    assert refusal(cluster, wait=0) is Code.RECOVERY_TOO_EARLY
    assert refusal(cluster, lost_at=cluster.now + SECOND) is Code.RECOVERY_TOO_EARLY
    assert refusal(cluster, down=("n2",)) is Code.REBUILD_UNREACHABLE
    assert refusal(cluster, down=(*LOST, "n9")) is Code.NO_SUCH_NODE
    assert refusal(cluster) is None


def test_survivor_starts_under_a_higher_epoch_and_keeps_its_lease() -> None:
    cluster = recovering()
    cluster.advance(5 * SECOND)
    snapshot = inspect.snapshot(cluster.engines["n1"], cluster.now)
    assert snapshot.lease == "online" and snapshot.groups[0].epoch > EPOCHS_SKIPPED


def test_group_in_maintenance_stays_in_maintenance() -> None:
    cluster = recovering({GROUP: 1})
    cluster.advance(3 * SECOND)
    assert cluster.tree[PLAN][0].groups[GROUP].maintenance is Maintenance.ON


@pytest.mark.parametrize("is_newer", [True, False])
def test_holder_stops_for_a_newer_recovery_only(is_newer: bool) -> None:
    cluster = settled(Cluster(SPEC))
    view = cluster.engines["n1"].view
    heartbeat = view.detector.peers["n3"].heartbeat
    revision = view.records.revision + (EPOCHS_SKIPPED if is_newer else -2)
    flagged = replace(
        heartbeat, recovering=True, revision=revision, sequence=heartbeat.sequence + 1
    )
    cluster.deliver("n1", HeartbeatReceived(heartbeat=flagged, ring=0))
    cluster.advance(SECOND // 5)
    assert is_active(cluster, "n1") is not is_newer
    assert cluster.saved_state["n1"][1] > revision, "a restart must not forget the recovery"


def test_survivor_waits_while_a_peer_may_run_the_group() -> None:
    heartbeat = settled(Cluster(SPEC)).engines["n1"].view.detector.peers["n2"].heartbeat
    cluster = recovering()
    cluster.advance(2 * SECOND)
    view = cluster.engines["n1"].view
    assert not recovery.must_delay_start(view, GROUP, cluster.now)
    running = (GroupReport(GROUP, 2, 0, True, True),)
    for number, (expired, groups, delays) in enumerate(
        [(False, (), True), (True, running, True), (True, (), False)], 1
    ):
        sent = replace(heartbeat, sequence=number, expired=expired, groups=groups, is_reply=False)
        recent = replace(sent, handshake=Handshake(view.incarnation, cluster.now))
        view.receive(recent, 0, cluster.now)
        assert recovery.must_delay_start(view, GROUP, cluster.now) is delays
        stored = {path: RecordRead(path=path, record=None, version=-1) for path in cluster.tree}
        assert bool(recovery.finish_refusal(view, stored, ("n3",), cluster.now)) is delays
