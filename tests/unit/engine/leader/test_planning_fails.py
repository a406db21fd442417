"""A bug in planning, which every leader in turn would come upon (rule 15)."""

import pytest

from hamgr.engine.leader import leader as leadership
from hamgr.model.records import LEADER, Leader
from hamgr.model.types import SECOND
from tests.unit.engine.cluster import SPEC, Cluster, active, settled


def leader(cluster: Cluster) -> str:
    record = cluster.tree[LEADER][0]
    assert isinstance(record, Leader)
    return record.node


def test_it_costs_the_lead_for_a_minute_and_nothing_that_is_active() -> None:
    cluster = settled(Cluster(SPEC))
    cluster.plans_badly = True
    with pytest.MonkeyPatch.context() as planted:

        def plan_group(*_: object) -> None:
            raise ValueError("max() arg is an empty sequence")

        planted.setattr(leadership, "plan_group", plan_group)
        cluster.advance(2 * SECOND)
        assert leader(cluster) == ""
        assert active(cluster) == ["n1"]
        told = [line for line in cluster.lines if "a bug of hamgr: ValueError" in line]
        assert [line.split()[1] for line in told] == ["n1", "n2", "n3"], "each once"
        assert "in plan_group)" in told[0]
        cluster.crash("n1")
        cluster.advance(2 * SECOND)
        assert active(cluster) == ["n2"], "heirs take over without a leader"
    cluster.advance(61 * SECOND)
    assert leader(cluster) in ("n2", "n3")
    cluster.advance(3 * SECOND)
    cluster.crash("n2")
    cluster.advance(2 * SECOND)
    assert active(cluster) == ["n3"], "and the next leader names the next heir"
