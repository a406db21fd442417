"""The agent asks for its packet filter when the kernel reports that a firewall has deleted it."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.affected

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
