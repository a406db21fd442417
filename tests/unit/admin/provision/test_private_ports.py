"""The packet filter follows the key `private_ports`. The suite crm tests it with packets."""

import asyncio
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hamgr.adapters.process.client import CommandResult
from hamgr.adapters.store import StoredConfiguration
from hamgr.admin.provision import filter_rules, quorum_filter
from hamgr.admin.provision.filter_rules import private_ports, private_ports_script
from hamgr.agent.startup import apps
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
    assert "drop" not in private_ports_script(*private_ports([CONFIGURATION.format([])]))
    script = private_ports_script(*private_ports(CONFIGURATION.format([p]) for p in (8000, 6379)))
    assert "{ 6379, 8000 } counter drop" in script
    assert "{ 10.0.0.11 } accept" in script


def test_port_must_be_valid() -> None:
    assert parse(CONFIGURATION.format([70000])).errors


def test_port_is_closed_before_its_service_starts_and_until_it_has_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def systemctl(argv: list[str], timeout_s: float) -> CommandResult:
        if any("filter" in each for each in argv):
            quorum_filter.main(tmp_path)
        return CommandResult(0)

    former, current, coming = (CONFIGURATION.format([port]) for port in (8001, 8002, 8003))
    saved, nft = StoredConfiguration(2, current, (former,)), MagicMock()
    for module in (apps, filter_rules):
        monkeypatch.setattr(module, "NEXT_REVISION", tmp_path / "next.toml", raising=False)
    monkeypatch.setattr(apps, "run_program", systemctl)
    monkeypatch.setattr(filter_rules, "load_configuration", lambda _: saved)
    monkeypatch.setattr(filter_rules, "host", MagicMock(is_in_use=lambda _: False))
    monkeypatch.setattr(filter_rules.files, "read_text", lambda _: "")
    monkeypatch.setattr(quorum_filter, "INPUT_COMMANDS", ())
    monkeypatch.setattr(quorum_filter, "CACHE", tmp_path / "missing/rules")
    monkeypatch.setattr(quorum_filter.programs, "run", nft)
    monkeypatch.setattr(quorum_filter.port_routing, "restrict", routing := MagicMock())
    asyncio.run(apps.AppSetup("n1", ()).prepare(coming))
    assert "{ 8001, 8002, 8003 } counter drop" in nft.call_args.kwargs["input"]
    assert routing.call_args.args[0] == {8001, 8002, 8003}


def test_rules_are_loaded_at_each_run_but_derived_only_after_a_change(tmp_path, monkeypatch):
    derive = MagicMock(return_value=("first", [80], ["10.0.0.1"]))
    nft = MagicMock()
    monkeypatch.setattr(filter_rules, "derive_rules", derive)
    monkeypatch.setattr(quorum_filter, "CACHE", tmp_path / "rules")
    monkeypatch.setattr(quorum_filter, "MAX_AGE_S", float("inf"))
    monkeypatch.setattr(quorum_filter, "INPUT_FILES", ())
    monkeypatch.setattr(quorum_filter, "INPUT_COMMANDS", ())
    monkeypatch.setattr(quorum_filter.programs, "run", nft)
    monkeypatch.setattr(quorum_filter.port_routing, "restrict", MagicMock())
    quorum_filter.main(tmp_path)
    derive.return_value = ("second", [], [])
    quorum_filter.main(tmp_path)
    (tmp_path / "configuration.json").write_text("{}")
    quorum_filter.main(tmp_path)
    assert [call.kwargs["input"] for call in nft.call_args_list] == ["first", "first", "second"]


def test_files_from_which_the_rules_are_derived_invalidate_them():
    read = {filter_rules.files.CONFIG, filter_rules.files.ZOO_CFG, str(filter_rules.NEXT_REVISION)}
    assert read <= set(quorum_filter.INPUT_FILES)
