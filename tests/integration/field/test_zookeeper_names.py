"""A ZooKeeper server that is slow to resolve, reach or greet does not block the others."""

import sys
from collections.abc import Iterator

import pytest

from tests.integration.field.support import cluster_status, field_lab, wait_until
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT

pytestmark = pytest.mark.nightly


DROP_DNS = (
    "add table ip t; add chain ip t i { type filter hook input priority 0; }; "
    "add rule ip t i udp dport 53 drop; add rule ip t i tcp dport 3000-3099 drop"
)
UNREACHABLE = [f"10.77.1.250:{port}" for port in range(3000, 3040)]
READ_HISTORY = """
import asyncio, socket, sys
from hamgr.adapters.zookeeper import connected
from hamgr.config.keys import read_keys
from hamgr.config.load import load
from hamgr.config.wiring import zookeeper_access

async def main(config, servers):
    silent = [socket.create_server(("127.0.0.1", 0)) for _ in range(20)]
    servers += [f"127.0.0.1:{sock.getsockname()[1]}" for sock in silent]
    servers += map(str, config.cluster.zookeeper)
    access = zookeeper_access(config.zookeeper)
    keys = read_keys(config.cluster.key_file)
    async with connected(servers, config.cluster.name, keys, access=access, within_s=8) as tree:
        print(len(await tree.history(1)))

asyncio.run(main(load(sys.argv[1]), sys.argv[2:]))
"""


def start(purpose: str, **options) -> Iterator[Lab]:
    with field_lab(purpose, private_paths=("/etc/hosts", "/etc/resolv.conf"), **options) as lab:
        lab.output(CLIENT, ["nft", DROP_DNS])
        resolver = lab.nodes["n3"].private.copy_of("/etc/resolv.conf")
        resolver.write_text("nameserver 10.77.1.250\noptions timeout:30 attempts:5\n")
        yield lab


@pytest.fixture
def lab() -> Iterator[Lab]:
    yield from start("dns")


@pytest.fixture
def secure_lab() -> Iterator[Lab]:
    yield from start("tls", secure=True)


def restart_with_servers(lab: Lab, servers: list[str]) -> None:
    """Apply another list of servers, and restart n3, which then uses it."""
    path = lab.nodes["n3"].configuration
    lines = path.read_text().splitlines()
    path.write_text(
        "\n".join(
            f"zookeeper = {servers}" if line.startswith("zookeeper =") else line for line in lines
        )
    )
    lab.output("n3", ["hamgr", "config", "apply", "--yes"])
    lab.stop_agent("n3")
    lab.start_agent("n3")


def is_connected(lab: Lab) -> bool:
    snapshot = lab.nodes["n3"].status()["snapshot"]
    return snapshot is not None and snapshot["zookeeper"]


def unresolved(lab: Lab) -> str:
    problems = cluster_status(lab, "n3")["problems"]
    return " ".join(found["text"] for found in problems if found["code"] == "name_unresolved")


def test_agent_connects_despite_slow_dns_and_keeps_the_last_good_addresses(lab):
    restart_with_servers(lab, ["n1:2181", "n2:2181", "zk3.test:2181"])
    wait_until(lambda: is_connected(lab), "n3 connects")
    wait_until(lambda: "zk3.test" in unresolved(lab), "the status names the server")
    assert lab.hamgr("n3", "history").returncode == 0

    lab.nodes["n3"].private.copy_of("/etc/hosts").write_text("127.0.0.1 localhost\n")
    lab.zookeeper_down("n1", "n2")
    wait_until(lambda: not is_connected(lab), "n3 is disconnected")
    lab.zookeeper_up("n1", "n2")
    wait_until(lambda: is_connected(lab), "n3 reconnects without any name")
    wait_until(lambda: "server n1" in unresolved(lab), "the status names the server")


def test_command_connects_despite_unreachable_servers_and_silent_handshakes(secure_lab):
    configuration = str(secure_lab.nodes["n3"].configuration)
    command = [sys.executable, "-c", READ_HISTORY, configuration, "zk.test:2281", *UNREACHABLE]
    assert secure_lab.output("n3", command) == "1\n"
