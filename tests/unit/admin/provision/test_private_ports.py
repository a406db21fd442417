"""The packet filter follows the key `private_ports`. The suite crm tests it with packets."""

import pytest

from hamgr.admin.provision.quorum_filter import private_ports_script
from hamgr.config.load import parse

pytestmark = pytest.mark.quick

CONFIGURATION = """
[cluster]
name = "crm"
zookeeper = ["10.0.0.11:2181"]
key_file = "/etc/hamgr/cluster.key"
[node.n1]
addresses = ["10.0.0.11"]
[group.app]
nodes = ["n1"]
service = [{{ name = "server", driver = "systemd", unit = "a.service", private_ports = {} }}]
"""


def test_only_configured_ports_are_closed() -> None:
    assert "drop" not in private_ports_script([CONFIGURATION.format([])])
    script = private_ports_script([CONFIGURATION.format([8000]), CONFIGURATION.format([6379])])
    assert "{ 6379, 8000 } counter drop" in script
    assert "{ 10.0.0.11 } accept" in script


def test_port_must_be_valid() -> None:
    assert parse(CONFIGURATION.format([70000])).errors
