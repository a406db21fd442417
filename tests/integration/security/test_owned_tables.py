"""A firewall cannot delete the packet filter. The suite app tests this with the shipped units."""

import subprocess
import sys

import pytest

from hamgr.databases.runtime.client_hold import hold_script
from tests.support.limitations import expect, known_limitation

pytestmark = pytest.mark.affected

PROGRAM = """
import socket, struct, subprocess
from hamgr.adapters.net.nftables import filter_chain
from hamgr.adapters.net.owned_tables import owned_table, replace_tables

def nft(*arguments):
    return subprocess.check_output(["nft", *arguments], text=True)

def load(port):
    chain = filter_chain("input", 0, [f"tcp dport {port} drop"])
    replace_tables(owner.fileno(), ["inet a", "inet b"], owned_table("inet a", [chain]))

owner = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)
owner.bind((0, 0))
nft("add table inet a; add table inet b")  # Version 0.3 has left these.
load(7001)
assert nft("list tables") == "table inet a\\n"
owner.send(struct.pack("=IHHII4x", 20, 10 << 8 | 1, 0x301, 99, 0))  # Its reply stays unread.
load(7002)
try:
    load("wrong")
except OSError:
    nft("flush ruleset; add table inet firewall")
rules = nft("list ruleset")
assert "7002" in rules and "7001" not in rules and "firewall" in rules
owner.close()
assert nft("list tables") == "table inet firewall\\n"
"""


def test_tables_change_only_through_their_socket() -> None:
    subprocess.run(["unshare", "--net", sys.executable, "-c", PROGRAM], check=True)


@known_limitation("L42")
def test_firewall_cannot_delete_the_hold_of_a_suspended_primary() -> None:
    script = "nft --file - && nft list tables && echo flushed && nft flush ruleset; nft list tables"
    command = ["unshare", "--net", "sh", "-c", script]
    output = subprocess.check_output(command, input=hold_script(5432, ()), text=True)
    before, after = output.split("flushed\n")
    assert before
    expect(after == before, "the table stays")
