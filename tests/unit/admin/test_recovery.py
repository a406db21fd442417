"""The configuration of a survivor (rule 28), and the rewriting of the times."""

from pathlib import Path

import pytest

from hamgr.admin.provision import config_text, files, zookeeper
from hamgr.admin.provision.config_text import PRESETS, NodeEntry, validated
from hamgr.admin.provision.files import PUBLIC, Changes
from hamgr.admin.provision.server_timing import update_server_timing
from hamgr.admin.recovery import configuration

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
