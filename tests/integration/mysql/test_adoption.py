"""Adopts a running group. Its unit and files have the settings of Oracle's Debian package."""

from pathlib import Path
from typing import ClassVar

import pymysql
import pytest

from hamgr.drivers.mysql.settings import arguments
from tests.integration.drills.crm_site import PACKAGES
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, wait_for
from tests.soak.database import example, running
from tests.soak.self_electing import Mysql
from tests.support.databases import adoption
from tests.support.databases.mysql import as_root
from tests.support.databases.product import PASSWORD

SOCKET = "/var/run/mysqld/mysqld.sock"
CONFIG_FILE = 'config_file = "/etc/mysql/my.cnf"\n'
UNIT = """\
[Service]
User=mysql
ExecStart=/usr/sbin/mysqld --defaults-file=/etc/mysql/my.cnf
Restart=on-failure
RuntimeDirectory=mysqld
LimitNOFILE=10000
[Install]
WantedBy=multi-user.target
"""
OPTIONS = """\
[mysqld]
pid-file = /var/run/mysqld/mysqld.pid
socket = /var/run/mysqld/mysqld.sock
datadir = /var/lib/mysql
log-error = /var/log/mysql/error.log
server_id = {number}
log_bin = crm-bin
gtid_mode = ON
enforce_gtid_consistency = ON
plugin_load_add = group_replication.so
group_replication_group_name = 5c1e7a52-93b4-4d0e-8f16-0a7d3c9e2b41
group_replication_start_on_boot = OFF
group_replication_local_address = 10.0.0.1{number}:33061
group_replication_group_seeds = 10.0.0.11:33061,10.0.0.12:33061,10.0.0.13:33061
group_replication_recovery_get_public_key = ON
"""


class VendorMysql(adoption.Adopted, Mysql):
    data_volume, vendor_unit = "/var/lib/mysql", "mysql.service"
    packages: ClassVar[tuple[str, ...]] = PACKAGES  # This image has HAProxy.

    def prepare(self, node: Node) -> None:
        node.run("systemctl disable --now postgresql")
        small = "".join(f"{each[2:]}\n" for each in arguments(self.product.parameters))
        self.product.prepare(node.file(self.data_volume) / "new")
        node.run(
            "useradd -r mysql; mkdir -p /etc/mysql/mysql.conf.d /var/log/mysql; cd /var/lib/mysql; "
            "mv new/* .; rm -rf new lost+found; chown -R mysql: . /var/log/mysql; chmod 750 .; "
            f"echo {CLIENT_ADDRESS} web1 >>/etc/hosts"
        )
        # Through a link, the server would not find its plugins.
        node.write("/usr/sbin/mysqld", f'#!/bin/sh\nexec {self.product.program} "$@"\n', 0o755)
        node.write("/etc/mysql/my.cnf", "!includedir /etc/mysql/mysql.conf.d/\n")
        node.write(
            "/etc/mysql/mysql.conf.d/mysqld.cnf", OPTIONS.format(number=node.name[1]) + small
        )
        node.write("/usr/lib/systemd/system/mysql.service", UNIT)
        node.write("/etc/hamgr/mysql.password", f"{PASSWORD}\n", 0o600)
        node.run("systemctl enable --now mysql")

    def sockets(self, node: Node) -> Path:
        """Return a directory with the socket under the name that `as_root` expects."""
        node.run("ln -sf mysqld.sock /run/mysqld/mysql.sock")
        return node.run_directory / "mysqld"

    def set_up_by_hand(self) -> None:
        password = pymysql.converters.escape_string(PASSWORD)
        for node in self.nodes:
            adoption.succeeds(node, f"test -S {SOCKET}")
            as_root(
                self.sockets(node),
                f"SET GLOBAL group_replication_bootstrap_group = {int(node.name == 'n1')}",
                f"START GROUP_REPLICATION USER = 'hamgr', PASSWORD = '{password}'",
                "SET GLOBAL group_replication_bootstrap_group = 0",
            )
        primary = self.sockets(self.nodes[0])
        states = "SELECT member_state FROM performance_schema.replication_group_members"
        wait_for(lambda: as_root(primary, states) == [("ONLINE",)] * 3, "the group")
        for host in ("web1", "n_"):  # The client, and the balancer on a node.
            self.product.create_schema(primary, self.product.port)
            as_root(primary, f"RENAME USER crm TO crm@'{host}'")

    def configuration(self) -> str:
        return f'{example(self.driver)}socket = "{SOCKET}"\n{CONFIG_FILE}'

    def rows(self, node: Node, writer: str, first: int) -> set[int]:
        return self.product.rows(self.sockets(node), self.product.port, writer, first)


@pytest.fixture(scope="module")
def cluster():
    with running(VendorMysql) as cluster:
        without_file = cluster.configuration().replace(CONFIG_FILE, "")
        cluster.assert_refused(without_file, "skip_name_resolve", "mask mysql.service")
        assert "server_id" in adoption.adopt_behind_balancer(cluster, cluster.product.port)
        cluster.assert_recovered()
        yield cluster


class TestAdoptedGroup(adoption.AdoptedMembers):
    def test_member_can_be_cloned(self, cluster: VendorMysql):
        replica = cluster.others(cluster.holder())[0]
        replica.run(f"hamgr database reinit crm {replica} --yes")
        wait_for(lambda: cluster.clones(replica), "the clone")
        cluster.wait_replicating()
        cluster.assert_survives_power_cut()
