"""Takes installed nodes through faults of the soak test, and proves that its checks can fail."""

import time

import pytest

from tests.integration.install.nodes import wait_for
from tests.soak import health
from tests.soak.faults import cold_start, single

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
IN_CI = pytest.mark.affected("PostgreSQL", "driver:postgresql")


# The suite `acceptance` has a power cut, a partition, a hung disk and a cold start in every run.
@pytest.mark.parametrize(
    "kind", ["power-cut", "partition", pytest.param("failing-data-disk", marks=IN_CI), "cold-start"]
)
def test_fault_loses_no_commit(run, kind):
    run.inject(single(kind))


def test_no_node_says_healthy_while_the_data_disk_hangs(run):
    database = run.database
    database.wait_healthy()
    disk = database.holder().disks[database.data_volume]
    disk.hang()
    began = time.monotonic_ns()

    def is_decided() -> bool:
        has_resumed = any(commit.sent > began for commit in run.commits(began))
        # One truthful answer could be due to an unrelated, brief problem.
        has_lasted = any(each.asked > began + 4 * health.OUTAGE for each in run.statements)
        return bool(has_resumed or run.false_healthy() or has_lasted)

    try:
        wait_for(is_decided, "a failover, or a statement about the outage")
    finally:
        disk.repair()
    run.recover()
    assert not run.false_healthy()


@pytest.mark.affected
def test_soak_finds_the_commits_that_fsync_off_loses(last_run):
    run = last_run
    assert not run.lost
    run.database.disable_fsync()
    run.recover()
    cold_start(run.database, run.database.nodes[0])()

    def has_lost() -> bool:
        run.check_unrecovered()  # hamgr may notice the loss too, and promote no member.
        return bool(run.findings()["lost"])

    wait_for(has_lost, "the lost commits to be found")
