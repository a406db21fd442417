"""Test PostgreSQL streaming replication on three nodes with ocf:heartbeat:pgsql.

The resource agent decides which replica may be promoted: on the primary, it sets the score of each
replica through node attributes. The data directories survive a reboot.
"""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from hamgr.model.reasons import Code
from tests.integration.databases.databases import (
    NODES,
    VIP,
    Roles,
    attribute,
    disks,
    group,
    run_as,
    start_agents,
    wait_attribute,
)
from tests.integration.lab.harness import running_lab
from tests.integration.lab.services import cli_output, wait, wait_for_output
from tests.lab.lab import Lab

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

PG_BIN = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/lib/postgresql"))
POSTGRES = (
    "setpriv",
    "--reuid=postgres",
    "--regid=postgres",
    "--clear-groups",
    "env",
    "PGCONNECT_TIMEOUT=2",
)
STATUS, SCORE = "app-db-data-status", "master-app-db"
PRIMARY = (
    "host=10.77.1.11,10.77.1.12,10.77.1.13 target_session_attrs=read-write "
    "tcp_user_timeout=3000 keepalives_idle=5"
)
"""Replicas connect to the node addresses instead of the VIP. The VIP is removed before the primary
is demoted, so its shutdown checkpoint would reach no replica, and it could not follow the new
primary without a new base backup. Replicas ignore connect_timeout, so tcp_user_timeout detects a
dead node.
"""
TRUST = (
    "".join(f"{kind} all 10.77.0.0/16 trust\n" for kind in ("host all", "host replication"))
    + "local all all trust\n"
)


def create_databases(base: Path) -> None:
    """Create a database for the first node and copy it to the others."""
    disk, *others = (base / name for name in NODES)
    shutil.chown(disk, "postgres", "postgres")
    run_as("postgres", PG_BIN / "initdb", "--no-sync", "--auth=trust", "-D", disk / "data")
    (disk / "data" / "pg_hba.conf").write_text(TRUST)
    (disk / "data" / "postgresql.conf").write_text(
        "listen_addresses = '*'\nfsync = off\nshared_buffers = 1MB\nwal_keep_size = 64MB\n"
        f"wal_receiver_timeout = 5s\n"
        f"wal_sender_timeout = 5s\nunix_socket_directories = '{base}/disk'\n"
    )
    for other in others:
        other.rmdir()
        run_as("root", "cp", "-a", disk, other)


def service(base: Path) -> str:
    """Return the service's TOML. One WAL position check suffices, as no node is writing then."""
    disk = base / "disk"
    parameters = {
        "pgctl": PG_BIN / "pg_ctl",
        "pgdata": disk / "data",
        "socketdir": disk,
        "logfile": disk / "log",
        "tmpdir": disk / "tmp",
        "rep_mode": "sync",
        "node_list": " ".join(NODES),
        "master_ip": VIP,
        "repuser": "postgres",
        "primary_conninfo_opt": PRIMARY,
        "xlog_check_count": "1",
    }
    assignments = ", ".join(
        f"{name} = {json.dumps(str(value))}" for name, value in parameters.items()
    )
    return (
        'name = "db"\ndriver = "ocf"\nagent = "ocf:heartbeat:pgsql"\npromotable = true\n'
        "accept_data_loss = true\n"
        f'parameters = {{ {assignments} }}\nmonitor = {{ interval = "1s", timeout = "20s" }}\n'
    )


