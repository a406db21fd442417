"""Takes installed nodes through faults of the soak test, and proves that its checks can fail."""

import pytest

from tests.integration.install.nodes import wait_for
from tests.soak.faults import cold_start, single

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]


# The suite `acceptance` has a power cut, a partition, a hung disk and a cold start in every run.
@pytest.mark.affected("PostgreSQL", "driver:postgresql")
def test_failing_data_disk_loses_no_commit(run):
    run.inject(single("failing-data-disk"))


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
