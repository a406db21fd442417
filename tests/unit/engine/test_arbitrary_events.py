"""No well-typed event makes the engine raise an exception or stop scheduling ticks.

The events contain unknown nodes and groups, versions out of order, huge numbers, and responses to
requests that were never made.
"""

from functools import cache

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from hamgr.engine.engine import Engine
from hamgr.engine.inspect import snapshot
from hamgr.engine.leader.reconfigure import rebuild_refusal, rebuild_transaction
from hamgr.model.codec import HeartbeatCodec
from hamgr.model.effects import (
    AddAddresses,
    ArmDeadman,
    DisarmDeadman,
    Effect,
    RunService,
    SendHeartbeat,
    Write,
)
from hamgr.model.events import (
    AddressesAdded,
    AddressesDisturbed,
    AddressesRemoved,
    ConditionChanged,
    ConfigurationApplied,
    DeadlineSet,
    DeviceAnswered,
    Event,
    HeartbeatReceived,
    LoopDelayed,
    MaintenanceSaved,
    RecordRead,
    ServiceAnswered,
    StateDiskChanged,
    StopRequested,
    Tick,
    WriteAnswered,
    ZooKeeperChanged,
)
from hamgr.model.heartbeat import Echo, GroupReport, Heartbeat, Relay, Suspicion
from hamgr.model.records import (
    LEADER,
    PLAN,
    ROOT,
    ConfigRecord,
    Grant,
    GroupPlan,
    Leader,
    MemberRecord,
    Plan,
    Request,
    Root,
    Voters,
    member_path,
)
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec, ServiceSpec
from hamgr.model.timing import Timing, timing_for_interval
from hamgr.model.types import (
    MILLISECOND,
    NEVER,
    SECOND,
    Instant,
    Maintenance,
    MemberState,
    Outcome,
    Power,
)
from tests.unit.engine.cluster import Cluster, copied

pytestmark = pytest.mark.ci


CODEC = HeartbeatCodec("t", [b"k" * 32])
NODES = ("n1", "n2", "n3")
SPEC = ClusterSpec(
    name="t",
    nodes=tuple(NodeSpec(name=node) for node in NODES),
    groups=(
        GroupSpec(
            name="crm",
            nodes=NODES,
            services=(ServiceSpec(name="db", monitor_interval=500 * MILLISECOND),),
        ),
        GroupSpec(name="erp", nodes=NODES, stop_within=100 * MILLISECOND),
        GroupSpec(name="fenced", nodes=NODES, fencing_required=True),
    ),
)

nodes = st.sampled_from((*NODES, "n9", ""))
groups = st.sampled_from(("crm", "erp", "fenced", "strange", ""))
numbers = st.sampled_from((0, 1, 2, 3, 5, 1000, 2**31, NEVER - 1))
counters = st.integers(0, 3)
texts = st.sampled_from(("", "reason", "{peer}"))
versions = st.integers(-1, 30)
times = st.sampled_from(
    (
        Timing(),
        timing_for_interval(20 * MILLISECOND),
        Timing(lease=10 * SECOND),
        Timing(lease_ttl=0),
        Timing(interval=0),
        Timing(interval=-1, lease=-1, failure_timeout=-1, lease_ttl=-1),
    )
)

