"""hamgr's nftables tables beside an administrator's firewall."""

import socket
import subprocess
import sys
from ipaddress import ip_address
from pathlib import Path

import pytest

from hamgr.admin.provision import port_routing
from hamgr.admin.provision.filter_rules import private_ports, private_ports_script, script
from hamgr.databases.runtime.client_hold import hold_script
from tests.lab import netns
from tests.support.limitations import expect, known_limitation
from tests.support.netns import Segment

pytestmark = pytest.mark.affected

CONFIGURATION = """
[cluster]
name = "crm"
zookeeper = ["10.0.0.11:2181"]
key_file = "/etc/hamgr/cluster.key"
[node.n1]
addresses = ["10.0.0.11"]
[group.app]
nodes = ["n1"]
service = [{ name = "server", driver = "systemd", unit = "a.service", private_ports = [7001] }]
"""

ZOO_CFG = "server.1=10.0.0.11:2888:3888\nsecureClientPortAddress=10.0.0.11\n"

PROGRAM = """
import asyncio, subprocess
from hamgr.adapters.net.nftables import delete_table, replace_table
from hamgr.adapters.process.client import CommandResult
from hamgr.admin.provision.filter_rules import SERVICES_TABLE, TABLE
from hamgr.agent.startup import port_filter

RULES, requests = replace_table(SERVICES_TABLE, []) + delete_table(TABLE), asyncio.Queue()

async def nft(script):
    subprocess.run(["nft", "--file", "-"], input=script, text=True, check=True)
    for _ in range(1000):
        await asyncio.sleep(0)

async def systemctl(argv, timeout_s):
    requests.put_nowait(argv)
    return CommandResult(0)

async def main():
    port_filter.run_program = systemctl
    task = asyncio.create_task(port_filter.maintain_filter())
    overflow = "add table inet other\\n" + "add chain inet other c\\n" + "".join(
        f"add rule inet other c tcp dport {port} drop\\n" for port in range(1, 500)
    )
    for firewall in ("", overflow):
        for script in (RULES, RULES, delete_table("inet other")):
            await nft(script)
        assert requests.empty(), "the unit would start itself for ever"
        await nft("flush ruleset\\n" + firewall)
        assert port_filter.FILTER_UNIT in requests.get_nowait()
    assert not task.done()

asyncio.run(main())
"""


def test_each_flush_runs_the_unit_once() -> None:
    subprocess.run(["unshare", "--net", sys.executable, "-c", PROGRAM], check=True)


def tables_after(rules: str, commands: str) -> str:
    """Load rules in a new network namespace, run shell commands, and list the tables."""
    assert "{" in rules
    command = ["unshare", "--net", "sh", "-ec", f"nft --file -; {commands}; nft list tables"]
    return subprocess.check_output(command, input=rules, text=True)


@pytest.mark.parametrize("between", ["true", "nft flush ruleset"], ids=["reload", "restart"])
def test_saved_ruleset_can_be_loaded(between: str) -> None:
    save = "nft add table inet firewall; saved=$(nft list ruleset); nft delete table inet firewall"
    commands = f'{save}; {between}; echo "$saved" | nft --file -'
    tables = tables_after(private_ports_script(*private_ports([CONFIGURATION])), commands)
    assert "firewall" in tables and "hamgr_services" in tables


@pytest.mark.parametrize("version", [4, 6])
def test_private_ports_stay_closed_without_the_filter(version: int) -> None:
    family = socket.AF_INET if version == 4 else socket.AF_INET6

    def connects(source: str, target: str, port: int) -> bool:
        server, client = (
            netns.open_socket(lan.namespace(each), family, socket.SOCK_STREAM)
            for each in (target, source)
        )
        with server, client:
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            server.bind(("", port))
            server.listen()
            client.settimeout(1.5)
            return not client.connect_ex((lan.address(target, version), port))

    def restrict(ports: list[int], *machines: str) -> None:
        admitted = [ip_address(lan.address(each, version)) for each in machines]
        lan.call("node", port_routing.restrict, ports, admitted, (), {*ports} & {7003})

    with Segment("node", "peer", "other") as lan:
        lan.call("node", Path("/proc/sys/net/ipv4/conf/all/rp_filter").write_text, "1")
        lan.ip("node", f"-{version} rule add priority 91 fwmark 1 lookup 7")
        before = lan.ip("node", f"-{version} rule show")
        for _ in range(2):
            restrict([7001, 7003, 40001], "peer")
        lan.run("node", "nft", "flush", "ruleset")
        assert not connects("other", "node", 7001)
        assert connects("peer", "node", 7001) and connects("node", "node", 7001)
        for old, new in ((0, 2000), (2000, 0)):  # A VRF needs the first of these moves.
            lan.ip("node", f"-{version} rule add priority {new} protocol kernel lookup local")
            lan.ip("node", f"-{version} rule delete priority {old}")
            restrict([7001, 7003, 40001], "peer")
            assert not connects("peer", "node", 7003) and connects("node", "node", 7003)
        assert connects("other", "node", 7002) and connects("node", "other", 7001)
        reserved = Path("/proc/sys/net/ipv4/ip_local_reserved_ports")
        assert lan.call("node", reserved.read_text).split() == ["40001"]

        restrict([7002], "other")
        assert connects("peer", "node", 7001) and connects("other", "node", 7002)
        assert not connects("peer", "node", 7002)
        restrict([], "other")
        assert lan.ip("node", f"-{version} rule show") == before


@known_limitation("L300")
def test_firewall_cannot_open_the_quorum_ports_for_a_moment() -> None:
    rules = script(ZOO_CFG, [CONFIGURATION], 0)
    expect(tables_after(rules, "nft flush ruleset"), "the table stays")


@known_limitation("L42")
def test_firewall_cannot_delete_the_hold_of_a_suspended_primary() -> None:
    expect(tables_after(hold_script(5432, ()), "nft flush ruleset"), "the table stays")
