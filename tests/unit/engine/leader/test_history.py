"""The leader writes a history entry for every plan revision and prunes old entries."""

import pytest

from hamgr.engine.leader import leader
from hamgr.model.records import HISTORY, PLAN, History, Plan, Request
from hamgr.model.spec import ClusterSpec, GroupSpec
from hamgr.model.types import SECOND
from tests.unit.engine.cluster import NODES, SPEC, Cluster, settled

pytestmark = pytest.mark.quick


def test_only_newest_history_entries_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "HISTORY_KEPT", 5)
    cluster = settled(Cluster(SPEC))
    for number in range(5):
        cluster.submit(Request(id=f"r{number}", kind="switchover", group="crm"))
        cluster.advance(2 * SECOND)
    plan = cluster.tree[PLAN][0]
    assert isinstance(plan, Plan)
    assert plan.revision > 10
    kept = sorted(int(path.rpartition("/")[2]) for path in cluster.tree if HISTORY in path)
    assert kept == list(range(plan.revision - 4, plan.revision + 1))


def test_log_truncates_long_change_list_and_history_keeps_all() -> None:
    groups = tuple(GroupSpec(name=f"g{number:02}", nodes=NODES) for number in range(1, 26))
    cluster = settled(Cluster(ClusterSpec(name="t", nodes=SPEC.nodes, groups=groups)))
    logged = next(line for line in cluster.lines if "plan 2: " in line)
    assert "g20: " in logged and "g21" not in logged
    assert logged.rpartition("; ")[2].startswith("and 5 ")
    history = cluster.tree[f"{HISTORY}/2"][0]
    assert isinstance(history, History)
    assert [line[:3] for line in history.lines] == [group.name for group in groups]
