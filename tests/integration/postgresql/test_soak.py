"""Takes installed nodes through faults of the soak test, and proves that its checks can fail."""

import time

import pytest

from tests.integration.install.nodes import wait_for
from tests.soak import health
from tests.soak.faults import cold_start, single
from tests.soak.postgresql import Postgresql
from tests.soak.run import started

pytestmark = [pytest.mark.affected, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def run():
    with started(Postgresql) as run:
        yield run


@pytest.mark.affected("PostgreSQL", "driver:postgresql")
@pytest.mark.parametrize("kind", ["power-cut", "partition", "failing-data-disk", "cold-start"])
def test_fault_loses_no_commit(run, kind):
    run.inject(single(kind))
    run.check_all_members()
    assert not run.failures(), run.cases()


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


def test_soak_finds_the_commits_that_fsync_off_loses(run):
    """This test damages the cluster, so it is the last one."""
    run.database.disable_fsync()
    run.recover()
    cold_start(run.database, run.database.nodes[0])()

    def has_lost() -> bool:
        run.check_unrecovered()  # hamgr may notice the loss too, and promote no member.
        return bool(run.findings()["lost"])

    wait_for(has_lost, "the lost commits to be found")
