"""Test the lab's built-in fence device, which lets users try fencing without a BMC."""

import json

import pytest

from tests.integration.lab.harness import running_lab
from tests.lab.lab import Lab

pytestmark = pytest.mark.nightly


CONFIG = """
[group.app]
nodes = ["n1", "n2", "n3"]
vips = ["10.77.1.100/24"]
fencing = "required"

[[group.app.service]]
name = "app"
start = ["/usr/bin/touch", "{here}/app"]
stop = ["/usr/bin/rm", "-f", "{here}/app"]
monitor = { command = ["/usr/bin/test", "-e", "{here}/app"], interval = "200ms" }

[fence.power]
command = "{fence}"
nodes = ["n1", "n2", "n3"]
"""


def run_request(lab: Lab, node: str, *arguments: str) -> None:
    result = lab.hamgr(node, *arguments, "--yes", "--json")
    assert result.returncode == 0 and json.loads(result.stdout)["state"] == "done", result.stdout


@pytest.mark.timeout(300)
def test_fenced_nodes_can_run_services_after_reboot() -> None:
    """A node's private directory must survive a reboot of the node that powered it on."""
    with running_lab("breaker", custom_groups=CONFIG) as lab:
        lab.heal()
        for node, requester in (("n1", "n2"), ("n2", "n3"), ("n3", "n1")):
            run_request(lab, requester, "fence", node)
            lab.wait_settled()  # The device powers the node on again.
        for node, owner in (("n1", "n2"), ("n2", "n3"), ("n3", "n1"), ("", "n2")):
            run_request(lab, "n2", "switchover", "app", "--to", owner)
            if node:  # The node holds no group, so it is not fenced.
                lab.crash(node)
                lab.boot(node)
            lab.heal()
