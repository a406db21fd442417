"""PostgreSQL with streaming replication under ocf:heartbeat:pgsql, on three nodes.

The agent's own rules decide who may be promoted: the primary gives every replica its score, through
attributes that all nodes share. Its data is on a disk of each node's own, which outlives a boot.
"""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from hamgr.lab.lab import Lab
from tests.integration.databases.databases import (
    NODES,
    VIP,
    Parts,
    attribute,
    disks,
    group,
    run_as,
    started,
    wait_attribute,
)
from tests.integration.lab.harness import running_lab
from tests.integration.lab.services import cli_output, wait, wait_for_output

pytestmark = [
    pytest.mark.lab,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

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
"""Replicas find the primary by the nodes' own addresses. The one that moves leaves before the
primary is demoted, and takes connections with it: over that one, its last record, of the end of
its work, would reach no replica, and it could not follow the new primary without a new copy.
A replica does not go by connect_timeout; a dead node is given up by tcp_user_timeout."""
TRUST = (
    "".join(f"{kind} all 10.77.0.0/16 trust\n" for kind in ("host all", "host replication"))
    + "local all all trust\n"
)


def created(base: Path) -> None:
    """Make a database on the first node's disk, and copy it to the others."""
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
    """Return the service. The first monitor without a primary counts: nobody writes then."""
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
    told = ", ".join(f"{name} = {json.dumps(str(value))}" for name, value in parameters.items())
    return (
        'name = "db"\ndriver = "ocf"\nagent = "ocf:heartbeat:pgsql"\npromotable = true\n'
        f'parameters = {{ {told} }}\nmonitor = {{ interval = "1s", timeout = "20s" }}\n'
    )


class Cluster(NamedTuple):
    """Three nodes with a database, and who plays which part."""

    lab: Lab
    base: Path

    @property
    def parts(self) -> Parts:
        return Parts(self.lab)

    def streams(
        self,
        owner: str,
        successor: str,
        third: str,
        status: str = "STREAMING|ASYNC",
        score: str = "-INFINITY",
    ) -> None:
        """Wait until the primary has judged both replicas, and they know of it."""
        for asked in (owner, successor, third):
            wait_attribute(self.lab, successor, STATUS, "STREAMING|SYNC", asked)
            wait_attribute(self.lab, successor, SCORE, "100", asked)
            wait_attribute(self.lab, third, STATUS, status, asked)
            wait_attribute(self.lab, third, SCORE, score, asked)
        assert attribute(self.lab, owner, STATUS, third) == "LATEST"
        assert attribute(self.lab, owner, SCORE, third) == "1000"

    def in_step(self) -> tuple[str, str, str]:
        """Return owner, heir and third, once both replicas stream; with a table of one row."""
        owner, successor, third = self.parts.settled("100")
        self.streams(owner, successor, third)
        self.sql(third, "create table kept as select 42 as answer")
        return owner, successor, third

    def sql(self, node: str, query: str) -> str:
        """Return what the primary answers, asked from a node at the address that moves."""
        return self.lab.output(node, [*POSTGRES, "psql", "-h", VIP, "-XAt", "-c", query]).strip()

    def clone(self, node: str) -> None:
        """Do what the operator does with a node whose data may be newer: copy the primary's."""
        disk = self.base / node
        # The agent tries to start it now and then, and writes into it.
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
    """Its agents are started one by one: the first promotion takes longer than a lab waits."""
    with disks() as base:
        created(base)
        with running_lab("pg", own=group(base, service(base)), agents=False) as lab:
            started(lab, *NODES)
            yield Cluster(lab, base)


def test_postgresql_on_three_nodes(cluster: Cluster) -> None:
    lab = cluster.lab
    owner, successor, third = cluster.parts.settled("100")
    cluster.streams(owner, successor, third)
    shown = wait_for_output(
        lab,
        third,
        f"{third} is not fit to be heir of app: service db reports a promotion score of -1000000",
        "status",
    )
    assert shown.rstrip().endswith("healthy"), "its agent says so by design"
    cluster.sql(third, "create table kept as select 42 as answer")
    began = time.monotonic()
    lab.crash(owner)
    wait(
        lambda: answer(cluster, third) == "42", lambda: cli_output(lab, successor, "explain", "app")
    )
    sys.stdout.write(f"after a crash: {time.monotonic() - began:.1f} s without (pytest -rP)\n")
    assert cluster.sql(third, "select pg_is_in_recovery()") == "f"
    comes_back(cluster, owner, successor, third)
    switches_over(cluster)


def test_maintenance_ends_beside_replicas_and_not_beside_a_second_primary(cluster: Cluster) -> None:
    """Rule 22."""
    lab = cluster.lab
    owner, successor, third = cluster.in_step()
    for switch in ("on", "off"):
        assert lab.hamgr(owner, "maintenance", switch, "--yes").returncode == 0
    assert cluster.parts.settled("100") == (owner, successor, third)
    assert lab.hamgr(owner, "maintenance", "on", "--yes").returncode == 0
    lab.output(
        third, [*POSTGRES, PG_BIN / "pg_ctl", "promote", "-D", cluster.base / third / "data"]
    )
    assert f"app on {third}: service db is promoted" in cli_output(
        lab, owner, "maintenance", "off", "--yes"
    )
    assert answer(cluster, successor) == "42"


def test_without_zookeeper_no_replica_is_promoted_that_the_primary_has_lost(
    cluster: Cluster,
) -> None:
    """Nobody else could be named instead, and what was committed since would be gone."""
    lab = cluster.lab
    owner, successor, third = cluster.in_step()
    lab.zookeeper_down()
    rules = cluster.base / owner / "data" / "pg_hba.conf"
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
    lab.crash(owner)
    shown = wait_for_output(lab, successor, f"{owner} is", "status")
    sys.stdout.write(shown)
    lab.zookeeper_up(successor, third)
    wait(
        lambda: answer(cluster, successor, "sum(answer)") == "85",
        lambda: cli_output(lab, successor, "explain", "app"),
    )
    assert cluster.parts.plan()[0] == third


def test_a_replica_that_a_cut_link_keeps_from_the_primary_is_not_promoted(cluster: Cluster) -> None:
    """Both of them are up, and ZooKeeper says so. Who sees no primary takes itself for the next."""
    lab = cluster.lab
    owner, successor, third = cluster.in_step()
    lab.block(owner, successor)
    wait_attribute(lab, successor, STATUS, "DISCONNECT", successor)
    wait_attribute(lab, successor, SCORE, "-INFINITY", successor)
    wait_attribute(lab, third, SCORE, "100", third)
    cluster.sql(third, "insert into kept values (43)")
    lab.crash(owner)
    wait(
        lambda: answer(cluster, third, "sum(answer)") == "85",
        lambda: cli_output(lab, third, "explain", "app"),
    )
    wait(lambda: cluster.parts.plan()[0] == third, lambda: cli_output(lab, third, "history"))


def answer(cluster: Cluster, node: str, asked: str = "answer") -> str:
    done = subprocess.run(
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
            f"select {asked} from kept",
        ],
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout.strip()


def comes_back(cluster: Cluster, old: str, owner: str, successor: str) -> None:
    """The old primary does not start by itself: its data may be newer than what was promoted."""
    lab = cluster.lab
    wait_attribute(lab, successor, SCORE, "100", owner)
    lab.boot(old)
    started(lab, old)
    locked = f"{cluster.base}/disk/tmp/PGSQL.lock"
    for words in (["status"], ["explain", "app"], ["why-not", "app", old]):
        wait_for_output(lab, old, "My data may be inconsistent", *words)
    assert locked in cli_output(lab, old, "status")
    for node in (owner, successor):
        assert attribute(lab, old, STATUS, node) == "DISCONNECT"
        assert attribute(lab, old, "app-db-status", node) != "PRI", "that was before the boot"
    cluster.clone(old)
    assert lab.hamgr(owner, "clear", "app", "--yes").returncode == 0
    cluster.streams(owner, successor, old)
    assert cluster.parts.plan() == (owner, successor)


def switches_over(cluster: Cluster) -> None:
    """The agent demotes by stopping. It leaves its lock, which the operator takes away."""
    lab = cluster.lab
    owner, successor, third = cluster.parts.settled("100")
    cluster.sql(third, "insert into kept values (43)")
    done = lab.hamgr(owner, "switchover", "app", "--yes")
    assert done.returncode == 0, done.stdout + done.stderr
    assert cluster.sql(third, "select sum(answer), pg_is_in_recovery() from kept") == "85|f"
    wait_for_output(lab, owner, "PGSQL.lock", "status")
    wait_attribute(lab, third, SCORE, "100", successor)
    (cluster.base / owner / "tmp" / "PGSQL.lock").unlink()
    assert lab.hamgr(owner, "clear", "app", "--yes").returncode == 0
    cluster.streams(successor, third, owner)
