"""The modules that the agent loads. All of them stay in its locked memory."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.quick


HEAVY = {
    *("pyroute2.iproute", "pyroute2.ndb", "scapy", "rich", "cryptography", "jinja2", "aiohttp"),
    *("psycopg", "pymysql", "pymongo", "boto3", "google"),
    *("sqlite3", "unittest", "urllib.request", "email", "tomlkit"),
}
START = """
import sys, hamgr.cli.main, hamgr.cli.agent, hamgr.drivers.registry
hamgr.drivers.registry.preload()
"""
ENCODE = """
from hamgr.adapters.net import messages
from hamgr.adapters.net.vip import Nic, GroupRoute, GroupRule, Subnet
before = set(sys.modules)
subnet = Subnet(bytes([10, 0, 0, 0]), 8)
messages.add_route(GroupRoute(subnet), 1)
messages.add_rule(GroupRule(100, 7, subnet, subnet))
messages.add_macvlan("vmac", Nic(1, "eth0", bytes(6), True), bytes(6))
print(*set(sys.modules) - before)
"""


def output_after_start(program: str) -> list[str]:
    return subprocess.check_output([sys.executable, "-c", START + program], text=True).split()


def test_agent_imports_no_heavy_module():
    assert not HEAVY & set(output_after_start("print(*sys.modules)"))


def test_encoding_a_netlink_request_imports_nothing():
    assert not output_after_start(ENCODE)


@pytest.mark.ci
def test_third_party_driver_can_use_all_of_pyroute2():
    program = "from pyroute2 import IPRoute, netns; print(IPRoute.__name__, netns.__name__)"
    assert output_after_start(program) == ["IPRoute", "pyroute2.netns"]
    assert output_after_start("import pyroute2; print(pyroute2.netns.create.__name__)") == [
        "create"
    ]
