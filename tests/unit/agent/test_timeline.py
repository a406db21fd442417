"""The cause of an outage does not depend on how late a busy agent evaluates it."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from hamgr.agent.timeline import TimelineRecorder
from hamgr.control import OutageCause
from hamgr.model.effects import Effect
from hamgr.model.events import Event
from hamgr.model.spec import GroupSpec
from hamgr.model.types import MILLISECOND, SECOND, Duration, Instant
from tests.unit.engine.cluster import SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick


def _record(cluster: Cluster, node: str, delay: Duration) -> TimelineRecorder:
    engine = cluster.engines[node]
    recorder = TimelineRecorder(
        lambda: engine, lambda: SPEC.timing, lambda evaluate: cluster.after(delay, evaluate)
    )
    handle = engine.handle

    def handle_and_observe(event: Event, now: Instant) -> list[Effect]:
        effects = handle(event, now)
        recorder.observe(now, event, effects)
        return effects

    engine.handle = handle_and_observe  # type: ignore[method-assign]
    cluster.advance(SECOND)
    return recorder


@pytest.mark.parametrize("delay_ms", [2, 200])
@pytest.mark.parametrize(
    ("fault", "cause"),
    [(Cluster.stop, OutageCause.PLANNED), (Cluster.crash, OutageCause.NODE_FAILURE)],
)
def test_cause_of_an_outage(
    fault: Callable[[Cluster, str], None], cause: OutageCause, delay_ms: int
) -> None:
    cluster = settled(Cluster(SPEC))
    assert active(cluster) == ["n1"]
    recorder = _record(cluster, "n3", delay_ms * MILLISECOND)
    fault(cluster, "n1")
    cluster.advance(3 * SECOND)
    outages = recorder.timeline(cluster.now).outages
    assert [(outage.origin, outage.cause) for outage in outages] == [("n1", cause)]
    assert ("n1" in recorder.timeline(cluster.now).shutdowns) == (cause is OutageCause.PLANNED)


@pytest.mark.parametrize(("end", "is_orderly"), [(Cluster.stop, True), (Cluster.crash, False)])
def test_shutdown_does_not_explain_a_later_crash(
    end: Callable[[Cluster, str], None], is_orderly: bool
) -> None:
    cluster = settled(Cluster(SPEC))
    recorder = _record(cluster, "n3", MILLISECOND)
    for action in (Cluster.stop, Cluster.boot, end, Cluster.boot):
        action(cluster, "n1")
        cluster.advance(3 * SECOND)
    assert ("n1" in recorder.timeline(cluster.now).shutdowns) == is_orderly


def test_only_node_knows_since_when_it_has_observed() -> None:
    """Without these periods, the report has no data and a restart causes no notice."""
    groups = (GroupSpec(name="crm", nodes=("n1",)),)
    cluster = settled(Cluster(replace(SPEC, nodes=SPEC.nodes[:1], groups=groups)))
    assert active(cluster) == ["n1"]
    recorder = _record(cluster, "n1", MILLISECOND)
    cluster.advance(9 * SECOND)
    timeline = recorder.timeline(cluster.now)
    for (period,) in (timeline.running, timeline.online):
        assert period.end - period.start > 8 * SECOND
