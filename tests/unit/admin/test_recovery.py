"""The configuration of a survivor (rule 28), and the rewriting of the times."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.adapters.store import DirectoryStore
from hamgr.admin.provision import config_text, files, host, zookeeper
from hamgr.admin.provision.config_text import PRESETS, NodeEntry, validated
from hamgr.admin.provision.files import PUBLIC, Changes
from hamgr.admin.provision.node import become_only_server, create_cluster
from hamgr.admin.provision.server_timing import update_server_timing
from hamgr.admin.recovery import configuration, conversion, preparation
from hamgr.client import zookeeper as records
from hamgr.config.apps.stored import with_current_profiles, with_stored
from hamgr.config.apps.table import RUNNING, StoredApp, StoredTables
from hamgr.model.errors import HamgrError

pytestmark = pytest.mark.quick

ETC = Path(__file__).parents[3] / "etc"
NODES = [NodeEntry(f"n{n}", (f"10.0.0.1{n}",)) for n in (1, 2, 3)]


def initial(preset: str) -> str:
    text = config_text.compose("acme", NODES, ["10.0.0.100/24"])
    return config_text.complete(text, "", PRESETS[preset], None)


@pytest.mark.parametrize("sample", sorted(ETC.glob("examples/*.toml")), ids=lambda path: path.stem)
def test_each_sample_becomes_one_node_with_its_own_server(sample: Path) -> None:
    text = config_text.complete(sample.read_text(), "", None, None)
    former = validated(text, None)
    node = [*former.node][1]
    draft = configuration.draft(text, former, node, 7, keeps_ensemble=False)
    config = validated(configuration.with_state(draft.text, former, 7), None)
    assert [*config.node] == [node] and config.group.keys() == former.group.keys()
    assert [*config.cluster.servers] == [zookeeper.server_id(config, node)]
    assert config.cluster.servers.keys().isdisjoint(former.cluster.servers)


@pytest.mark.parametrize("before", PRESETS)
@pytest.mark.parametrize("after", PRESETS)
def test_changed_timing_equals_that_of_a_new_cluster(before: str, after: str, tmp_path) -> None:
    text = config_text.with_timing(initial(before), PRESETS[after])
    config = validated(text, None)
    assert config == validated(initial(after), None)
    assert config_text.with_timing(text, PRESETS[after]) == text

    node = Changes(tmp_path)
    node.create(files.ZOO_CFG, zookeeper.zoo_cfg(validated(initial(before), None), 1, None), PUBLIC)
    (file,) = node.write()
    update_server_timing(config, tmp_path)
    assert sorted(file.read_text().split()) == sorted(zookeeper.zoo_cfg(config, 1, None).split())
    assert file.with_name("timing").exists() == (before != after)


def test_survivor_gets_a_server_that_the_former_agents_cannot_use(tmp_path: Path) -> None:
    text = initial("virtual-machine")
    former = validated(text, None)
    node = Changes(tmp_path)
    create_cluster(node, "n2", text, former, in_place=False)
    password = node.require(files.PASSWORD).strip()
    draft = configuration.draft(text, former, "n2", 7, keeps_ensemble=False)
    become_only_server(node, "n2", validated(draft.text, None))
    assert {*zookeeper.server_hosts(node.require(files.ZOO_CFG))} == {"10.0.0.12"}
    assert password not in node.require(files.JAAS)
    assert node.require(files.PASSWORD).strip() in node.require(files.JAAS)


@pytest.mark.parametrize("profile", ["tryton", "wordpress"])
def test_application_keeps_its_groups_and_takes_over_its_backups(profile: str) -> None:
    text = initial("emulated") + (
        f'[app.crm]\nprofile = "{profile}"\nhostname = "crm.example.com"\n'
        'address = "10.0.0.101/24"\n[app.crm.backup]\nrepository = "/srv/backups"\n'
        'encryption_key_file = "/etc/passphrase"\n'
    )
    stored = StoredTables(app={"crm": StoredApp(stage=RUNNING, profile=profile, site=50)})
    text, _ = with_current_profiles(with_stored(text, stored))
    text = config_text.with_timing(text, PRESETS["bare-metal"])
    former = validated(text, None)
    assert len({configuration.next_site(former, each, now=7) for each in former.node}) == 3
    site = configuration.next_site(former, "n2", now=7)
    draft = configuration.draft(text, former, "n2", site, keeps_ensemble=False)
    config = validated(configuration.with_state(draft.text, former, site), None)
    assert config.group.keys() == former.group.keys()
    assert config.group["crm-db"].service[0].settings.backup.site == site > 50
    assert config.application("crm").state.site == site


@pytest.mark.parametrize("fault", ["address", "records"])
def test_single_node_is_repaired_once(fault: str, tmp_path: Path, monkeypatch) -> None:
    text = config_text.complete(config_text.compose("acme", NODES[:1], ()), "", None, None)
    machine = Changes(tmp_path)
    create_cluster(machine, "n1", text, validated(text, None), in_place=False)
    list(machine.write())
    state = machine.locate(files.APPLIED).parent
    data = machine.locate(f"{zookeeper.DATA_DIRECTORY}/version-2")
    for directory in (state, data):
        directory.mkdir(parents=True)
    DirectoryStore(state).save_revision("old", 9)
    address = "10.0.0.77" if fault == "address" else "10.0.0.11"
    write = Mock()

    def read(config):
        if fault == "records" and data.exists():
            raise records.ZooKeeperUnavailable("no answer")
        return write.call_args.args[1:] if write.called else (None, None)

    for name in ("check", "start", "stop", "load_filter"):
        monkeypatch.setattr(host, name, Mock())
    monkeypatch.setattr(host, "main_address", lambda: address)
    monkeypatch.setattr("hamgr.config.load._is_here", lambda each: str(each) == address)
    monkeypatch.setattr(conversion, "_SERVER_START_S", 0)
    monkeypatch.setattr(records, "replace_all", write)
    for module in (records, preparation):
        monkeypatch.setattr(module, "read_remains", read)

    recovery = conversion.convert(preparation.prepare(tmp_path, ()), tmp_path, Mock())
    assert {*zookeeper.server_hosts(Changes(tmp_path).require(files.ZOO_CFG))} == {address}
    assert data.exists() == (fault == "address")
    assert preparation.prepare(tmp_path, ()) == recovery
    (state / "survivor.json").unlink()
    with pytest.raises(HamgrError):
        preparation.prepare(tmp_path, ())
