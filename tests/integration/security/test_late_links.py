"""A site that boots with late links after a power failure, on installed nodes with BMCs."""

import pytest

from tests.integration.install import bmc
from tests.integration.install.cluster import VIP, Cluster, install_package
from tests.integration.install.nodes import Node, fresh_nodes, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

NODE = """
[node.{name}]
addresses = ["10.0.0.1{number}", "10.0.1.1{number}"]

[group.on-{name}]
nodes = ["{name}"]
vips = ["10.0.0.10{number}/24"]
fencing = "required"
"""
APPLICATION = f"""
[cluster]
name = "crm"

[group.crm]
nodes = ["n1", "n2", "n3"]
vips = ["{VIP}/24"]
fencing = "required"
stop_within = "5s"

[[group.crm.service]]
name = "app"
driver = "systemd"
unit = "app.service"
stop_timeout = "4s"
"""


def add_second_ring(node: Node) -> None:
    node.run(
        f"ip link add ring2 link eth0 address 02:00:00:00:01:0{node.number} up type macvlan\n"
        f"ip address add 10.0.1.1{node.number}/24 dev ring2"
    )


def boot_id(node: Node) -> str:
    return node.run("cat /proc/sys/kernel/random/boot_id")


def test_site_that_boots_without_its_second_ring_fences_no_node() -> None:
    with fresh_nodes(packages=bmc.PACKAGES) as site, bmc.fence_devices(site) as devices:

        def wait_for_groups() -> None:
            wait_for(
                lambda: all(node.has_address(f"10.0.0.10{node.number}") for node in site.nodes),
                "the group of each node",
            )
            cluster.wait_served_by(cluster.holder())

        site.each(install_package)
        site.each(add_second_ring)
        cluster = Cluster(site)
        nodes = "".join(NODE.format(name=node.name, number=node.number) for node in site.nodes)
        cluster.create(APPLICATION + nodes + devices)
        try:
            wait_for_groups()
            site.each(Node.freeze)  # No node may live long enough to fence another.
            site.each(Node.power_off)
            site.each(Node.power_on)
            site.each(Node.wait_booted)
            boots = [boot_id(node) for node in site.nodes]
            with cluster.single_holder():
                wait_for_groups()
                site.each(add_second_ring)
                cluster.wait_online()
            assert [boot_id(node) for node in site.nodes] == boots
        finally:
            print(cluster.journals())  # noqa: T201 - pytest shows this only for a failed test
