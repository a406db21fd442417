"""hamgr restores what it manages inside the servers, and replicates over any working ring."""

from collections.abc import Iterator
from contextlib import suppress

import pytest

from hamgr.databases.postgresql.configuration import REPLICATION_USER
from tests.integration.postgresql.cluster import DEBIAN_VERSION, GROUP, Cluster, running_cluster
from tests.lab.spec import LabError, address

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
END_SENDERS = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_replication"


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with running_cluster("managed") as cluster:
        cluster.write(per_second=10)
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Iterator[Cluster]:
    with shared.checked():
        yield shared


def wait_rows(cluster: Cluster, node: str, query: str, *rows: str) -> None:
    def has_rows() -> bool:
        with suppress(LabError):
            return cluster.sql(node, query) == list(rows)
        return False

    cluster.wait(has_rows, f"{rows} from {query} on {node}")


def wait_streaming(cluster: Cluster, condition: str = "true") -> None:
    query = f"SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND {condition}"
    wait_rows(cluster, cluster.primary(), query, "2")


@pytest.mark.parametrize(
    "change",
    [
        "ALTER ROLE {0} PASSWORD 'other'",
        "ALTER ROLE {0} NOLOGIN NOREPLICATION VALID UNTIL '2000-01-01'",
        "DROP OWNED BY {0}; DROP ROLE {0}",
    ],
)
def test_replication_role_is_restored(cluster: Cluster, change: str) -> None:
    end = "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots"
    cluster.sql(cluster.primary(), change.format(REPLICATION_USER), end)
    wait_streaming(cluster)


def test_pg_hba_is_restored(cluster: Cluster) -> None:
    primary = cluster.primary()
    file = cluster.path(primary, f"/etc/postgresql/{DEBIAN_VERSION}/main/pg_hba.conf")
    file.write_text("local all all peer\nhost replication all all reject\n")
    cluster.sql(primary, "SELECT pg_reload_conf()", END_SENDERS)
    wait_streaming(cluster)


def test_settings_slots_and_replay_are_restored(cluster: Cluster) -> None:
    replica = cluster.replicas()[0]
    cluster.sql(
        replica,
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active",
        "SELECT pg_wal_replay_pause()",
        "ALTER SYSTEM SET recovery_min_apply_delay = '1h'",
        "SELECT pg_reload_conf(), pg_sleep(0.1)",
        "ALTER SYSTEM RESET recovery_min_apply_delay",
    )
    wait_rows(cluster, replica, "SHOW recovery_min_apply_delay", "0")
    wait_rows(cluster, replica, "SELECT pg_is_wal_replay_paused()", "f")
    wait_rows(
        cluster, replica, "SELECT count(*) FROM pg_replication_slots", str(len(cluster.nodes))
    )


def test_replicas_restart_with_a_limit_that_was_raised_on_the_primary(cluster: Cluster) -> None:
    primary = cluster.primary()
    cluster.sql(primary, "ALTER SYSTEM SET max_connections = 120", "SELECT pg_reload_conf()")
    cluster.wait(lambda: "pending_restart" in cluster.member(primary)["details"], "the change")
    cluster.hamgr(primary, "group", "restart", GROUP, "--pending", "--yes")
    for node in cluster.nodes:
        wait_rows(cluster, node, "SHOW max_connections", "120")


def test_replica_that_was_promoted_by_hand_follows_again(cluster: Cluster) -> None:
    primary, replica = cluster.primary(), cluster.replicas()[0]
    cluster.sql(replica, "SELECT pg_promote(false)")
    cluster.wait(lambda: list(cluster.path(replica).parent.glob("main.kept-*")), "the kept data")
    wait_streaming(cluster)
    assert cluster.primary() == primary


def test_replication_and_failover_use_the_second_ring(cluster: Cluster) -> None:
    primary, members = cluster.primary(), ", ".join(address(node, 1) for node in cluster.nodes)
    rules = (
        "add table ip ring; add chain ip ring input { type filter hook input priority 0; }; "
        f"add rule ip ring input iif != lo ip saddr {{ {members} }} th dport 5432 drop"
    )
    replicas = cluster.replicas()
    for node in cluster.nodes:
        cluster.lab.output(node, ["nft", rules])
    try:
        wait_streaming(cluster, f"client_addr << inet '{address(primary, 2)}/24'")
        cluster.wait_replicating()
    finally:
        cluster.lab.output(primary, ["nft", "delete table ip ring"])
    try:
        cluster.lab.crash(primary)
        cluster.wait_writing(cluster.writers[0])
    finally:
        for node in replicas:
            cluster.lab.output(node, ["nft", "delete table ip ring"])
