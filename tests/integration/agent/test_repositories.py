"""A real agent on other hardware holds its repository until an operator confirms (rule 28.12)."""

import pytest

from hamgr.adapters.repository_hold import hold_file
from hamgr.agent.startup.repository_owners import OWNERS_FILE
from hamgr.client.repositories import confirm_old_site_down
from tests.integration.agent.machine import Machine
from tests.support.netns import eventually

pytestmark = pytest.mark.nightly

BUCKET = "s3://backups/crm"


def start_on(machine: Machine, hardware: str) -> None:
    machine.start(
        "from hamgr.adapters.datagram import heartbeats\n"
        "from hamgr.agent.startup import repository_owners\n"
        f"heartbeats.read_hardware_id = lambda _: heartbeats.HardwareId(({hardware!r},))\n"
        f"repository_owners.configured_repositories = lambda _: {{{BUCKET!r}}}",
        NOTIFY_SOCKET="",
    )
    machine.until_active()


def test_confirmation_ends_the_hold_for_good(machine: Machine) -> None:
    hold = hold_file(machine.run_dir, BUCKET)
    record = machine.state_dir / OWNERS_FILE
    start_on(machine, "original")
    eventually(record.exists)
    assert not hold.exists()
    machine.stop()

    start_on(machine, "replacement")
    assert hold.exists() and machine.status()["repositories"] == {BUCKET: False}
    confirm_old_site_down(machine.run_dir)
    assert not hold.exists()
    eventually(lambda: "replacement" in record.read_text())
    machine.stop()

    start_on(machine, "replacement")
    assert not hold.exists()
