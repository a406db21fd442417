"""The limit on step-downs does not keep colocated groups on a failed network (rule 12.4)."""

import pytest

from hamgr.engine.eligibility import MAX_STEP_DOWNS
from tests.unit.engine.test_scripts import ScriptRunner


@pytest.mark.parametrize("failed", ["db", "app"])
def test_colocated_groups_leave_a_failed_network_without_a_leader(failed: str) -> None:
    runner = ScriptRunner()
    runner.run("cluster groups=db,app colocate_with=app:db order=db:n2.n3.n1,app:n2.n3.n1")
    for command in ("advance 4s", "cut n1 n2", "advance 2s"):
        runner.run(command)
    cluster = runner.cluster
    assert cluster is not None
    for group in cluster.engines["n2"].controller.groups.values():
        assert group.local.is_active
        for _ in range(MAX_STEP_DOWNS):
            group.backoff.record_step_down(cluster.now)
    runner.run(f"condition n2 {failed} eth0 has no carrier")
    runner.run("advance 100ms")
    assert all(group.local.is_active for group in cluster.engines["n3"].controller.groups.values())
