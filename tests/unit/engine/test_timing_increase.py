"""A longer `failure_timeout` is not applied to the past (rule 24.8)."""

import pytest
from msgspec.structs import replace

from hamgr.model.records import Request
from hamgr.model.timing import Timing
from hamgr.model.types import SECOND, LeaseId, RequestKind
from tests.unit.engine.cluster import SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick


BEFORE = Timing(lease_ttl=60 * SECOND)
AFTER = replace(BEFORE, failure_timeout=10 * SECOND)


def test_raising_the_failure_timeout_soon_after_a_start_ends_no_lease() -> None:
    cluster = settled(Cluster(replace(SPEC, timing=BEFORE)))
    cluster.submit(Request(id="r", kind=RequestKind.TIMING, times=AFTER))
    cluster.advance(2 * SECOND)
    for engine in cluster.engines.values():
        assert engine.view.timing == AFTER
        assert engine.lease_manager.is_online() and engine.lease_manager.generation == 1
    assert active(cluster) == ["n1"]


def test_raising_the_failure_timeout_revives_no_old_suspicion() -> None:
    """The suspecting voter may have restarted since, and acknowledge the node again."""
    cluster = settled(Cluster(replace(SPEC, timing=BEFORE)))
    detector = cluster.engines["n2"].view.detector
    cluster.cuts.add(("n1", "n3"))
    cluster.advance(SECOND)
    assert detector.suspecters("n1", LeaseId(1, 1), cluster.now) == ("n3",)
    later = cluster.now + SECOND
    detector.set_timing(AFTER, later)
    assert detector.suspecters("n1", LeaseId(1, 1), later) == ()
