"""Tests the sample "etc/examples/mysql.toml" on three nodes."""

import socket
import ssl
from contextlib import suppress

import pytest

from hamgr.lab.spec import address
from tests.integration.postgresql.cluster import GROUP
from tests.integration.security.impostor import obtains_login
from tests.support.databases.cluster import Cluster
from tests.support.databases.mysql import as_root
from tests.support.databases.three_members import ThreeMembers, replicating_cluster, wait_following


@pytest.fixture(scope="module")
def cluster():
    yield from replicating_cluster("mysql")


class TestThreeMembers(ThreeMembers):
    def test_members_do_not_log_in_to_an_impostor(self, cluster: Cluster):
        def listen():
            with cluster.on(victim), suppress(OSError):
                return socket.create_server((address(victim, 1), cluster.database.port))

        victim, context = cluster.replicas()[0], ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(
            *(cluster.path(victim) / f"server-{n}.pem" for n in ("cert", "key"))
        )
        with cluster.checked():
            cluster.kill_server(victim)
            with cluster.wait(listen, "the port") as listener:
                listener.settimeout(60)
                with listener.accept()[0] as peer, pytest.raises(ssl.SSLError, match="ALERT"):
                    obtains_login(peer, context)
                with listener.accept()[0] as peer, suppress(ConnectionError):
                    assert not obtains_login(peer, None)

    def test_member_with_a_damaged_relay_log_rejoins(self, cluster: Cluster):
        with cluster.checked():
            replica = cluster.replicas()[0]
            cluster.lab.crash(replica)
            newest = max(cluster.path(replica).glob("relay-bin-group_replication_applier.0*"))
            newest.write_bytes(bytes(newest.stat().st_size))

    def test_member_that_returns_after_an_accepted_loss_reports_its_transactions(
        self, cluster: Cluster
    ):
        with cluster.checked():
            writer, former, others = cluster.writers[0], cluster.primary(), cluster.replicas()
            # The writer's rows must survive, so it must not write while the group has one member.
            writer.pause()
            as_root(cluster.path(former), "CREATE DATABASE barrier")
            for node in others:
                cluster.wait(
                    lambda n=node: as_root(cluster.path(n), "SHOW DATABASES LIKE 'barrier'"),
                    "the replica to catch up",
                )
            cluster.hamgr(former, "maintenance", "on", "--yes")
            for node in others:
                as_root(cluster.path(node), "STOP GROUP_REPLICATION")
            as_root(cluster.path(former), "CREATE DATABASE lost")
            cluster.lab.crash(former)
            cluster.hamgr(others[0], "maintenance", "off", "--holder-is-down", "--yes")

            newest = cluster.wait(lambda: cluster.summary(others[0])["newest"], "the obstacle")
            cluster.wait(lambda: cluster.summary(newest)["obstacle"], "the obstacle")
            cluster.hamgr(newest, "database", "accept-loss", GROUP, newest, "--yes")
            writer.resume()
            wait_following(cluster, other_than=former)
            cluster.boot(former)
            cluster.wait(
                lambda: "reinit" in cluster.member(former).get("problem", ""), "the report"
            )
            assert as_root(cluster.path(former), "SHOW DATABASES LIKE 'lost'")
            cluster.hamgr(newest, "database", "reinit", GROUP, former, "--yes")
