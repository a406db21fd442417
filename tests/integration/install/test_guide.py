"""The installation guide leads from three fresh machines to a failover."""

import json

import pytest

from tests.integration.install import guide
from tests.integration.install.cluster import VIP, Cluster, status
from tests.integration.install.nodes import PACKAGE_S, fresh_nodes, wait_for

pytestmark = [pytest.mark.affected, pytest.mark.timeout(1500)]

ABOUT_THE_MACHINE = {"rings", "watchdog", "clock rate", "latency", "real time"}
"""Checks of `hamgr doctor` that report on the hardware, the load, or a container's memory limit."""


def test_three_nodes_need_at_most_ten_commands():
    assert sum(len(command.nodes) for command in guide.commands() if command.step <= 3) <= 10


def check_doctor(node):
    findings = json.loads(node.attempt("hamgr doctor --json").stdout)["findings"]
    reported = [
        finding
        for finding in findings
        if finding["severity"] != "ok"
        and (finding["check"], finding["severity"]) != ("server versions", "note")
        and (finding["severity"] == "fault" or finding["check"] not in ABOUT_THE_MACHINE)
    ]
    assert not reported, json.dumps(reported, indent=1)


def test_guide_leads_to_a_failover():
    with fresh_nodes() as site:
        cluster, n2 = Cluster(site), site["n2"]
        # The guide tells the reader to copy the package file to each machine.
        site.each(lambda node: node.run("apt-get update -qq; apt-get download hamgr"))
        with cluster.single_holder():
            for command in guide.commands():
                nodes = [site[name] for name in command.nodes]
                if command.text == "hamgr status":  # The reader repeats it until it is healthy.
                    cluster.wait_healthy()
                elif command.text == "hamgr doctor":
                    site.each(check_doctor)
                elif "kill" in command.text:
                    assert cluster.holder() == n2
                    wait_for(lambda: status(n2)["groups"][0]["successor"], "a successor")
                    n2.run(command.text)
                    cluster.holder(other_than=n2)
                else:
                    site.each(lambda node: node.run(command.text, PACKAGE_S), nodes)  # noqa: B023
        assert cluster.holder() != n2
        n2.run(f"ping -c 1 -w 30 {VIP}")
        for node in site.nodes:
            assert node.run("systemctl list-units --failed --no-legend") == ""
            assert node.attempt("command -v cc pip pip3").stdout == ""
