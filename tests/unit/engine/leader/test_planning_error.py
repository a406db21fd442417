"""An exception during planning, which every leader would hit in turn (rule 15)."""

import pytest

from hamgr.engine.leader import leader as leadership
from hamgr.model.records import LEADER, Leader
from hamgr.model.types import SECOND
from tests.unit.engine.cluster import SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick


def leader(cluster: Cluster) -> str:
    record = cluster.tree[LEADER][0]
    assert isinstance(record, Leader)
    return record.node


def test_planning_error_suspends_leadership_and_stops_no_group() -> None:
    cluster = settled(Cluster(SPEC))
    cluster.allow_planning_errors = True
    with pytest.MonkeyPatch.context() as patch:

        def plan_group(*_: object) -> None:
            raise ValueError("max() arg is an empty sequence")

        patch.setattr(leadership, "plan_group", plan_group)
        cluster.advance(2 * SECOND)
        assert leader(cluster) == ""
        assert active(cluster) == ["n1"]
        errors = [line for line in cluster.lines if "ValueError" in line]
        assert [line.split()[1] for line in errors] == ["n1", "n2", "n3"], "one error per node"
        assert "in plan_group)" in errors[0]
        cluster.crash("n1")
        cluster.advance(2 * SECOND)
        assert active(cluster) == ["n2"], "the successor takes over without a leader"
    cluster.advance(61 * SECOND)
    assert leader(cluster) in ("n2", "n3")
    cluster.advance(3 * SECOND)
    cluster.crash("n2")
    cluster.advance(2 * SECOND)
    assert active(cluster) == ["n3"], "the next leader has assigned a new successor"
