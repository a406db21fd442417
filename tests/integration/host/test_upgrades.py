"""Packages are upgraded on all nodes at once, and no operator acts."""

import pytest

from tests.integration.host.example_crm import ExampleCrm
from tests.integration.host.packages import Upgrade, installed, replaced_files, wait_restarted
from tests.integration.install.cluster import problem_codes
from tests.integration.install.nodes import wait_for
from tests.integration.mariadb.cluster import Galera
from tests.integration.operations.cluster import OperatedCluster
from tests.integration.postgresql.users import failures

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

POSTGRESQL = "postgresql-[0-9][0-9]"
JAVA = ("openjdk-*-jre-headless", "libzookeeper-java")


@pytest.mark.affected
def test_other_minor_version_of_postgresql_keeps_plpgsql(postgresql: OperatedCluster) -> None:
    cluster = postgresql
    client, primary = cluster.write(), cluster.holder()
    Upgrade(cluster.site, POSTGRESQL, "libzookeeper-java").install_oldest()
    assert all(map(replaced_files, cluster.nodes))
    wait_restarted(cluster)
    assert cluster.holder() != primary
    [version] = installed(primary, POSTGRESQL).values()
    for node in cluster.nodes:
        assert version in cluster.sql(node, "DO $$BEGIN END$$", "SHOW server_version")[0]
    cluster.assert_nothing_lost(client)
    client.stop()


def test_restart_waits_for_maintenance_and_keeps_logical_slots(postgresql: OperatedCluster) -> None:
    cluster, upgrade = postgresql, Upgrade(postgresql.site, POSTGRESQL)
    client, primary = cluster.write(), cluster.holder()
    cluster.site.each(lambda node: cluster.sql(node, "ALTER SYSTEM SET wal_level = logical"))

    # Maintenance delays the restart, which the status demands.
    primary.run("hamgr maintenance on --yes")
    try:
        upgrade.run()
        wait_for(lambda: "pending_restart" in problem_codes(primary), "the report")
        assert primary.attempt("hamgr cluster restart --yes").returncode == 1
        assert all(map(replaced_files, cluster.nodes))
    finally:
        primary.run("hamgr maintenance off")
    wait_restarted(cluster)
    primary = cluster.holder(other_than=primary)

    cluster.sql(primary, "SELECT pg_create_logical_replication_slot('feed', 'pgoutput')")
    try:
        wait_for(lambda: "logical_slots" in cluster.member(primary)["details"], "the slot")
        assert "feed" in primary.attempt(f"hamgr switchover crm --to {primary} --yes").stderr
        upgrade.run()
        wait_restarted(cluster)
        assert cluster.holder() == primary
    finally:
        cluster.sql(primary, "SELECT pg_drop_replication_slot('feed')")
    cluster.assert_nothing_lost(client)
    client.stop()


def test_upgrade_of_the_crm_fails_no_request_and_survives_a_power_cut(crm: ExampleCrm) -> None:
    with crm.judged() as users:
        Upgrade(crm.site, POSTGRESQL, "pgbouncer", "haproxy", *JAVA, "hamgr").run()
        assert all(map(replaced_files, crm.nodes))
        wait_restarted(crm)
        users.wait_served()
        failed = failures(users.requests)
        crm.site.power_off()
    assert not failed, "\n".join(map(str, failed))


def test_upgrade_of_the_proxies_alone_fails_no_request(crm: ExampleCrm) -> None:
    database = [node.processes(crm.server_pattern) for node in crm.nodes]
    with crm.judged() as users:
        Upgrade(crm.site, "pgbouncer", "haproxy").run()
        assert all(map(replaced_files, crm.nodes))
        wait_restarted(crm)
    assert not failures(users.requests)
    assert [node.processes(crm.server_pattern) for node in crm.nodes] == database


def test_upgrade_of_mariadb_survives_a_power_cut(mariadb: Galera) -> None:
    with mariadb.single_holder():
        Upgrade(mariadb.site, "mariadb-server", "mariadb-server-core", "galera-4").run()
        assert all(map(replaced_files, mariadb.nodes))
        wait_restarted(mariadb)
        mariadb.assert_nothing_lost(*mariadb.nodes)
        mariadb.site.power_off()  # The fixture looks for every commit on every member.
