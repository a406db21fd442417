"""Local state that disagrees with ZooKeeper: an empty or slow disk, or an old configuration."""

import pytest
from msgspec.structs import replace

from hamgr.engine.engine import Engine
from hamgr.engine.inspect import snapshot
from hamgr.engine.leader.requests import REQUEST_TIMEOUT
from hamgr.model.effects import Effect, Log, SaveMaintenance
from hamgr.model.events import MaintenanceSaved, RecordRead, Tick, ZooKeeperChanged
from hamgr.model.reasons import Code
from hamgr.model.records import (
    LEADER,
    PLAN,
    REQUESTS,
    ROOT,
    Grant,
    GroupPlan,
    Leader,
    MemberRecord,
    Plan,
    Record,
    Request,
    Root,
    Voters,
    member_path,
)
from hamgr.model.timing import Timing, min_failure_timeout
from hamgr.model.types import (
    MICROSECOND,
    MILLISECOND,
    SECOND,
    Duration,
    Instant,
    MemberState,
    RequestState,
)
from tests.unit.engine.cluster import NODES, SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick


@pytest.mark.ci
def test_node_with_empty_disk_does_not_create_second_cluster() -> None:
    """ZooKeeper's data is lost, and a node restarts without saved state (rule 25)."""
    cluster = settled(Cluster(SPEC))
    assert active(cluster) == ["n1"]
    cluster.crash("n3")
    for path in list(cluster.tree):
        del cluster.tree[path]
        cluster.publish(path)
    cluster.saved_state.pop("n3")
    cluster.advance(SECOND)
    cluster.boot("n3")
    cluster.advance(10 * SECOND)
    assert active(cluster) == ["n1"]
    assert not cluster.tree, "only a rebuild by an operator may write to ZooKeeper"


class SlowDisk(Cluster):
    """A cluster in which saving the maintenance record takes `disk_latency`."""

    disk_latency: Duration = SECOND

    def _carry_out(self, node: str, engine: Engine, effect: Effect) -> None:
        if not isinstance(effect, SaveMaintenance):
            super()._carry_out(node, engine, effect)
            return
        self.saved_maintenance[node].pop(effect.group, None)
        if effect.on:
            self.saved_maintenance[node][effect.group] = effect.epoch
        saved = MaintenanceSaved(group=effect.group, on=effect.on)
        self.after(self.disk_latency, lambda: self._deliver_to(engine, node, saved))


@pytest.mark.ci
def test_maintenance_record_is_erased_if_lease_expires_while_saving() -> None:
    """The group has stopped in the meantime, so a later agent must not adopt it (rule 22)."""
    cluster = settled(SlowDisk(SPEC))
    cluster.submit(Request(id="r1", kind="maintenance-on"))
    cluster.advance(100 * MILLISECOND)
    assert cluster.saved_maintenance["n1"] == {"crm": 1}
    cluster.cuts |= {("n2", "n1"), ("n3", "n1")}
    cluster.advance(400 * MILLISECOND)
    assert active(cluster) == []
    cluster.cuts.clear()
    cluster.advance(3 * SECOND)
    assert cluster.saved_maintenance["n1"] == {}


@pytest.mark.parametrize("earlier", [(), ("maintenance-on", "maintenance-off")])
def test_agent_may_stop_as_soon_as_maintenance_is_confirmed(earlier: tuple[str, ...]) -> None:
    """The holder is still writing its record, or erasing that of an earlier maintenance."""
    cluster = settled(SlowDisk(SPEC))
    for number, kind in enumerate(earlier):
        cluster.advance(2 * SECOND)
        cluster.submit(Request(id=f"r{number}", kind=kind))
    cluster.advance(500 * MILLISECOND)
    cluster.submit(Request(id="r9", kind="maintenance-on"))
    cluster.advance(10 * MILLISECOND)
    while _request_state(cluster, "r9") == RequestState.OPEN:
        cluster.advance(10 * MILLISECOND)
    assert _request_state(cluster, "r9") == RequestState.DONE
    group = cluster.engines["n1"].controller.groups["crm"]
    cluster.stop("n1")
    cluster.advance(5 * SECOND)
    assert group.local.is_up()
    assert cluster.saved_maintenance["n1"] == {"crm": 1}


