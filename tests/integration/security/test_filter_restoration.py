"""hamgr's nftables tables beside an administrator's firewall."""

import subprocess
import sys

import pytest

from hamgr.admin.provision.quorum_filter import private_ports_script
from hamgr.databases.runtime.client_hold import hold_script
from tests.support.limitations import expect, known_limitation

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

PROGRAM = """
import asyncio, subprocess
from hamgr.adapters.net.nftables import delete_table, replace_table
from hamgr.adapters.process.client import CommandResult
from hamgr.admin.provision.quorum_filter import SERVICES_TABLE, TABLE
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
    tables = tables_after(private_ports_script([CONFIGURATION]), commands)
    assert "firewall" in tables and "hamgr_services" in tables


@known_limitation("L300")
def test_firewall_cannot_open_the_private_ports_for_a_moment() -> None:
    rules = private_ports_script([CONFIGURATION])
    expect(tables_after(rules, "nft flush ruleset"), "the table stays")


@known_limitation("L42")
def test_firewall_cannot_delete_the_hold_of_a_suspended_primary() -> None:
    expect(tables_after(hold_script(5432, ()), "nft flush ruleset"), "the table stays")
