"""Failures and operations. The fixture checks that one member writes, and that nothing is lost."""

import socket
import ssl
import time
from contextlib import ExitStack, suppress

import pymysql
import pytest

from hamgr.lab import netns
from tests.integration.install.cluster import VIP
from tests.integration.install.nodes import wait_for
from tests.integration.mariadb.cluster import Galera
from tests.soak import health

pytestmark = pytest.mark.timeout(1200)


def client(cluster: Galera, address: str) -> "pymysql.Connection[pymysql.cursors.Cursor]":
    with netns.entered(cluster.site.switch):
        return pymysql.connect(
            host=address, user="crm", password="crm", database="crm", ssl_disabled=True
        )


@pytest.mark.sample("MariaDB", "driver:mariadb")
def test_writer_loses_power_and_rejoins_without_a_copy(cluster: Galera):
    former = cluster.holder()
    clones = cluster.clones(former)
    former.power_off()
    cluster.assert_nothing_lost()
    former.power_on()
    cluster.wait_replicating()
    assert cluster.clones(former) == clones


def test_status_endpoints_and_metrics_name_the_only_writer(cluster: Galera):
    cluster.wait_healthy()
    assert health.request(cluster.holder(), "/groups/crm/primary")
    assert b"hamgr_database_transactions_total{" in health.request(cluster.holder(), "/metrics")
    for node in cluster.replicas():
        assert health.request(node, "/groups/crm/replica")
        assert not health.request(node, "/groups/crm/primary")
        with (
            client(cluster, node.address) as connection,
            pytest.raises(pymysql.Error, match="1290"),
        ):
            connection.query("INSERT INTO ledger VALUES ('replica', 1)")


def test_switchover_ends_a_session_that_holds_a_table_lock(cluster: Galera):
    former, target = cluster.holder(), cluster.replicas()[-1]
    cluster.sql(former, "CREATE OR REPLACE TABLE crm.locked (i int PRIMARY KEY)")
    with client(cluster, former.address) as connection:
        connection.query("LOCK TABLES locked WRITE")
        target.run(f"hamgr switchover crm --to {target} --yes")
        assert cluster.holder() == target
        with pytest.raises(pymysql.Error):
            connection.query("INSERT INTO locked VALUES (1)")


def test_drill_passes(cluster: Galera):
    cluster.wait_healthy()
    cluster.replicas()[0].run("hamgr drill kill-agent crm --yes --max-outage 60s --timeout 150")


def test_separated_writer_is_replaced_and_returns_read_only(cluster: Galera):
    former = cluster.holder()
    cluster.site.partition(former.name)
    cluster.holder(other_than=former)
    cluster.assert_nothing_lost()


def test_member_gets_the_vip_only_with_all_commits(cluster: Galera):
    former, replicas = cluster.holder(), cluster.replicas()
    with ExitStack() as stack:
        for node in replicas:
            stack.enter_context(cluster.replay_paused(node))
        for _ in range(10):
            cluster.wait_written()
        former.power_off()
        commits = cluster.writers[0].commits()
        wait_for(lambda: {cluster.member(n)["state"] for n in replicas} == {"waiting"}, "the lag")
        assert not any(node.has_address(VIP) for node in replicas)
    assert not cluster.missing(cluster.holder(), commits)


def test_locked_successor_leaves_the_group_to_the_other_replica(cluster: Galera):
    cluster.wait_healthy()
    former = cluster.holder()
    plan = (cluster.agent_status(former) or {})["snapshot"]["plan"]
    with cluster.replay_paused(cluster.site[plan["groups"]["crm"]["successor"]["node"]]):
        former.power_off()
        cluster.assert_nothing_lost()


def test_replica_with_a_locked_table_does_not_stop_the_writer(cluster: Galera):
    holder, replica = cluster.holder(), cluster.replicas()[0]
    with cluster.session(replica) as cursor:
        cursor.execute("LOCK TABLES crm.ledger READ")
        cluster.sql(holder, *["UPDATE hamgr.heartbeat SET beats = beats + 1"] * 600)
        cluster.wait_written()
        with pytest.raises(pymysql.Error):
            cursor.execute("UNLOCK TABLES")


def test_switchover_needs_no_free_connection(cluster: Galera):
    former, target = cluster.holder(), cluster.replicas()[0]
    with ExitStack() as stack:
        stack.enter_context(cluster.session(target))
        with pytest.raises(pymysql.Error, match="1040"):
            for _ in range(200):
                stack.enter_context(client(cluster, target.address))
        stack.enter_context(cluster.session(target))  # The one that is reserved for administrators
        former.run(f"hamgr switchover crm --to {target} --yes")
        assert cluster.holder() == target


def test_changed_settings_and_tables_are_restored(cluster: Galera):
    holder, replica = cluster.holder(), cluster.replicas()[0]
    cluster.stop_writers()
    cluster.sql(replica, "SET GLOBAL read_only = OFF, GLOBAL innodb_flush_log_at_trx_commit = 2")
    values = "SELECT @@read_only, @@innodb_flush_log_at_trx_commit"
    wait_for(lambda: cluster.sql(replica, values) == [(1, 1)], "the settings")
    cluster.sql(holder, "DROP DATABASE hamgr")
    cluster.wait_healthy()
    cluster.start_writers()
    assert cluster.holder() == holder


def test_doctor_names_unsafe_tables_and_accounts(cluster: Galera):
    holder = cluster.holder()
    cluster.sql(
        holder,
        "CREATE TABLE crm.old_engine (i int PRIMARY KEY) ENGINE MyISAM",
        "INSERT INTO crm.old_engine VALUES (1)",
        "CREATE TABLE crm.without_key (i int)",
        "GRANT ALL ON *.* TO almighty IDENTIFIED BY 'secret'",
    )
    said = holder.attempt("hamgr doctor").stdout
    copied = cluster.sql(
        cluster.replicas()[0], "SET wsrep_sync_wait = 1", "SELECT * FROM crm.old_engine"
    )
    cluster.sql(holder, "DROP TABLE crm.old_engine, crm.without_key", "DROP USER almighty")
    assert all(name in said for name in ("crm.old_engine", "crm.without_key", "almighty")), said
    assert "crm.ledger" not in said and copied == [(1,)]


def test_replication_port_tells_a_stranger_nothing(cluster: Galera):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with netns.entered(cluster.site.switch):
        plain = socket.create_connection((cluster.holder().address, 4567), 30)
    with context.wrap_socket(plain) as connection, suppress(ssl.SSLError, ConnectionError):
        assert not connection.recv(1)  # Galera greets a peer that it accepts.


def test_rolling_restart_restarts_every_server(cluster: Galera):
    cluster.wait_healthy()
    began = time.monotonic()
    cluster.nodes[0].run("hamgr database restart crm --yes")
    for node in cluster.nodes:
        [(_, uptime)] = cluster.sql(node, "SHOW STATUS LIKE 'uptime'")
        assert int(uptime) <= time.monotonic() - began + 1
