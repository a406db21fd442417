"""A lab of three nodes on which an OCF resource agent replicates MariaDB."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.integration.databases.databases import (
    NODES,
    VIP,
    Roles,
    disks,
    group,
    run_as,
    start_agents,
)
from tests.integration.lab.harness import running_lab
from tests.integration.lab.services import LONG_WAIT_S, cli_output, service_states, wait
from tests.lab.lab import Lab

SCORE, WAITING = "master-app-db", "app-db-waiting-for-first-master"
USER, PASSWORD = "repl", "secret"
REJOIN_S = 6 * LONG_WAIT_S
"""The time in which a rebooted node starts its agent and its server, and replicates."""
ADDRESSES = {name: f"10.77.1.1{name[1:]}" for name in NODES}
CONFIGURATION = """[mariadbd]
log-bin = bin
log-slave-updates
relay-log = relay
server-id = {number}
skip-name-resolve
slave-net-timeout = 5
innodb-buffer-pool-size = 8M
innodb-log-file-size = 4M
"""


def create_databases(base: Path) -> None:
    """Create identical databases with a replication user in the data directory of each node.

    The binary log records the creation of the user, and each copy stores its GTID position.
    """
    disk, *others = (base / name for name in NODES)
    shutil.chown(disk, "nobody", "nogroup")
    subprocess.run(
        [
            "mariadb-install-db",
            "--no-defaults",
            "--user=nobody",
            "--skip-test-db",
            "--auth-root-authentication-method=normal",
            f"--datadir={disk}/data",
        ],
        check=True,
        capture_output=True,
    )
    (base / "users").write_text(
        "".join(
            f"create user {USER}@'{host}' identified by '{PASSWORD}';\n"
            f"grant all on *.* to {USER}@'{host}';\n"
            for host in ("%", "localhost")
        )
        + "set global gtid_slave_pos = @@global.gtid_binlog_pos;\nshutdown;\n"
    )
    subprocess.run(
        [
            "mariadbd",
            "--no-defaults",
            "--user=nobody",
            f"--datadir={disk}/data",
            "--log-bin=bin",
            "--server-id=1",
            "--skip-networking",
            f"--socket={disk}/socket",
            f"--pid-file={disk}/pid",
            f"--init-file={base}/users",
        ],
        check=True,
        capture_output=True,
    )
    for other in others:
        other.rmdir()
        run_as("root", "cp", "-a", disk, other)
    for number, name in enumerate(NODES, 1):
        (base / name / "conf").write_text(CONFIGURATION.format(number=number))


def service(base: Path, agent: str) -> str:
    """Return the service's TOML. At check level 10, the mysql agent scores replicas by lag."""
    disk = base / "disk"
    parameters = {
        "binary": "/usr/sbin/mariadbd",
        "client_binary": "/usr/bin/mariadb",
        "config": disk / "conf",
        "datadir": disk / "data",
        "socket": disk / "socket",
        "pid": disk / "pid",
        "log": disk / "log",
        "user": "nobody",
        "group": "nogroup",
        "replication_user": USER,
        "test_user": USER,
        **({"node_list": " ".join(NODES)} if agent == "mariadb" else {}),
    }
    password_file = base / "password"
    password_file.touch(mode=0o600)
    password_file.write_text(PASSWORD)
    assignments = ", ".join(
        f"{name} = {json.dumps(str(value))}" for name, value in parameters.items()
    )
    return (
        f'name = "db"\ndriver = "ocf"\nagent = "ocf:heartbeat:{agent}"\npromotable = true\n'
        "accept_data_loss = true\n"
        f"check_level = 10\nparameters = {{ {assignments} }}\n"
        f'secrets = {{ replication_passwd = "{password_file}", test_passwd = "{password_file}" }}\n'
        'monitor = { interval = "2s", timeout = "20s" }\n'
    )


class Cluster(NamedTuple):
    """A three-node MariaDB cluster."""

    lab: Lab
    roles: Roles

    def sql(self, client: str, query: str, server: str = "") -> str:
        """Return the output or error of a query. The default server is the one with the VIP."""
        result = subprocess.run(
            [
                "ip",
                "netns",
                "exec",
                self.lab.nodes[client].namespace,
                "mariadb",
                "--no-defaults",
                "-h",
                ADDRESSES.get(server, VIP),
                f"-u{USER}",
                f"-p{PASSWORD}",
                "--connect-timeout=2",
                "-sre",
                query,
            ],
            capture_output=True,
            text=True,
            check=False,
        )
        return (result.stdout + result.stderr).strip()

    def promoted(self) -> str:
        """Wait until exactly one node reports itself as promoted, and return it."""

        def primaries() -> list[str]:
            return [
                name
                for name, node in self.lab.nodes.items()
                if node.status() and service_states(self.lab, name).get("db") == "promoted"
            ]

        wait(
            lambda: len(primaries()) == 1,
            lambda: cli_output(self.lab, "n2", "explain", "app"),
            2 * LONG_WAIT_S,
        )
        return primaries()[0]

    def wait_replicating(self, node: str, primary: str) -> None:
        """Wait until `node` replicates from `primary`."""
        wanted = {
            f"Master_Host: {ADDRESSES[primary]}",
            "Slave_IO_Running: Yes",
            "Slave_SQL_Running: Yes",
        }
        wait(
            lambda: (
                wanted
                <= {
                    line.strip()
                    for line in self.sql(node, "show slave status\\G", node).splitlines()
                }
            ),
            lambda: (
                self.lab.nodes[node].tail("agent") + self.sql(node, "show slave status\\G", node)
            ),
            REJOIN_S,
        )

    def wait_for_sum(self, node: str, total: str) -> None:
        """Wait until the sum of the test table on `node` equals `total`."""
        query = "select sum(answer) from kept.t"
        wait(lambda: self.sql(node, query, node) == total, lambda: self.sql(node, query, node))


@contextmanager
def running_cluster(agent: str, **options: int) -> Iterator[Cluster]:
    """Start a cluster with the given resource agent. Replication uses the node addresses."""
    with disks() as base:
        create_databases(base)
        own = group(base, service(base, agent))
        with running_lab(f"my{agent[1]}", custom_groups=own, agents=False, **options) as lab:
            start_agents(lab, *NODES)
            for name in {*lab.nodes} - {*NODES}:
                lab.start_agent(name)
            for name, address in ADDRESSES.items():
                lab.hamgr(name, "attribute", name, "app-db_mysql_master_IP", address)
            yield Cluster(lab, Roles(lab))
