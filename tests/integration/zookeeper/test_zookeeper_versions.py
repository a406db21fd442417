"""The options of hamgr-zookeeper.service keep Debian 13's ZooKeeper from losing a write."""

import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from hamgr.admin.doctor.collect.zookeeper import _server
from hamgr.admin.doctor.facts import EnsembleFacts
from hamgr.admin.doctor.finding import FindingSeverity
from hamgr.admin.doctor.zookeeper import server_versions
from hamgr.admin.provision.zookeeper import JAVA_PROPERTIES, UNIT
from hamgr.options.values import ZooKeeperAddress as Address
from tests.integration.install.images import ROOT, private_apt
from tests.lab.netns import run
from tests.support import zookeeper
from tests.support.netns import eventually
from tests.support.zookeeper import START_S, Server
from tests.unit.admin.doctor.healthy_facts import here

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

SHIPPED = re.findall(r"-Dzookeeper\.\S+", (ROOT / "systemd" / UNIT).read_text())


@pytest.fixture(scope="module")
def jars(tmp_path_factory: pytest.TempPathFactory) -> Path:
    scratch = tmp_path_factory.mktemp("zookeeper")
    private_apt(scratch, "trixie", "download", "libzookeeper-java")
    run("dpkg-deb", "--extract", str(next(scratch.glob("*.deb"))), str(scratch))
    return scratch / "usr/share/java"


@contextmanager
def connected(server: Server) -> Iterator[KazooClient]:
    client = KazooClient(server.host, timeout=40)
    client.start(START_S)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def lost_writes(servers: list[Server]) -> set[str]:
    """Let a server catch up, become the leader, and update another one (ZOOKEEPER-4925)."""
    successor, stale, leader = sorted(servers, key=Server.mode)
    with connected(leader) as client:
        client.create("/first")
        with connected(stale) as reader:
            reader.sync("/")
        stale.kill()
        client.create("/before")
        successor.signal(signal.SIGSTOP)
        client.create_async("/during")
        eventually(lambda: leader.has_logged(b"/during"), within_s=START_S)
        successor.kill()
        successor.start()
        successor.wait()
    with connected(successor) as client:
        client.create("/after")
        committed = set(client.get_children("/"))
    assert "during" in committed
    leader.kill()
    stale.start()
    stale.wait()
    with connected(stale) as client:
        client.sync("/")
        return committed - set(client.get_children("/"))


@pytest.mark.parametrize(
    ("options", "lines", "lost", "severity"),
    [
        pytest.param(
            SHIPPED, [], set(), FindingSeverity.NOTE, id="unit", marks=pytest.mark.affected
        ),
        pytest.param([], ["forceSnapshotSync=true"], set(), FindingSeverity.NOTE, id="remedy"),
        pytest.param([], [], {"during"}, FindingSeverity.WARNING, id="defaults"),
    ],
)
def test_write_is_lost_exactly_if_doctor_warns(jars, monkeypatch, options, lines, lost, severity):
    *java, _, class_path = (word for word in zookeeper.JAVA if word not in JAVA_PROPERTIES)
    # The jute jar comes first, because the manifest of the other names this machine's copy.
    class_path = f"{jars}/zookeeper-jute.jar:{jars}/zookeeper.jar:{class_path}"
    monkeypatch.setattr(zookeeper, "JAVA", [*java, *options, "-cp", class_path])
    with zookeeper.ensemble(3, tick_ms=2000, lines=lines) as servers:
        answers = tuple(_server(None, START_S, Address(s.address, s.port)) for s in servers)
        (finding,) = server_versions(here(), EnsembleFacts(servers=answers))
        assert "3.9.3" in finding.what
        assert (lost_writes(servers), finding.severity) == (lost, severity)


def test_labs_use_the_options_of_the_unit():
    assert set(JAVA_PROPERTIES) <= set(SHIPPED)