specs = st.builds(
    ClusterSpec,
    name=st.just("t"),
    nodes=st.lists(
        st.builds(NodeSpec, name=nodes, voter=st.booleans(), witness=st.booleans()),
        max_size=4,
        unique_by=lambda spec: spec.name,
    ).map(tuple),
    groups=st.lists(
        st.builds(
            GroupSpec,
            name=groups,
            nodes=st.lists(nodes, max_size=3).map(tuple),
            services=st.lists(
                st.builds(
                    ServiceSpec,
                    name=st.sampled_from(("db", "web")),
                    monitor_interval=st.sampled_from((0, 1, 500 * MILLISECOND)),
                ),
                max_size=2,
                unique_by=lambda spec: spec.name,
            ).map(tuple),
            has_addresses=st.booleans(),
            fencing_required=st.booleans(),
            stop_within=st.sampled_from((0, 100 * MILLISECOND)),
        ),
        max_size=3,
        unique_by=lambda spec: spec.name,
    ).map(tuple),
)
grants = st.builds(Grant, node=nodes, incarnation=counters, generation=counters, epoch=numbers)
group_plans = st.builds(
    GroupPlan,
    holder=st.none() | grants,
    successor=st.none() | grants,
    revoked=st.lists(grants, max_size=2).map(tuple),
    handover=st.booleans(),
    maintenance=st.sampled_from(Maintenance),
    max_epoch=numbers,
    unclean=st.lists(grants, max_size=2).map(tuple),
)
some_nodes = st.lists(nodes, max_size=4).map(tuple)
voters = st.builds(Voters, number=numbers, names=some_nodes, outgoing=some_nodes)
requests = st.builds(
    Request,
    id=st.sampled_from(("r1", "r2", "")),
    group=groups,
    node=nodes,
    voters=some_nodes,
    kind=st.sampled_from(
        (
            "switchover",
            "standby",
            "resume",
            "maintenance-on",
            "maintenance-off",
            "clear",
            "voters",
            "times",
            "dance",
            "",
        )
    ),
    times=st.none() | times,
    confirmed=st.booleans(),
    state=st.sampled_from(("open", "done", "nonsense")),
)
records = st.one_of(
    st.tuples(
        st.just(ROOT),
        st.builds(
            Root,
            cluster_id=st.sampled_from(("c1", "c2", "")),
            follows=st.sampled_from(((), ("c1",))),
        ),
    ),
    st.tuples(st.just(LEADER), st.builds(Leader, term=numbers, node=nodes, incarnation=counters)),
    st.tuples(
        st.just(PLAN),
        st.builds(
            Plan,
            revision=numbers,
            by=nodes,
            voters=voters,
            times=times,
            standby=some_nodes,
            generation_bump=nodes,
            groups=st.dictionaries(groups, group_plans, max_size=3),
        ),
    ),
    st.tuples(
        nodes.map(member_path),
        st.builds(
            MemberRecord,
            incarnation=counters,
            generation=counters,
            by=nodes,
            state=st.sampled_from(MemberState),
        ),
    ),
    st.tuples(st.sampled_from(("requests/r1", "requests/r2")), requests),
    st.tuples(st.just("config"), st.builds(ConfigRecord, revision=numbers, document=texts)),
)
reads = st.one_of(
    st.builds(
        lambda entry, version: RecordRead(path=entry[0], record=entry[1], version=version),
        records,
        versions,
    ),
    st.builds(
        RecordRead, path=records.map(lambda entry: entry[0]), record=st.none(), version=st.just(-1)
    ),
)

heartbeats = st.builds(
    Heartbeat,
    cluster=texts,
    sender=nodes,
    incarnation=counters,
    generation=counters,
    sequence=numbers,
    sent=numbers,
    is_reply=st.booleans(),
    expired=st.booleans(),
    lease=numbers,
    revision=numbers,
    lease_state=st.sampled_from(("", "zk-lease", "online", "settling", "dead", "left")),
    voters=numbers,
    lateness=numbers,
    config=texts,
    version=texts,
    stale_suspicions=some_nodes,
    ackers=some_nodes,
    echo=st.none() | st.builds(Echo, counters, counters, numbers, st.booleans()),
    groups=st.lists(
        st.builds(GroupReport, groups, numbers, numbers, st.booleans(), st.booleans()), max_size=3
    ).map(tuple),
    suspicions=st.lists(st.builds(Suspicion, nodes, counters, counters), max_size=3).map(tuple),
    relays=st.lists(st.builds(Relay, nodes, counters, groups, numbers), max_size=3).map(tuple),
    epochs=st.lists(st.tuples(groups, numbers), max_size=3).map(tuple),
)

