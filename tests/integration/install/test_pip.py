"""The guide for installing with pip leads to a working node."""

import pytest

from tests.integration.install import guide
from tests.integration.install.cluster import VIP, status
from tests.integration.install.nodes import fresh_nodes, wait_for
from tests.integration.install.sources import provide_sources

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

CONFIGURATION = f"""
[cluster]
name = "crm"
[node.n1]
addresses = ["10.0.0.11"]
[group.crm]
nodes = ["n1"]
vips = ["{VIP}/24"]
[[group.crm.service]]
name = "app"
start = "/bin/true"
stop = "/bin/true"
"""


def test_agent_and_deadman_run_from_a_virtual_environment():
    with fresh_nodes(1, packages=("python3-venv",)) as site:
        node = site["n1"]
        provide_sources(site, node)
        for command in guide.commands("install-with-pip.md"):
            node.run(command.text)
        node.write("crm.toml", CONFIGURATION)
        node.run("hamgr init --from-file crm.toml --timing virtual-machine")
        wait_for(lambda: status(node)["health"] == "healthy", "a healthy node")
        assert "deadman" in status(node)["groups"][0]["guarded_by"] and node.has_address(VIP)
        node.run("systemctl kill --signal=KILL hamgr")
        wait_for(lambda: not node.has_address(VIP), "the removal of the VIP")
        wait_for(lambda: status(node)["health"] == "healthy", "the restart of the agent")
        assert "Traceback" not in node.journal("-u", "hamgr")
