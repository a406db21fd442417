"""In the steady state the engine evaluates less often, but still meets its deadlines."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from hamgr.engine.engine import Engine
from hamgr.engine.inspect import TopologyCache
from hamgr.model import effects as fx
from hamgr.model.events import HeartbeatReceived
from hamgr.model.heartbeat import Suspicion
from hamgr.model.records import LEADER, PLAN, Leader, Request
from hamgr.model.spec import ServiceSpec
from hamgr.model.types import MILLISECOND, SECOND, Instant, Outcome
from tests.unit.engine.cluster import REPLY_LATENCY, SPEC, Cluster, settled

pytestmark = pytest.mark.quick


TIMING = SPEC.timing


class RecordingCluster(Cluster):
    """Records when n1 writes the record at `path`, and loses the next `lost` such writes."""

    path = PLAN
    lost = 0

    def __init__(self, *args: object) -> None:
        super().__init__(*args)  # type: ignore[arg-type]
        self.written: list[Instant] = []

    def _write(self, node: str, engine: Engine, effect: fx.Write) -> None:
        if node == "n1" and any(op.path == self.path and op.kind == "set" for op in effect.ops):
            self.written.append(self.now)
            if self.lost:
                self.lost -= 1
                self._answer(node, engine, effect, Outcome.UNKNOWN)
                return
        super()._write(node, engine, effect)


def times_written(
    path: str, trigger: Callable[[RecordingCluster], None], phase: int
) -> list[Instant]:
    """Return when n1 writes a record during the two seconds after `trigger`."""
    cluster = settled(RecordingCluster(SPEC))
    cluster.advance(5 * SECOND + phase * MILLISECOND)
    cluster.path, cluster.written = path, []
    trigger(cluster)
    cluster.advance(2 * SECOND)
    return cluster.written


def test_lost_plan_write_is_retried_after_an_interval() -> None:
    def send_request(cluster: RecordingCluster) -> None:
        cluster.lost = 2
        cluster.submit(Request(id="r1", kind="standby", node="n3"))

    first, second, third, *_ = times_written(PLAN, send_request, 0)
    pause = TIMING.interval + 3 * REPLY_LATENCY
    assert second - first <= pause and third - second <= pause


@pytest.mark.parametrize("phase", range(0, 400, 40))
def test_leader_without_a_lease_resigns_only_after_the_failure_timeout(phase: int) -> None:
    """Rule 15.10 holds wherever in the evaluation cycle the partition begins."""
    since: list[Instant] = []

    def partition(cluster: RecordingCluster) -> None:
        leader = cluster.tree[LEADER][0]
        assert isinstance(leader, Leader) and leader.node == "n1"
        since.append(cluster.now)
        cluster.cuts |= {("n1", "n2"), ("n1", "n3"), ("n2", "n1"), ("n3", "n1")}

    soonest = TIMING.lease - TIMING.interval + TIMING.failure_timeout
    assert all(at - since[0] >= soonest for at in times_written(LEADER, partition, phase))


@pytest.fixture
def evaluations(monkeypatch: pytest.MonkeyPatch) -> list[Instant]:
    """The times at which n1 evaluates its state."""
    times: list[Instant] = []
    decide = Engine._decide

    def counted(engine: Engine, now: Instant, effects: list[fx.Effect]) -> None:
        if engine.node == "n1":
            times.append(now)
        decide(engine, now, effects)

    monkeypatch.setattr(Engine, "_decide", counted)
    return times


def test_dead_peer_causes_one_evaluation_per_interval(evaluations: list[Instant]) -> None:
    """The heartbeats and replies of the remaining peer cause no further evaluations."""
    cluster = settled(Cluster(SPEC))
    cluster.crash("n3")
    cluster.advance(5 * SECOND)
    evaluations.clear()
    cluster.advance(2 * SECOND)
    intervals = 2 * SECOND // TIMING.interval
    assert intervals // 2 < len(evaluations) <= intervals + 2


def test_unchanged_heartbeat_is_evaluated_when_it_makes_a_suspicion_fresh(
    evaluations: list[Instant],
) -> None:
    """Rule 9.2: a suspicion does not count while its echo is old."""
    cluster = settled(Cluster(SPEC))
    cluster.advance(5 * SECOND)
    engine, now = cluster.engines["n1"], cluster.now
    heartbeat = engine.view.detector.peers["n3"].heartbeat
    assert heartbeat is not None and heartbeat.echo is not None
    echo = heartbeat.echo

    def is_evaluated(number: int, echoed: Instant) -> bool:
        evaluations.clear()
        engine.handle(
            HeartbeatReceived(
                heartbeat=replace(
                    heartbeat,
                    sequence=heartbeat.sequence + number,
                    suspicions=(Suspicion("n2", 1, 1),),
                    echo=echo._replace(sent=echoed),
                )
            ),
            now,
        )
        return bool(evaluations)

    old = now - TIMING.failure_timeout - MILLISECOND
    assert is_evaluated(1, old)
    assert is_evaluated(2, now)
    assert not is_evaluated(3, now)


@pytest.fixture
def monitored() -> Cluster:
    """An idle cluster, in which n1 monitors a service several times per failure timeout."""
    service = ServiceSpec(name="web", monitor_interval=50 * MILLISECOND)
    group = replace(SPEC.groups[0], services=(service,))
    cluster = settled(Cluster(replace(SPEC, groups=(group,))))
    cluster.advance(3 * SECOND)
    return cluster


def test_only_a_failed_monitor_is_evaluated(monitored: Cluster, evaluations: list[Instant]) -> None:
    """Rule 27.5."""
    monitored.advance(4 * TIMING.failure_timeout)
    assert len(evaluations) <= 4
    monitored.lines.clear()
    monitored.failing["n1", "monitor"] = 1
    monitored.advance(50 * MILLISECOND + 2 * monitored.action_latency)
    assert monitored.lines
    assert not monitored.engines["n1"].is_idle(monitored.now)


def test_shared_topology_follows_a_stall_and_a_failure(monitored: Cluster) -> None:
    engine = monitored.engines["n1"]
    topologies = TopologyCache()
    first = topologies.get(engine, monitored.now)
    assert topologies.get(engine, monitored.now) is first
    assert not topologies.get(engine, monitored.now + TIMING.lease).quorate
    assert "n3" in topologies.get(engine, monitored.now).reachable
    monitored.crash("n3")
    monitored.advance(TIMING.failure_timeout + MILLISECOND)
    assert "n3" not in topologies.get(engine, monitored.now).reachable
