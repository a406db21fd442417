"""The commands of the disaster-recovery runbook work as printed."""

import pytest

from tests.integration.drills.crm_site import WAIT_S
from tests.integration.install import guide
from tests.integration.install.nodes import Node, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]

PAGE = "disaster-recovery.md"


def follow(crm, heading):
    """Run a section. The runbook says to repeat a command that is refused as premature."""
    for command in guide.section(PAGE, heading):
        for node in (crm.site[name] for name in command.nodes):
            if command.text == "hamgr status":
                crm.healthy()
            else:
                repeat(node, command.text)


def repeat(node, command):
    results = []

    def succeeds():
        results.append(node.attempt(command))
        return results[-1].returncode == 0

    try:
        wait_for(succeeds, command, WAIT_S)
    except TimeoutError as error:
        error.add_note(results[-1].stdout + results[-1].stderr)
        raise


def test_whole_site_restarts(crm):
    crm.site.each(Node.power_off)
    with crm.single_holder():
        crm.site.heal()
        follow(crm, "The whole site has restarted")


def test_zookeeper_data_is_lost(crm):
    crm.wait_online()
    holder = crm.holder()
    crm.site.each(lambda node: node.run("systemctl stop hamgr-zookeeper"))
    crm.site.each(lambda node: node.run("rm -r /var/lib/private/hamgr-zookeeper/version-2"))
    with crm.single_holder():
        follow(crm, "ZooKeeper has lost its data")
    assert crm.holder() == holder
