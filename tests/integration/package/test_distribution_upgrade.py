"""The package survives the upgrade to Debian 13, which replaces Python under the agent."""

import signal

import pytest

from tests.integration.install import images
from tests.integration.install.cluster import VIP, install_package, status
from tests.integration.install.nodes import fresh_nodes, wait_for
from tests.integration.install.system_upgrade import offer_debian_13

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(2400)]

APT = "apt-get -y --no-install-recommends -o Dpkg::Options::=--force-unsafe-io"
CONFIGURATION = f"""
[cluster]
name = "crm"
[node.n1]
addresses = ["10.0.0.11"]
[upgrades]
restart = "never"
[group.crm]
nodes = ["n1"]
vips = ["{VIP}/24"]
stop_within = "20s"
[[group.crm.service]]
name = "app"
driver = "systemd"
unit = "app.service"
[[group.crm.service]]
name = "agent"
driver = "ocf"
agent = "ocf:test:State"
"""
HOOK = """
[[group.crm.service]]
name = "hook"
start = "/bin/touch /run/hamgr/hook"
stop = "/bin/rm -f /run/hamgr/hook"
"""
# The emulated commands of Pacemaker are Python programs.
RESOURCE_AGENT = """#!/bin/sh -e
case $1 in
start) crm_node -n >/run/hamgr/resource ;;
stop) rm -f /run/hamgr/resource ;;
monitor) [ -s /run/hamgr/resource ] || exit 7 ;;
meta-data) echo '<resource-agent name="State"><parameters/><actions/></resource-agent>' ;;
esac
"""


def agent(node):
    return node.run("systemctl show -P MainPID hamgr")


def problems(node):
    return {problem["code"] for problem in status(node)["problems"]}


def test_agent_keeps_working_and_restarts_with_the_new_python(monkeypatch):
    monkeypatch.setattr(images, "RELEASE", "bookworm")
    with fresh_nodes(1) as site:
        node = site["n1"]
        node.write("/usr/lib/ocf/resource.d/test/State", RESOURCE_AGENT, 0o755)
        install_package(node)
        node.write("crm.toml", CONFIGURATION)
        node.run("hamgr init --from-file crm.toml --timing 2s; hamgr status --wait", 400)
        before = agent(node)

        offer_debian_13(node)
        planned = node.run("apt-get update -qq; apt-get --simulate full-upgrade")
        assert "Inst python3.13 " in planned and "Remv hamgr " not in planned
        node.run(f"{APT} install python3 python3-systemd", 1200)
        node.run(f"{APT} purge 'python3.11*' 'libpython3.11*'; test ! -e /usr/bin/python3.11", 600)
        node.run("for each in /usr/lib/hamgr/releases/*; do test -e $each/compiled-*-313; done")
        wait_for(lambda: "pending_restart" in problems(node), "the report")
        assert node.has_address(VIP)

        node.signal(node.processes(r"process/runner\.py"), signal.SIGKILL)
        node.write("/etc/hamgr/hamgr.toml", node.read("/etc/hamgr/hamgr.toml") + HOOK)
        node.run("hamgr config apply --yes --no-rollback")
        node.run("hamgr group restart crm --yes")
        node.run("test -s /run/hamgr/resource; test -e /run/hamgr/hook")
        assert agent(node) == before

        node.run("systemctl restart hamgr")
        wait_for(lambda: node.has_address(VIP), "the group")
        assert node.run(f"readlink /proc/{agent(node).strip()}/exe").strip().endswith("3.13")
        assert "Traceback" not in node.journal("-t", "hamgr")
