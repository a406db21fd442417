"""Patroni in quorum mode, at the shortest timings that it accepts.

In that mode either replica can confirm a commit and take over, as with hamgr.
The setup favours Patroni. Its ZooKeeper servers run on three further nodes, which no fault hits.
A client stays connected to each database node, and writes as soon as that node is the primary.
"""

import http.client
import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.bench.crm.system import System
from tests.integration.postgresql.cluster import AS_POSTGRES, DATA_ROOT, prepared_cluster
from tests.lab import netns, zookeeper
from tests.lab.node import AGENT, ZOOKEEPER
from tests.lab.spec import CLIENT, address, namespace

VERSION = "4.1.5"
ENVIRONMENT = Path(f"/opt/hamgr-test/patroni-{VERSION}")
"""Patroni's virtual environment. The server's user must be able to read it."""
TIMINGS = {"ttl": 20, "loop_wait": 1, "retry_timeout": 3}
"""The minimum values (Patroni manual, "Dynamic Configuration Settings")."""
API_PORT = 8008
CONFIGURATION = f"{DATA_ROOT}/patroni.yml"


def install() -> None:
    """Install Patroni from PyPI, unless that has been done."""
    if not (ENVIRONMENT / "bin/patroni").exists():
        subprocess.run(["/usr/bin/python3", "-m", "venv", ENVIRONMENT], check=True)
        requirement = f"patroni[zookeeper,psycopg3]=={VERSION}"
        subprocess.run([ENVIRONMENT / "bin/pip", "install", "-qq", requirement], check=True)


class Patroni(System):
    """Patroni on the group nodes of a lab that runs no agents."""

    name = "Patroni"

    def primary(self) -> str:
        return self._find("leader")

    def successor(self) -> str:
        return self._find("quorum_standby")

    def switch_over(self) -> None:
        primary = self.primary()
        self._request(primary, "/switchover", {"leader": primary, "candidate": self.successor()})

    def restore(self) -> None:
        off = self.lab.faults.off
        self.lab.heal()
        for node in off:
            self.start(node)
        wanted = [("leader", "running"), *2 * [("quorum_standby", "streaming")]]
        self.cluster.wait(
            lambda: (
                sorted((each["role"], each.get("state", "")) for each in self._members()) == wanted
            ),
            "Patroni's members to replicate",
        )

    def write_targets(self) -> tuple[str, ...]:
        return self.cluster.nodes

    def start(self, name: str) -> None:
        """Start Patroni on a node. Its output takes the place of the agent's log."""
        node, file = self.lab.nodes[name], self.cluster.path(name, CONFIGURATION)
        file.write_text(json.dumps(self._configuration(name)))
        shutil.chown(file, "postgres")
        # Without an init process that reaps at once, a killed server's PID can still exist.
        (self.cluster.path(name) / "postmaster.pid").unlink(missing_ok=True)
        patroni = (str(ENVIRONMENT / "bin/patroni"), CONFIGURATION)
        argv = [*AS_POSTGRES, "env", "-C", "/", f"HOME={DATA_ROOT}", *patroni]
        node.cgroup.below(AGENT).start(node.namespace, node.joined(argv), node.log(AGENT))

    def _configuration(self, node: str) -> dict[str, Any]:
        spec, host = self.lab.spec, address(node, 1)
        return {
            "scope": "crm",
            "name": node,
            "restapi": {"listen": f"{host}:{API_PORT}", "connect_address": f"{host}:{API_PORT}"},
            "zookeeper": {
                "hosts": [f"{address(each, 1)}:{zookeeper.PORT}" for each in spec.servers]
            },
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {
                    **TIMINGS,
                    "synchronous_mode": "quorum",
                    "postgresql": {"use_pg_rewind": True},
                },
                "initdb": [{"encoding": "UTF8"}, {"locale": "C.UTF-8"}],
            },
            "postgresql": {
                "listen": f"{host}:5432",
                "connect_address": f"{host}:5432",
                "data_dir": self.cluster.data,
                "bin_dir": str(self.cluster.programs),
                "use_unix_socket": True,
                "basebackup": {"checkpoint": "fast"},
                "authentication": {
                    "superuser": {"username": "postgres", "password": "only-for-the-lab"},
                    "replication": {"username": "replicator", "password": "only-for-the-lab"},
                },
                "parameters": {
                    "unix_socket_directories": "/run/postgresql",
                    "dynamic_shared_memory_type": "mmap",
                },
                "pg_hba": [
                    "local all,replication all peer",
                    "host all,replication all 10.77.1.0/24 scram-sha-256",
                ],
            },
        }

    def _find(self, role: str) -> str:
        def find() -> str:
            return next((each["name"] for each in self._members() if each["role"] == role), "")

        return self.cluster.wait(find, f"Patroni's {role}")

    def _members(self) -> list[dict[str, Any]]:
        for node in self.cluster.nodes:
            with suppress(OSError):
                return list(json.loads(self._request(node, "/cluster"))["members"])
        return []

    def _request(self, node: str, path: str, body: object = None) -> bytes:
        """Call a node's REST API from the lab's client. Raises OSError."""
        client = namespace(self.lab.spec.name, CLIENT)
        connection = http.client.HTTPConnection(address(node, 1), API_PORT)
        with netns.open_socket(client, socket.AF_INET, socket.SOCK_STREAM) as connection.sock:
            connection.sock.settimeout(60 if body else 2)
            connection.sock.connect((connection.host, connection.port))
            connection.request("POST" if body else "GET", path, json.dumps(body) if body else None)
            response = connection.getresponse()
            content = response.read()
        if response.status >= http.client.BAD_REQUEST:
            raise OSError(f"{path}: HTTP status {response.status}: {content.decode()}")
        return content


@contextmanager
def running_patroni(**options: Any) -> Iterator[Patroni]:
    """Run a Patroni cluster that has the writer's table. See `prepared_cluster`."""
    install()
    with prepared_cluster("benchp", nodes=6, non_members=3, systemd=False, **options) as cluster:
        lab = cluster.lab
        cluster.data = f"{DATA_ROOT}/patroni"
        # The lab's short ticks would limit sessions to half of Patroni's minimum `ttl`.
        lab.zookeeper_down()
        for server in lab.spec.servers:
            with open(lab.nodes[server].directory / ZOOKEEPER / "zoo.cfg", "a") as settings:
                settings.write("maxSessionTimeout=40000\n")
        lab.zookeeper_up()
        patroni = Patroni(cluster)
        for node in cluster.nodes:
            patroni.start(node)
        patroni.restore()
        cluster.create_schema(patroni.primary())
        yield patroni
