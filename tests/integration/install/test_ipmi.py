"""Fencing through fence_ipmilan and ipmi_sim, with the agent under the shipped unit."""

import pytest

from tests.integration.install import bmc
from tests.integration.install.cluster import NODES, VIP, Cluster, install_package
from tests.integration.install.nodes import fresh_nodes, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
GROUP = f"""
[group.crm]
nodes = ["n1", "n2", "n3"]
vips = ["{VIP}/24"]
fencing = "required"

[[group.crm.service]]
name = "app"
driver = "systemd"
unit = "app.service"
"""


@pytest.fixture(scope="module")
def fenced():
    with fresh_nodes(packages=bmc.PACKAGES) as site, bmc.fence_devices(site) as devices:
        site.each(install_package)
        cluster = Cluster(site)
        cluster.create(NODES + devices + GROUP)
        cluster.wait_healthy("fence_test_due")
        for node in site.nodes:
            cluster.others(node)[0].run(f"hamgr fence {node.name} --test")
        cluster.wait_healthy()
        yield cluster
        print(cluster.journals())  # noqa: T201 - pytest shows this only for a failed test


def test_hung_holder_is_powered_off_before_the_takeover_and_then_rejoins(fenced):
    with fenced.failover() as old:
        boot = old.run(BOOT_ID)
        old.freeze()
    wait_for(lambda: old.is_on, "the power to return")
    old.wait_booted()
    assert old.run(BOOT_ID) != boot
    fenced.wait_healthy()
    assert fenced.holder() != old
