"""A new cluster survives a power cut that comes before the kernel has written anything back."""

import pytest

from tests.integration.install.cluster import NODES, VIP, Cluster, install_package
from tests.integration.install.nodes import fresh_nodes

GROUP = f'[group.crm]\nnodes = ["n1", "n2", "n3"]\nvips = ["{VIP}/24"]\n'


@pytest.mark.timeout(900)
def test_all_nodes_lose_power_right_after_init_and_join():
    with fresh_nodes() as site:
        site.each(install_package)
        cluster = Cluster(site)
        cluster.create(NODES + GROUP)
        for _ in ("before the first records", "after them"):
            site.each(lambda node: node.power_off())
            site.heal()
            cluster.wait_healthy()
            cluster.holder()