responses = st.one_of(
    st.builds(
        WriteAnswered,
        write=st.integers(0, 40),
        outcome=st.sampled_from((Outcome.CONFLICT, Outcome.UNKNOWN, Outcome.REFUSED)),
    ),
    st.builds(AddressesAdded, group=groups, epoch=numbers, ok=st.booleans()),
    st.builds(AddressesRemoved, group=groups, epoch=numbers, ok=st.booleans()),
    st.builds(
        ServiceAnswered,
        run=st.integers(0, 40),
        group=groups,
        ok=st.booleans(),
        service=st.sampled_from(("db", "strange")),
        action=st.sampled_from(("promote", "demote", "monitor", "dance")),
    ),
    st.builds(DeviceAnswered, run=numbers, ok=st.booleans(), power=st.sampled_from(Power)),
    st.builds(MaintenanceSaved, group=groups, on=st.booleans()),
    st.builds(StateDiskChanged, ok=st.booleans()),
    st.builds(DeadlineSet, serial=st.integers(0, 40)),
)
others = st.one_of(
    st.just(Tick()),
    st.builds(LoopDelayed, lateness=numbers),
    st.builds(ZooKeeperChanged, connected=st.booleans()),
    st.builds(AddressesDisturbed, group=groups, what=st.sampled_from(("conflict", "removed"))),
    st.builds(ConditionChanged, group=groups, ok=st.booleans(), reason=texts),
    st.builds(StopRequested, reason=texts),
    st.builds(ConfigurationApplied, spec=specs, digest=texts),
)
events = st.one_of(
    reads, reads, st.builds(HeartbeatReceived, heartbeat=heartbeats), responses, others
)
waits = st.sampled_from((0, MILLISECOND, 100 * MILLISECOND, 2 * SECOND))


@cache
def running(zookeeper: bool) -> Cluster:
    """Return a settled three-node cluster, with or without a ZooKeeper connection."""
    cluster = Cluster(SPEC)
    for node in NODES:
        cluster.boot(node)
    cluster.advance(3 * SECOND)
    if not zookeeper:
        for node in NODES:
            cluster.disconnect(node)
    return cluster


class CheckedEngine:
    """A copy of an engine whose effects are checked but not performed."""

    def __init__(self, engine: Engine, armed: set[str], now: Instant) -> None:
        self.engine, self.armed, self.now = copied(engine), set(armed), now

    def deliver(self, event: Event) -> None:
        for effect in self.engine.handle(event, self.now):
            self._check(effect)
            if isinstance(effect, Write):
                self._answer(effect)

    def _answer(self, effect: Write) -> None:
        done = WriteAnswered(
            write=effect.write, outcome=Outcome.DONE, versions=tuple(31 for _ in effect.ops)
        )
        if effect.write % 2:
            self.engine.handle(done, self.now)

    def _check(self, effect: Effect) -> None:
        match effect:
            case ArmDeadman(group=group):
                self.armed.add(group)
            case DisarmDeadman(group=group):
                self.armed.discard(group)
            case AddAddresses(group=group) | RunService(group=group, action="promote"):
                assert group in self.armed, "rule 14.2: the deadman is armed before any start"
            case SendHeartbeat(to=to, heartbeat=heartbeat):
                assert CODEC.decode(CODEC.encode(heartbeat, to), to) == heartbeat


@pytest.mark.parametrize("zookeeper", (True, False), ids=("zookeeper", "no-zookeeper"))
@pytest.mark.parametrize("node", NODES)
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(history=st.lists(st.tuples(waits, events), min_size=1, max_size=12))
def test_running_engine_survives_arbitrary_events(
    node: str, zookeeper: bool, history: list[tuple[int, Event]]
) -> None:
    cluster = running(zookeeper)
    checked = CheckedEngine(cluster.engines[node], cluster.armed[node], cluster.now)
    for wait, event in history:
        checked.now += wait
        checked.deliver(event)
        checked.deliver(Tick())
        for down in (("n2", "n3"), ("n2", "n9")):
            if not rebuild_refusal(checked.engine.view, down, checked.now):
                rebuild_transaction(checked.engine.view, "c2", down)
        assert checked.engine.deadline() > checked.now
        snapshot(checked.engine, checked.now)


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(history=st.lists(st.tuples(waits, events), min_size=1, max_size=12))
def test_starting_engine_survives_arbitrary_events(history: list[tuple[int, Event]]) -> None:
    engine = Engine(SPEC, "n1", 2, 0, known_cluster="c1", known_revision=3, in_place={"crm": 1})
    checked = CheckedEngine(engine, set(), 0)
    checked.deliver(Tick())
    checked.deliver(ZooKeeperChanged(connected=True))
    for wait, event in history:
        checked.now += wait
        checked.deliver(event)
        checked.deliver(Tick())
        assert checked.engine.deadline() > checked.now
        snapshot(checked.engine, checked.now)