@pytest.mark.ci
def test_maintenance_is_refused_and_gets_no_successor_while_the_disk_hangs() -> None:
    """The holder disarms its deadman when the write ends, however late that is."""
    cluster = SlowDisk(SPEC)
    cluster.disk_latency = REQUEST_TIMEOUT + 5 * SECOND
    settled(cluster).submit(Request(id="r1", kind="maintenance-on"))
    cluster.advance(REQUEST_TIMEOUT + 2 * SECOND)
    assert _request_state(cluster, "r1") == RequestState.REFUSED
    assert cluster.engines["n1"].view.planned["crm"].successor is None
    cluster.disk_latency = MILLISECOND
    cluster.advance(5 * SECOND)
    assert cluster.engines["n1"].view.planned["crm"].successor is not None
    assert active(cluster) == ["n1"]


def _request_state(cluster: Cluster, name: str) -> str:
    request = cluster.tree[f"{REQUESTS}/{name}"][0]
    assert isinstance(request, Request)
    return request.state


@pytest.mark.parametrize("members_first", (True, False))
def test_voter_with_old_configuration_uses_timing_from_plan(members_first: bool) -> None:
    """A peer that the voter has never seen may already use the longer lease (rule 24)."""
    times = Timing(
        interval=200 * MILLISECOND,
        lease=560 * MILLISECOND,
        failure_timeout=700 * MILLISECOND,
        lease_ttl=4 * SECOND,
    )
    holder = Grant(node="n1", incarnation=1, generation=1, epoch=1)
    plan: tuple[str, Record] = (
        PLAN,
        Plan(
            revision=5,
            by="n1",
            times=times,
            voters=Voters(number=1, names=NODES),
            groups={"crm": GroupPlan(holder=holder, max_epoch=1)},
        ),
    )
    members: list[tuple[str, Record]] = [
        (
            member_path(node),
            MemberRecord(incarnation=1, generation=1, state=MemberState.ONLINE, by=node),
        )
        for node in NODES
    ]
    engine = Engine(SPEC, "n3", 2, 0)
    engine.handle(Tick(), 0)
    engine.handle(ZooKeeperChanged(connected=True), 0)
    first: list[tuple[str, Record]] = [
        (ROOT, Root(cluster_id="c1")),
        (LEADER, Leader(term=1, node="n1", incarnation=1)),
    ]
    for path, record in [*first, *([*members, plan] if members_first else [plan, *members])]:
        engine.handle(RecordRead(path=path, record=record, version=3), MILLISECOND)
    assert _suspected_at(engine, "n1") >= min_failure_timeout(times.lease)


def _suspected_at(engine: Engine, node: str) -> Instant:
    now = MILLISECOND
    while now < 10 * SECOND:
        now = engine.deadline()
        for effect in engine.handle(Tick(), now):
            if (
                isinstance(effect, Log)
                and effect.reason.code is Code.SUSPECTED
                and (effect.reason.facts["peer"] == node)
            ):
                return now
    raise AssertionError(f"{node} was never suspected")


def test_data_of_another_cluster_is_treated_like_zookeeper_outage() -> None:
    """The data is ignored even if its plan has a grant for a valid lease ID (rule 25)."""
    cluster = settled(Cluster(SPEC))
    cluster.advance(SECOND)
    for node in NODES:
        cluster.disconnect(node)
    plan, version = cluster.tree[PLAN]
    root, root_version = cluster.tree[ROOT]
    assert isinstance(plan, Plan)
    assert isinstance(root, Root)
    own_tree = dict(cluster.tree)
    grant = Grant(node="n2", incarnation=1, generation=1, epoch=50)
    cluster.tree[ROOT] = (replace(root, cluster_id="c9"), root_version)
    cluster.tree[PLAN] = (
        replace(plan, revision=900, groups={"crm": GroupPlan(holder=grant)}),
        version + 10,
    )
    cluster.connect("n2")
    cluster.advance(SECOND)
    assert active(cluster) == ["n1"]
    reason = snapshot(cluster.engines["n2"], cluster.now).zookeeper_reason
    assert reason is not None and reason.code is Code.ZK_OTHER_CLUSTER
    assert reason.fields["stored"] == "c9"
    cluster.disconnect("n2")
    cluster.tree = own_tree
    for node in NODES:
        cluster.connect(node)
    cluster.submit(Request(id="r1", kind="switchover", group="crm", node="n2"))
    cluster.advance(2 * SECOND)
    assert active(cluster) == ["n2"]


def test_group_survives_leader_election_during_deletion_of_root() -> None:
    """During a `deleteall`, a node recreates the leader record just before the root is deleted."""
    cluster = settled(Cluster(SPEC))
    for path, wait in ((LEADER, 2500 * MICROSECOND), (ROOT, SECOND)):
        del cluster.tree[path]
        cluster.publish(path)
        cluster.advance(wait)
    assert cluster.engines["n1"].controller.groups["crm"].local.is_active