class Cluster(NamedTuple):
    """A three-node PostgreSQL cluster."""

    lab: Lab
    base: Path

    @property
    def roles(self) -> Roles:
        return Roles(self.lab)

    def wait_streaming(
        self,
        holder: str,
        successor: str,
        third: str,
        status: str = "STREAMING|ASYNC",
        score: str = "-INFINITY",
    ) -> None:
        """Wait until all nodes see the expected replication status and score of both replicas."""
        for observer in (holder, successor, third):
            wait_attribute(self.lab, successor, STATUS, "STREAMING|SYNC", observer)
            wait_attribute(self.lab, successor, SCORE, "100", observer)
            wait_attribute(self.lab, third, STATUS, status, observer)
            wait_attribute(self.lab, third, SCORE, score, observer)
        assert attribute(self.lab, holder, STATUS, third) == "LATEST"
        assert attribute(self.lab, holder, SCORE, third) == "1000"

    def prepare(self) -> tuple[str, str, str]:
        """Wait for streaming, create a table, and return (holder, successor, third node)."""
        holder, successor, third = self.roles.settled("100")
        self.wait_streaming(holder, successor, third)
        self.sql(third, "create table kept as select 42 as answer")
        return holder, successor, third

    def sql(self, node: str, query: str) -> str:
        """Run a query from `node` against the VIP and return its output."""
        return self.lab.output(node, [*POSTGRES, "psql", "-h", VIP, "-XAt", "-c", query]).strip()

    def copy(self, node: str) -> None:
        """Replace a node's data with a base backup of the primary, as an operator would."""
        disk = self.base / node
        # Rename it first, because the resource agent writes to it on each start attempt.
        shutil.rmtree((disk / "data").rename(disk / "former"))
        (disk / "tmp" / "PGSQL.lock").unlink()
        self.lab.output(
            node,
            [
                *POSTGRES,
                PG_BIN / "pg_basebackup",
                "-h",
                VIP,
                "-D",
                disk / "data",
                "-X",
                "stream",
                "-c",
                "fast",
            ],
        )


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A new cluster. The agents start after the lab, because the first promotion is slow."""
    with disks() as base:
        create_databases(base)
        with running_lab("pg", custom_groups=group(base, service(base)), agents=False) as lab:
            start_agents(lab, *NODES)
            yield Cluster(lab, base)


def test_postgresql_on_three_nodes(cluster: Cluster) -> None:
    lab = cluster.lab
    holder, successor, third = cluster.roles.settled("100")
    cluster.wait_streaming(holder, successor, third)
    output = wait_for_output(
        lab,
        third,
        f"{third} cannot be the successor for app: {Code.SCORE(service='db', score=-1000000)}",
        "status",
        "--verbose",
    )
    assert output.startswith("healthy"), "an asynchronous replica is not a problem"
    cluster.sql(third, "create table kept as select 42 as answer")
    began = time.monotonic()
    lab.crash(holder)
    wait(
        lambda: answer(cluster, third) == "42", lambda: cli_output(lab, successor, "explain", "app")
    )
    sys.stdout.write(f"downtime after the crash: {time.monotonic() - began:.1f} s\n")
    assert cluster.sql(third, "select pg_is_in_recovery()") == "f"
    check_rejoin(cluster, holder, successor, third)
    check_switchover(cluster)


def test_second_primary_prevents_leaving_maintenance(cluster: Cluster) -> None:
    """Replicas do not prevent leaving maintenance, but a second primary does (rule 22)."""
    lab = cluster.lab
    holder, successor, third = cluster.prepare()
    for switch in ("on", "off"):
        assert lab.hamgr(holder, "maintenance", switch, "--yes").returncode == 0
    assert cluster.roles.settled("100") == (holder, successor, third)
    assert lab.hamgr(holder, "maintenance", "on", "--yes").returncode == 0
    lab.output(
        third, [*POSTGRES, PG_BIN / "pg_ctl", "promote", "-D", cluster.base / third / "data"]
    )
    assert f"app on {third}: service db is promoted" in cli_output(
        lab, holder, "maintenance", "off", "--yes"
    )
    assert answer(cluster, successor) == "42"


def test_disconnected_replica_is_not_promoted_while_zookeeper_is_down(
    cluster: Cluster,
) -> None:
    """No other successor can be appointed, and promoting this one would lose commits."""
    lab = cluster.lab
    holder, successor, third = cluster.prepare()
    lab.zookeeper_down()
    rules = cluster.base / holder / "data" / "pg_hba.conf"
    rules.write_text(f"host replication all 10.77.1.1{successor[1]}/32 reject\n" + TRUST)
    cluster.sql(third, "select pg_reload_conf()")
    cluster.sql(
        third,
        "select pg_terminate_backend(pid) from pg_stat_replication "
        f"where application_name = '{successor}'",
    )
    wait_attribute(lab, successor, SCORE, "-INFINITY", successor)
    wait_attribute(lab, successor, STATUS, "DISCONNECT", successor)
    wait_attribute(lab, third, SCORE, "100", third)
    cluster.sql(third, "insert into kept values (43)")
    lab.crash(holder)
    output = wait_for_output(lab, successor, f"{holder} is", "status", "--verbose")
    sys.stdout.write(output)
    lab.zookeeper_up(successor, third)
    wait(
        lambda: answer(cluster, successor, "sum(answer)") == "85",
        lambda: cli_output(lab, successor, "explain", "app"),
    )
    assert cluster.roles.plan()[0] == third


def test_replica_partitioned_from_the_primary_is_not_promoted(cluster: Cluster) -> None:
    """The replica must still see the primary as online, or it would score itself as promotable."""
    lab = cluster.lab
    holder, successor, third = cluster.prepare()
    lab.block(holder, successor)
    wait_attribute(lab, successor, STATUS, "DISCONNECT", successor)
    wait_attribute(lab, successor, SCORE, "-INFINITY", successor)
    wait_attribute(lab, third, SCORE, "100", third)
    cluster.sql(third, "insert into kept values (43)")
    lab.crash(holder)
    wait(
        lambda: answer(cluster, third, "sum(answer)") == "85",
        lambda: cli_output(lab, third, "explain", "app"),
    )
    wait(lambda: cluster.roles.plan()[0] == third, lambda: cli_output(lab, third, "history"))


def answer(cluster: Cluster, node: str, expression: str = "answer") -> str:
    result = subprocess.run(
        [
            "ip",
            "netns",
            "exec",
            cluster.lab.nodes[node].namespace,
            *POSTGRES,
            "psql",
            "-h",
            VIP,
            "-XAt",
            "-c",
            f"select {expression} from kept",
        ],
        capture_output=True,
        text=True,
        check=False,
    )
    return result.stdout.strip()


def check_rejoin(cluster: Cluster, old: str, holder: str, successor: str) -> None:
    """Check that the former primary needs a new base backup, because its data may have diverged."""
    lab = cluster.lab
    wait_attribute(lab, successor, SCORE, "100", holder)
    lab.boot(old)
    start_agents(lab, old)
    locked = f"{cluster.base}/disk/tmp/PGSQL.lock"
    for arguments in (["status", "--verbose"], ["explain", "app"], ["explain", "app", old]):
        wait_for_output(lab, old, "My data may be inconsistent", *arguments)
    assert locked in cli_output(lab, old, "status", "--verbose")
    for node in (holder, successor):
        assert attribute(lab, old, STATUS, node) == "DISCONNECT"
        assert attribute(lab, old, "app-db-status", node) != "PRI", "a reboot must clear it"
    cluster.copy(old)
    assert lab.hamgr(holder, "clear", "app", "--yes").returncode == 0
    cluster.wait_streaming(holder, successor, old)
    assert cluster.roles.plan() == (holder, successor)


def check_switchover(cluster: Cluster) -> None:
    """Check a switchover. The agent demotes by stopping, and the operator removes its lock file."""
    lab = cluster.lab
    holder, successor, third = cluster.roles.settled("100")
    cluster.sql(third, "insert into kept values (43)")
    result = lab.hamgr(holder, "switchover", "app", "--yes")
    assert result.returncode == 0, result.stdout + result.stderr
    assert cluster.sql(third, "select sum(answer), pg_is_in_recovery() from kept") == "85|f"
    wait_for_output(lab, holder, "PGSQL.lock", "status", "--verbose")
    wait_attribute(lab, third, SCORE, "100", successor)
    (cluster.base / holder / "tmp" / "PGSQL.lock").unlink()
    assert lab.hamgr(holder, "clear", "app", "--yes").returncode == 0
    cluster.wait_streaming(successor, third, holder)
