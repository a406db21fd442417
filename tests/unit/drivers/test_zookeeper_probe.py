"""The probe tells a stalled ZooKeeper server from one that is idle, busy or slow."""

import asyncio
from unittest.mock import MagicMock

import pytest

from hamgr.config.load import parse
from hamgr.config.probes import probe_plan
from hamgr.drivers.checks import prober, probes
from hamgr.drivers.checks.prober import STALL_SAMPLES, Prober

pytestmark = pytest.mark.quick

CONFIGURATION = """
[cluster]
name = "crm"
zookeeper = ["{host}:2181"]
zookeeper_ids = {ids}
key_file = "/etc/hamgr/cluster.key"
[node.n1]
addresses = ["10.0.0.11"]
"""
MEMBERS = b"serverId=1\nserver.1=10.0.0.11:2888:3888:participant\n"
IDLE, WAITING = (7, 0), (7, 8)
"""The last transaction and the number of outstanding requests."""


def probe(monkeypatch, samples, host="10.0.0.11", ids=()):
    """Return whether each sample has failed, and the number of restarts."""
    plan = probe_plan(parse(CONFIGURATION.format(host=host, ids=[*ids])).config)
    remaining, failed = [*samples], []

    def query(tls, server, command, within_s):
        if command == "conf":
            return MEMBERS, ""
        return b"Zxid: 0x%x\nOutstanding: %d\nMode: leader\n" % remaining.pop(0), ""

    async def ask(request):
        failed.extend(bool(each.failures) for each in own.statuses())
        if not remaining:
            raise EOFError
        return [probes._ask_server(request)]

    async def no_wait(seconds):
        pass

    monkeypatch.setattr(probes, "query", query)
    monkeypatch.setattr(prober.asyncio, "sleep", no_wait)
    own = Prober("n1", plan, MagicMock(ask=ask), MagicMock(), MagicMock())
    own.on_stalled_server = restart = MagicMock()
    with pytest.raises(EOFError):
        asyncio.run(own._repeat(*prober.jobs("n1", plan, {}, ("n1",))))
    return failed, restart.call_count


@pytest.mark.parametrize(
    "samples",
    [
        pytest.param([IDLE] * 20, id="idle"),
        pytest.param([(zxid, 8) for zxid in range(20)], id="busy"),
        pytest.param([*[WAITING] * (STALL_SAMPLES - 1), IDLE] * 5, id="slow"),
    ],
)
def test_working_server_passes(monkeypatch, samples):
    assert probe(monkeypatch, samples) == ([False] * len(samples), 0)


@pytest.mark.parametrize(
    ("host", "ids", "restarts"), [("10.0.0.11", (), 1), ("10.0.0.11", (1,), 1), ("zk", (), 0)]
)
def test_stalled_server_fails_and_is_restarted_if_it_is_local(monkeypatch, host, ids, restarts):
    failed, count = probe(monkeypatch, [*[WAITING] * (STALL_SAMPLES + 2), IDLE], host, ids)
    assert failed == [*[False] * (STALL_SAMPLES - 1), True, True, True, False]
    assert count == restarts
