"""Requests that have waited for a leader (rule 35.8)."""

from types import SimpleNamespace

import pytest

from hamgr.adapters.zookeeper import tree
from hamgr.model.records import Request
from hamgr.model.types import SECOND
from tests.unit.engine.cluster import Cluster, settled
from tests.unit.engine.script_runner import _spec

pytestmark = pytest.mark.ci


UNIX_TIME = 1_800_000_000
REQUESTS = [
    {"kind": "switchover", "group": "crm", "node": "n3"},
    {"kind": "standby", "node": "n1"},
    {"kind": "maintenance-on"},
]


class Dated(Cluster):
    def _read(self, path):
        read = super()._read(path)
        return tree.record_read(path, SimpleNamespace(value=read.record), read)

    def ask(self, age_s, fields):
        self.submit(Request(id="r", submitted_at=UNIX_TIME - age_s, **fields))

    def has_effect(self):
        plan = self.tree["plan"][0]
        group = plan.groups["crm"]
        return bool(plan.standby) or group.holder.node == "n3" or group.maintenance.value == "on"

    def is_done(self):
        self.advance(4 * SECOND)
        state = self.tree["requests/r"][0].state
        assert state != "open"
        return state == "done"


@pytest.fixture
def cluster(monkeypatch):
    cluster = Dated(_spec(services="s:unit"))
    clock = SimpleNamespace(time_ns=lambda: UNIX_TIME * SECOND, monotonic_ns=lambda: cluster.now)
    monkeypatch.setattr(tree, "time", clock)
    return settled(cluster)


@pytest.mark.parametrize("fields", REQUESTS)
@pytest.mark.parametrize("age_s", [60, 180])
def test_new_leader_refuses_an_old_request(cluster, fields, age_s):
    cluster.crash("n1")
    cluster.ask(age_s, fields)
    cluster.advance(SECOND)
    cluster.boot("n1")
    cluster.advance(8 * SECOND)
    assert cluster.is_done() == cluster.has_effect() == (age_s == 60)


@pytest.mark.parametrize("fields", REQUESTS)
@pytest.mark.parametrize("was_read", [False, True])
@pytest.mark.parametrize("age_s", [60, 180])
def test_leader_refuses_an_old_request_after_a_zookeeper_outage(cluster, fields, was_read, age_s):
    cluster.advance(6 * SECOND)
    leader = cluster.tree["leader"]
    cluster.offline.update(cluster.engines)
    cluster.ask(age_s, fields)
    for node in cluster.engines:
        if was_read:
            cluster.deliver(node, cluster._read("requests/r"))
        cluster.disconnect(node)
    cluster.advance(6 * SECOND)
    for node in cluster.engines:
        cluster.connect(node)
    assert cluster.is_done() == cluster.has_effect() == (age_s == 60)
    assert cluster.tree["leader"] == leader


@pytest.mark.parametrize("fields", REQUESTS)
def test_wrong_clock_does_not_block_requests(cluster, fields):
    cluster.advance(6 * SECOND)
    cluster.ask(86400, fields)
    assert cluster.is_done()


@pytest.mark.parametrize("fields", REQUESTS[:2])
def test_new_leader_finishes_an_old_request_that_has_begun(cluster, fields):
    cluster.advance(6 * SECOND)
    cluster.latency_by_action["stop"] = 5 * SECOND
    term = cluster.tree["leader"][0].term
    cluster.ask(86400, fields)
    cluster.advance(SECOND // 2)
    cluster.disconnect("n1")
    cluster.advance(4 * SECOND)
    assert cluster.tree["leader"][0].term > term
    assert cluster.is_done()
