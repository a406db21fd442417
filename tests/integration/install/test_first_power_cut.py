"""A new cluster survives a power cut that comes before the kernel has written anything back."""

import pytest

from tests.integration.install.cluster import NODES, VIP, Cluster, install_package
from tests.integration.install.nodes import fresh_nodes

pytestmark = pytest.mark.nightly


GROUP = f'[group.crm]\nnodes = ["n1", "n2", "n3"]\nvips = ["{VIP}/24"]\n'
LOGS = "/var/lib/private/hamgr-zookeeper/version-2"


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


@pytest.mark.timeout(900)
def test_zookeeper_starts_with_an_empty_last_transaction_log():
    with fresh_nodes() as site:
        site.each(install_package)
        cluster = Cluster(site)
        cluster.create(NODES + GROUP)
        cluster.wait_healthy()
        site.each(lambda node: node.run("systemctl stop hamgr-zookeeper"))
        used, empty = [], f"{LOGS}/log.10000000000"  # The last by number, but not by name.
        for node, content in zip(site.nodes, ("", "ZKLG", "\0" * 65536), strict=True):
            used += node.file(LOGS).glob("log.*")
            node.write(empty, content)
        for _ in ("the last log is empty", "the last log has transactions"):
            site.each(lambda node: node.power_off())
            site.heal()
            cluster.wait_healthy()
            assert not any(node.file(empty).exists() for node in site.nodes)
            assert used
            assert all(log.exists() for log in used)
            used = [log for node in site.nodes for log in node.file(LOGS).glob("log.*")]
