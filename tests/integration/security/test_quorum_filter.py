"""The kernel accepts the filter for ZooKeeper's quorum ports in both address families."""

import re
import subprocess

import pytest

from hamgr.admin.provision import filter_rules, zookeeper
from hamgr.options.values import ZooKeeperAddress
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.nightly


LOAD = ("unshare", "--net", "sh", "-ec", "nft --file -; nft list ruleset")


@pytest.mark.parametrize("prefix", ["192.0.2.", "2001:db8::"])
@pytest.mark.parametrize("count", [1, 3])
def test_filter_loads_despite_an_invalid_configuration_and_an_unknown_source(
    prefix: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(filter_rules, "_source_addresses", lambda peers: [p + 9 for p in peers])
    servers = [
        ZooKeeperAddress(f"{prefix}{number + 1}", zookeeper.CLIENT_PORT) for number in range(count)
    ]
    script = filter_rules.script(
        "\n".join(zookeeper.address_settings(dict(enumerate(servers, 1)), 1)), [GOOD, "["], 0
    )
    rules = subprocess.check_output(LOAD, input=script, text=True)
    assert all(server.host in rules for server in servers)


@pytest.mark.parametrize(
    ("is_managed", "is_local", "is_filtered"),
    [(True, False, True), (False, False, False), (True, True, False)],
)
def test_node_without_a_server_never_blocks_a_server_of_another_unit(
    is_managed: bool, is_local: bool, is_filtered: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zookeeper, "is_managed", lambda config: is_managed)
    monkeypatch.setattr(filter_rules, "_source_addresses", lambda peers: peers if is_local else ())
    text = re.sub(r"zookeeper = \[.*?\]", 'zookeeper = ["192.0.2.1"]', GOOD)
    script = filter_rules.script_without_server([text], 0)
    assert ("192.0.2.1" in subprocess.check_output(LOAD, input=script, text=True)) == is_filtered
