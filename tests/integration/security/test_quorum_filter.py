"""The kernel accepts the filter for ZooKeeper's quorum ports in both address families."""

import subprocess

import pytest

from hamgr.options.values import Server
from hamgr.provision import quorum_filter, zookeeper
from tests.unit.config.files import GOOD


@pytest.mark.parametrize("prefix", ["192.0.2.", "2001:db8::"])
@pytest.mark.parametrize("count", [1, 3])
def test_filter_loads_despite_an_invalid_configuration_and_an_unknown_source(
    prefix: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quorum_filter, "_source_addresses", lambda peers: [p + 9 for p in peers])
    servers = [Server(f"{prefix}{number + 1}", zookeeper.CLIENT_PORT) for number in range(count)]
    script = quorum_filter.script(
        "\n".join(zookeeper.address_settings(dict(enumerate(servers, 1)), 1)), [GOOD, "["], 0
    )
    load = ("unshare", "--net", "sh", "-ec", "nft --file -; nft list ruleset")
    rules = subprocess.check_output(load, input=script, text=True)
    assert all(server.host in rules for server in servers)
