"""The first start of an agent after an upgrade from version 0.2."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamgr.adapters.store import DirectoryStore
from hamgr.agent.startup import upgrade
from hamgr.agent.startup.startup import load_startup_config
from hamgr.client.zookeeper import ZooKeeperUnavailable
from hamgr.model.records import GroupPlan
from hamgr.model.types import Maintenance

pytestmark = pytest.mark.quick


EXAMPLE = Path(__file__).parents[4] / "etc/examples/postgresql.toml"


def unavailable(config):
    raise ZooKeeperUnavailable


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr("hamgr.client.zookeeper.read_incompatible", unavailable)
    startup = load_startup_config(EXAMPLE, lambda config: "n1", tmp_path, tmp_path, files=False)
    return startup, DirectoryStore(tmp_path)


@pytest.mark.parametrize(
    ("old", "maintenance", "starts"),
    [("n2", "off", False), ("n2", "ending", False), ("n2", "on", True), ("n1", "off", True)],
)
def test_old_peers_need_maintenance(node, monkeypatch, old, maintenance, starts):
    startup, store = node
    store.save_revision("cluster", 1)
    plan = SimpleNamespace(groups={"crm": GroupPlan(maintenance=Maintenance(maintenance))})
    for read in (lambda config: ({old}, plan), unavailable):
        monkeypatch.setattr("hamgr.client.zookeeper.read_incompatible", read)
        with nullcontext() if starts else pytest.raises(OSError, match=r"0\.2"):
            upgrade.check_upgrade(startup, store)


def test_new_node_never_needs_zookeeper_to_start(node):
    startup, store = node
    upgrade.check_upgrade(startup, store)
    store.save_revision("cluster", 1)
    upgrade.check_upgrade(startup, store)
