"""Enable TLS, SASL and ACLs under a running cluster, following the steps in the manual."""

import json
import sys
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from tests.integration.lab.harness import (
    Harness,
    assert_uninterrupted,
    other_node,
    run_operation,
    running_lab,
    settled_harness,
)
from tests.lab import config_text, secure_zookeeper, zookeeper
from tests.lab.lab import Lab
from tests.lab.node import ZOOKEEPER

pytestmark = pytest.mark.nightly


PRINT_ACLS_SCRIPT = """
import sys
from kazoo.client import KazooClient
hosts, files = sys.argv[1:]
zk = KazooClient(hosts=hosts, use_ssl=True, ca=f"{files}/ca.pem", certfile=f"{files}/client.pem",
                 keyfile=f"{files}/client.key", sasl_options={"mechanism": "DIGEST-MD5",
                 "username": "hamgr",
                 "password": open(f"{files}/zookeeper.password").read().strip()})
zk.start()
def below(path):
    return [path, *(child for name in zk.get_children(path) for child in below(f"{path}/{name}"))]
for path in below("/hamgr"):
    print(sorted((acl.id.scheme, acl.id.id, acl.perms) for acl in zk.get_acls(path)[0]))
zk.stop()
"""
OPEN = "[('world', 'anyone', 31)]"
CLOSED = f"[('sasl', '{secure_zookeeper.USER}', 31)]"


@pytest.fixture
def harness() -> Iterator[Harness]:
    with running_lab("later") as lab, settled_harness(lab) as harness:
        yield harness


@pytest.mark.timeout(300)
def test_securing_zookeeper_does_not_interrupt_the_cluster(harness: Harness) -> None:
    lab, holder = harness.lab, harness.client.served_by
    assert access_control(lab) == {"fault"}
    secure = replace(lab.spec, secure=True)
    zookeeper.make_secrets(secure)
    for name in lab.spec.servers:
        lab.nodes[name].spec = secure
        later = ("sslQuorum", "ssl.quorum.", "enforce.")
        lines = [
            line
            for line in secure_zookeeper.lines(lab.directory, name)
            if not line.startswith(later)
        ]
        more = "\n".join((f"secureClientPort={secure_zookeeper.PORT}", *lines, ""))
        restart_server(harness, name, more)
    secure_config = config_text.text(secure, lab.directory)
    restart_agents(harness, secure_config.replace("set_acls = true\n", ""))
    assert set(acls(lab)) == {OPEN}
    restart_agents(harness, secure_config)
    assert set(acls(lab)) == {CLOSED}
    for name in lab.spec.servers:
        restart_server(harness, name, without=f"\nclientPort={zookeeper.PORT}")
    assert lab.hamgr(holder, "status", "--wait", "60").returncode == 0
    assert access_control(lab) == {"ok"}
    assert_uninterrupted(harness, holder)
    target = other_node(harness, holder)
    run_operation(harness, holder, "switchover", "app", "--to", target)
    lab.wait_settled()
    assert harness.shared() == 0


def restart_server(harness: Harness, name: str, more: str = "", without: str = "") -> None:
    """Edit a ZooKeeper server's configuration, restart it, and wait for the cluster to settle."""
    node = harness.lab.nodes[name]
    node.kill_zookeeper()
    file = node.directory / ZOOKEEPER / "zoo.cfg"
    assert without in file.read_text()
    file.write_text(file.read_text().replace(without, "") + more)
    node.start_zookeeper()
    node.wait_zookeeper()
    harness.lab.wait_settled()


def restart_agents(harness: Harness, text: str) -> None:
    """Apply a configuration and restart all agents in maintenance, so that no group moves."""
    lab = harness.lab
    (lab.directory / config_text.FILE).write_text(text)
    applied = lab.hamgr(next(iter(lab.nodes)), "config", "apply", "--yes", "--overwrite")
    assert applied.returncode == 0, applied.stdout + applied.stderr
    assert "start" in applied.stdout
    run_operation(harness, next(iter(lab.nodes)), "maintenance", "on")
    for name in lab.nodes:
        lab.stop_agent(name)
        lab.start_agent(name)
        lab.wait_status(lambda snapshot: snapshot["zookeeper"], "do not reach ZooKeeper")
    run_operation(harness, next(iter(lab.nodes)), "maintenance", "off")
    lab.wait_settled()


def access_control(lab: Lab) -> set[str]:
    """Return the severities of doctor's findings about access to ZooKeeper."""
    findings = json.loads(lab.hamgr("n1", "doctor", "--json").stdout)["findings"]
    return {finding["severity"] for finding in findings if finding["check"] == "access control"}


def acls(lab: Lab) -> list[str]:
    hosts = f"10.77.1.11:{secure_zookeeper.PORT}"
    return lab.output(
        "n1", [sys.executable, "-c", PRINT_ACLS_SCRIPT, hosts, str(lab.directory)]
    ).splitlines()
