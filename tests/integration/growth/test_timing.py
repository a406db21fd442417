"""One command changes the timing of a running cluster, in both directions."""

import pytest

from tests.integration.app.harness import INSTALL_S, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.install.nodes import Node, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

RUNNING_SETTINGS = "/var/lib/private/hamgr-zookeeper/version-2/conf/zoo.cfg"


def wait_for_leader(node: Node) -> None:
    """Wait for the answer to a request that changes nothing.

    Users are served, and the status shows a connection, before ZooKeeper notices a lost server.
    """
    wait_for(lambda: not node.attempt("hamgr clear crm-address --yes").returncode, "a leader")


@pytest.mark.parametrize("product", ["notes", "wordpress"])
def test_timing_becomes_slower_and_with_a_node_down_faster(product: str):
    with formed_cluster(PRODUCTS[product]) as cluster:
        cluster.app.install()
        cluster.wait_healthy()
        first, _, last = nodes = cluster.site.nodes
        with cluster.app.judged():
            first.run("hamgr config timing 1500ms --yes", INSTALL_S)
            assert all("maxSessionTimeout=60000" in node.read(RUNNING_SETTINGS) for node in nodes)
            last.power_off()
            cluster.app.log_in()
            wait_for_leader(first)
            first.run("hamgr config timing 750ms --yes", INSTALL_S)
            cluster.site.heal()
            cluster.wait_healthy("pending_restart")
            first.run("hamgr config timing 750ms --yes", INSTALL_S)
            assert all("maxSessionTimeout=30000" in node.read(RUNNING_SETTINGS) for node in nodes)
