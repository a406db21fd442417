"""Adopts a standalone server under Debian's unit. The other nodes also run a server."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.integration.install.nodes import CLIENT_ADDRESS, Node, wait_for
from tests.soak.database import running
from tests.soak.mariadb import Mariadb
from tests.support.databases import adoption

pytestmark = pytest.mark.nightly


OPTIONS = """\
[mariadbd]
bind-address = 0.0.0.0
log_bin = crm-bin
innodb_flush_log_at_trx_commit = 2
max_allowed_packet = 48M
"""


class Standalone(adoption.Adopted, Mariadb):
    vendor_unit, reads_term = "mariadb.service", False

    def prepare(self, node: Node) -> None:
        node.write("/etc/mysql/mariadb.conf.d/70-crm.cnf", OPTIONS)
        node.run(f"echo {CLIENT_ADDRESS} web1 >>/etc/hosts; systemctl restart mariadb")

    @contextmanager
    def writes_blocked(self, node: Node) -> Iterator[None]:
        with self.session(node) as cursor:
            cursor.execute("FLUSH TABLES WITH READ LOCK")
            yield

    def set_up_by_hand(self) -> None:
        owner = self.nodes[1]  # Among members with equal data, the first would be the founder.
        for host in ("web1", "n_"):  # The client, and the balancer on a node.
            self.create_schema(owner)
            self.sql(owner, f"RENAME USER crm TO crm@'{host}'")
        self.sql(owner, "CREATE TABLE crm.old_engine ENGINE MyISAM SELECT 1 AS i")
        owner.run("install -d -o mysql /srv/tables")
        self.sql(owner, "CREATE TABLE crm.far (i int PRIMARY KEY) DATA DIRECTORY = '/srv/tables'")
        self.sql(owner, "CREATE USER only_local@localhost")
        self.sql(self.nodes[2], "CREATE DATABASE forgotten")
        owner.run("mariadb-tzinfo-to-sql /usr/share/zoneinfo/UTC UTC | mariadb mysql")
        for node in self.nodes:  # Only the owner's data defines this zone.
            node.write("/etc/mysql/conf.d/zone.cnf", "[mariadbd]\ndefault_time_zone = UTC\n")


@pytest.fixture(scope="module")
def cluster():
    with running(Standalone) as cluster:
        locking_out = f"{cluster.configuration()}parameters.skip_name_resolve = true\n"
        cluster.assert_refused(
            locking_out, "skip_name_resolve", "mask mariadb.service", "crm.old_engine", "crm.far"
        )
        cluster.sql(
            cluster.nodes[1],
            "CREATE TABLE crm.near LIKE crm.far",
            "INSERT crm.near SELECT * FROM crm.far",
            "DROP TABLE crm.far",
            "RENAME TABLE crm.near TO crm.far",
        )
        cluster.sql(cluster.nodes[1], "ALTER TABLE crm.old_engine ENGINE InnoDB")
        pids, stray = cluster.server_pids()[1], cluster.nodes[2]
        preview = adoption.adopt_behind_balancer(cluster, 3306)
        assert "innodb_flush_log_at_trx_commit" in preview and "crm.old_engine" in preview
        assert "only_local" in preview and "max_allowed_packet" not in preview
        wait_for(lambda: "standby" in cluster.member(stray).get("problem", ""), "the remedy")
        stray.run(f"hamgr standby {stray} --yes; rm -r {cluster.data_volume}/*")
        assert cluster.server_pids()[1] == pids, "the server stopped before it could serve again"
        stray.run(f"hamgr resume {stray} --yes")
        cluster.assert_recovered()
        query = "SELECT i, @@max_allowed_packet >> 20 FROM crm.old_engine"
        assert [cluster.sql(node, query) for node in cluster.nodes] == [[(1, 48)]] * 3
        yield cluster


class TestAdoptedServer(adoption.AdoptedMembers):
    pass
