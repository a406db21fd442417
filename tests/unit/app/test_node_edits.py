"""The revisions between one node and three are valid, and leave the first node independent."""

from functools import partial
from itertools import pairwise
from unittest.mock import Mock

import pytest

from hamgr.admin.nodes import changes
from hamgr.admin.operations.revision import valid_config
from hamgr.admin.provision import config_text, host, zookeeper
from hamgr.admin.recovery import configuration
from hamgr.app import node_edits
from hamgr.config.apps.stored import (
    with_current_profiles,
    with_state_of,
    with_stored,
    without_stored,
)
from hamgr.config.apps.table import RUNNING, StoredApp, StoredTables
from hamgr.config.diff import unsupported_changes
from hamgr.config.load import parse
from hamgr.config.specs import complete_group_spec
from hamgr.model.errors import HamgrError
from hamgr.model.types import MILLISECOND
from hamgr.options.values import TimeSpan

pytestmark = pytest.mark.quick

NEW = {"n2": ["10.0.0.12"], "n3": ["10.0.0.13"]}


def one_node(profile):
    text = config_text.compose("acme", [config_text.NodeEntry("n1", ("10.0.0.11",))], ())
    text = config_text.complete(text, "", None, None)
    text += f'[app.crm]\nprofile = "{profile}"\nhostname = "crm.example.com"\n'
    state = StoredApp(stage=RUNNING, profile=profile, user_id=60800)
    return with_current_profiles(with_stored(text, StoredTables(app={"crm": state})))[0]


@pytest.mark.parametrize(
    ("profile", "witness", "kept"),
    [("tryton", "", "n2"), ("tryton", "n3", "n1"), ("wordpress", "n3", "n1")],
)
def test_running_cluster_can_follow_each_revision_there_and_back(profile, witness, kept):
    texts = [one_node(profile)]
    for change in (
        partial(node_edits.with_idle_nodes, nodes=NEW, revision=4),
        partial(node_edits.with_members, witness=witness),
        node_edits.with_shared_files,
        partial(node_edits.without_pin, vip="10.0.0.100/24"),
        partial(node_edits.with_pin, node=kept),
        node_edits.without_members,
        node_edits.without_idle_nodes,
    ):
        texts.append(change(texts[-1]))
        assert change(texts[-1]) == texts[-1]
        assert not parse(texts[-1]).refusals
    configs = [*map(valid_config, texts)]
    for old, new in pairwise(configs):
        assert not unsupported_changes(old, new)
    servers = [len(each.group["crm-app"].nodes) for each in configs]
    assert servers == [1, 1, 1, 1, 2 if witness else 3, 1, 1, 1]
    assert [each.independent_node for each in configs] == ["n1", "n1", "n1", "", "", "", kept, kept]
    limits = [complete_group_spec("crm-db", each).services[0].monitor_timeout for each in configs]
    clustered = limits.pop(4)
    assert clustered < min(limits)
    assert [*configs[-1].node] == [kept]
    assert len(configs[-1].cluster.servers) == 1


def test_new_zookeeper_servers_have_no_majority_without_the_first():
    config = valid_config(node_edits.with_idle_nodes(one_node("tryton"), NEW, 4))
    for number, server in config.cluster.servers.items():
        hosts = zookeeper.server_hosts(zookeeper.zoo_cfg(config, number, None))
        assert {*hosts} == {"10.0.0.11", server.host}


def test_applied_file_cannot_end_the_pin():
    text = node_edits.with_members(node_edits.with_idle_nodes(one_node("tryton"), NEW, 4), "")
    stored = valid_config(text).stored
    assert valid_config(with_state_of(without_stored(text), stored)).stored == stored


def copying(text):
    return node_edits.with_members(node_edits.with_idle_nodes(text, NEW, 4), "")


def grown(text):
    return node_edits.without_pin(node_edits.with_shared_files(copying(text)), "10.0.0.100/24")


@pytest.mark.parametrize("profile", ["tryton", "wordpress"])
def test_survivor_can_grow_again_and_change_its_timing(profile):
    text = grown(one_node(profile))
    former = valid_config(text)
    draft = configuration.draft(text, former, "n1", 7, keeps_ensemble=False)
    text = grown(configuration.with_state(draft.text, former, 7))
    assert valid_config(text).group["crm-app"].nodes == former.group["crm-app"].nodes
    for interval_ms in (1500, 750):
        old = valid_config(text)
        text = config_text.with_timing(text, TimeSpan(interval_ms * MILLISECOND))
        assert not unsupported_changes(old, valid_config(text))
        assert not parse(text).refusals


def test_node_that_has_missed_the_end_of_a_cancelled_growth_can_leave(tmp_path, monkeypatch):
    text = copying(one_node("tryton"))
    monkeypatch.setattr(changes, "in_use", lambda _: valid_config(text))
    monkeypatch.setattr(host, "local_node", lambda *_: "n2")
    monkeypatch.setattr(host, "is_active", lambda _: True)
    monkeypatch.setattr(host, "disable_units", Mock())
    unreachable_cluster = changes.NodeChanges(tmp_path, 0, Mock(), Mock())
    unreachable_cluster.leave()
    text = node_edits.with_shared_files(text)
    with pytest.raises(HamgrError):
        unreachable_cluster.leave()
    host.disable_units.assert_called_once()
