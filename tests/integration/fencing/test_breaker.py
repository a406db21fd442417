"""The lab's own fence device, with which people try fencing without a board."""

import json
import os

import pytest

from hamgr.lab.lab import Lab
from tests.integration.lab.harness import running_lab

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.real,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]
OWN = """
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


def ask(lab: Lab, node: str, *words: str) -> None:
    done = lab.hamgr(node, *words, "--yes", "--json")
    assert done.returncode == 0 and json.loads(done.stdout)["state"] == "done", done.stdout


def test_nodes_are_cut_off_and_can_run_services_when_they_are_back() -> None:
    """Also if whoever switched them on has been booted since: what a node has for itself does not
    go with the node whose device started it."""
    with running_lab("breaker", own=OWN) as lab:
        lab.heal()
        for node, by in (("n1", "n2"), ("n2", "n3"), ("n3", "n1")):
            ask(lab, by, "fence", node)
            lab.wait_settled()  # the device gives the power back
        for node, owner in (("n1", "n2"), ("n2", "n3"), ("n3", "n1"), ("", "n2")):
            ask(lab, "n2", "switchover", "app", "--to", owner)
            if node:  # it has no group, so nobody cuts it off
                lab.crash(node)
                lab.boot(node)
            lab.heal()
