"""The agents repair an ensemble that has stopped committing (ZOOKEEPER-4685)."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.integration.install.cluster import Cluster
from tests.integration.install.nodes import Node
from tests.integration.install.tracing import traced

pytestmark = pytest.mark.nightly

PYTHON = "/usr/lib/hamgr/current/bin/python3"
ATTEMPTS = 25
INTERRUPTION = """
import os, re, subprocess, sys, time
from kazoo.client import KazooClient
from hamgr.admin.provision import files

def nft(script):
    subprocess.run(["nft", script], check=True)

def connect():
    login = {"username": "hamgr", "password": open(files.PASSWORD).read().strip()}
    client = KazooClient(
        f"{sys.argv[1]}:2281", timeout=10, use_ssl=True, ca=files.CA_CERTIFICATE,
        certfile=files.NODE_IDENTITY, keyfile=files.NODE_IDENTITY,
        sasl_options={"mechanism": "DIGEST-MD5", **login},
    )
    client.start(120)
    return client

def follower_ports():
    sockets = subprocess.check_output(["ss", "-Htn", "state", "established", "sport = :2888"])
    return re.findall(r":2888\\s+\\S+:(\\d+)", sockets.decode())

followers = follower_ports()
if len(followers) == 2:
    client = connect()
    client.ensure_path("/test")
    nft("add table inet test; add chain inet test out { type filter hook output priority 0; }")
    nft(f"add rule inet test out tcp dport {followers[0]} drop")
    while followers[0] in follower_ports():
        time.sleep(0.02)
    nft(f"add rule inet test out tcp dport {followers[1]} drop")
    for _ in range(10):
        client.set_async("/test", b"open")
    time.sleep(4)
    nft("delete table inet test")
    connect().set("/test", b"committed")
os._exit(0)
"""
"""On the leader, makes the followers rejoin in turn while transactions are open, and writes.

The second follower is cut off only when the first has timed out. The first thus has the whole of
`syncLimit` to rejoin. If it is late, a new election commits the transactions, and nothing stalls.
"""


def invocation(node: Node) -> str:
    return node.run("systemctl show --property=InvocationID hamgr-zookeeper")


def peer_thread(node: Node) -> Path:
    """Return the directory in /proc of the thread with which the server follows its leader."""
    for pid in node.processes("^/usr/bin/java "):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                if (thread / "comm").read_text().startswith("QuorumPeer["):
                    return thread
    raise AssertionError(f"ZooKeeper is not running on {node}")


@contextmanager
def delayed_confirmation(nodes: Sequence[Node]) -> Iterator[None]:
    """Make a rejoining follower acknowledge the open transactions before it confirms the leader.

    The confirming thread first wakes the acknowledging one, and then nearly always finishes before
    it on a fast machine. It is therefore paused for 30 ms after each call of futex(2).
    """
    followers = [node for node in nodes if not node.run("ss -Htln 'sport = :2888'")]
    threads = [*map(peer_thread, followers)]
    options = ("--output=/dev/null", "--trace=futex", "--inject=futex:delay_exit=30ms", "--quiet")
    with traced([int(thread.name) for thread in threads], *options):
        yield


@pytest.mark.timeout(1500)
def test_writes_resume_after_both_followers_have_rejoined(cluster: Cluster):
    """A version without the defect must resume by itself, so no agent may restart its server."""
    nodes = cluster.site.nodes
    has_defect = "3.8.0" in nodes[0].run("dpkg-query --show libzookeeper-java")
    cluster.wait_online()
    before = [*map(invocation, nodes)]
    with cluster.uninterrupted_load():
        # The defect is a race between two threads of each follower.
        for _ in range(ATTEMPTS if has_defect else 2):
            for node in nodes:
                node.write("interruption.py", INTERRUPTION)
                with delayed_confirmation(nodes):
                    node.run(f"{PYTHON} interruption.py {node.address}", timeout_s=300)
            cluster.wait_healthy()
            if [*map(invocation, nodes)] != before:
                break
    has_restarted = [*map(invocation, nodes)] != before
    assert has_restarted == has_defect
