"""Tests adoption, TLS, archiving, parameter changes and maintenance on Debian's PostgreSQL."""

import shutil
import time
from collections.abc import Iterator

import pytest

from hamgr.drivers.units.processes import members
from tests.integration.postgresql.cluster import (
    DATA_ROOT,
    DEBIAN_VERSION,
    GROUP,
    Cluster,
    example,
    prepared_cluster,
)
from tests.support import certificates

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

KEYS = f"""
[group.crm.service.tls]
ca_file = "{DATA_ROOT}/ca.pem"
cert_file = "{DATA_ROOT}/server.pem"
key_file = "{DATA_ROOT}/server.key"

[group.crm.service.parameters]
shared_buffers = "16MB"
dynamic_shared_memory_type = "mmap"
max_connections = 100
archive_mode = "on"
archive_command = "test ! -e {DATA_ROOT}/hold && cp %p {DATA_ROOT}/archive/%f"
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster that has adopted the running database of n3. The others had empty ones."""
    folder = tmp_path_factory.mktemp("certificates")
    certificates.make_ca(folder)
    with prepared_cluster("pga", example(KEYS)) as cluster:
        for node in cluster.nodes:
            certificates.sign(folder, node)
            home = cluster.path(node, DATA_ROOT)
            shutil.copy(folder / f"{certificates.CA}.pem", home / "ca.pem")
            shutil.copy(folder / f"{node}.pem", home / "server.pem")
            shutil.copy(folder / f"{node}.key", home / "server.key")
            (home / "archive").mkdir()
            for name in ("server.key", "archive"):
                shutil.chown(home / name, "postgres")
        cluster.lab.output(
            "n3",
            ["pg_ctlcluster", "--skip-systemctl-redirect", str(DEBIAN_VERSION), "main", "start"],
        )
        cluster.create_schema("n3")
        cluster.start()
        assert cluster.primary() == "n3"
        cluster.wait_replicating()
        cluster.write()
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Iterator[Cluster]:
    with shared.checked():
        yield shared


def test_replicas_use_tls_and_status_shows_them(cluster: Cluster) -> None:
    primary = cluster.primary()
    query = "SELECT ssl, sync_state FROM pg_stat_replication JOIN pg_stat_ssl USING (pid)"
    assert cluster.sql(primary, query) == ["t|quorum"] * 2
    [group] = cluster.status(primary)["groups"]
    assert sorted(row["role"] for row in group["services"]) == ["primary", "replica", "replica"]
    assert all(row["details"]["sync"] and row["details"]["timeline"] for row in group["services"])
    assert all(node in cluster.hamgr(primary, "database", "status") for node in cluster.nodes)


def test_rolling_restart_lowers_a_limit_on_all_members(cluster: Cluster) -> None:
    primary = cluster.primary()
    cluster.apply("max_connections = 100", "max_connections = 60")
    cluster.wait(
        lambda: all(
            "pending_restart" in cluster.member(n, primary)["details"] for n in cluster.nodes
        ),
        "pending restarts",
    )
    cluster.hamgr(primary, "group", "restart", GROUP, "--pending", "--yes")
    assert [cluster.sql(node, "SHOW max_connections") for node in cluster.nodes] == [["60"]] * 3
    assert cluster.primary() == primary


def test_archive_has_no_gap_after_a_failover(cluster: Cluster) -> None:
    def switch_file(node: str) -> str:
        cluster.wait_writing(cluster.writers[0])
        return cluster.sql(node, "SELECT pg_walfile_name(pg_switch_wal())")[0]

    old = cluster.primary()
    hold = cluster.path(old, f"{DATA_ROOT}/hold")
    hold.touch()
    unarchived = switch_file(old)
    cluster.wait_writing(cluster.writers[0])
    cluster.lab.crash(old)
    hold.unlink()
    new = cluster.primary(other_than=old)
    later = switch_file(new)
    cluster.boot()
    for node, file in ((new, later), (old, unarchived)):
        cluster.wait(cluster.path(node, f"{DATA_ROOT}/archive/{file}").exists, f"{file} on {node}")


def test_stopped_replica_is_left_alone_in_maintenance(cluster: Cluster) -> None:
    primary, replica = cluster.primary(), cluster.replicas()[0]
    cluster.hamgr(primary, "maintenance", "on", "--yes")
    time.sleep(2)
    cluster.kill_server(replica)
    cluster.wait(lambda: cluster.member(replica)["state"] != "streaming", "the stop")
    time.sleep(3)
    assert not members(cluster.server_cgroup(replica))
    cluster.hamgr(primary, "maintenance", "off", "--yes")
