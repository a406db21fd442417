"""Fencing through fence_ipmilan and ipmi_sim, with the agent under the shipped unit."""

import secrets
from contextlib import ExitStack

import pytest

from tests.integration.install import bmc
from tests.integration.install.cluster import NODES, VIP, Cluster, install_package
from tests.integration.install.nodes import CLIENT_ADDRESS, fresh_nodes, wait_for

pytestmark = pytest.mark.timeout(900)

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
DEVICE = """
[fence.ipmi-{node}]
agent = "fence_ipmilan"
nodes = ["{node}"]
secrets = {{ password = "/etc/hamgr/ipmi.password" }}
[fence.ipmi-{node}.options]
ip = "{address}"
ipport = "{port}"
username = "{user}"
lanplus = "1"
cipher = "3"
"""


@pytest.fixture(scope="module")
def fenced():
    password = secrets.token_hex(8)
    with fresh_nodes(packages=("fence-agents", "ipmitool")) as site, ExitStack() as controllers:
        site.each(install_package)
        devices = ""
        for node in site.nodes:
            controllers.enter_context(bmc.management_controller(site, node, password))
            devices += DEVICE.format(
                node=node.name, address=CLIENT_ADDRESS, port=bmc.port(node), user=bmc.USER
            )
        site["n1"].write("/etc/hamgr/ipmi.password", f"{password}\n", 0o600)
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
