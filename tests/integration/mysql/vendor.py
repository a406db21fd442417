"""MySQL on installed nodes. Its unit and files have the settings of Oracle's Debian package."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar

import pymysql

from hamgr.databases.mysql.settings import arguments
from tests.integration.drills.crm_site import PACKAGES
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, wait_for
from tests.soak.database import example
from tests.soak.self_electing import Mysql
from tests.support.databases import adoption
from tests.support.databases.mysql import as_root
from tests.support.databases.product import PASSWORD
from tests.support.databases.three_members import Standalone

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
"""
GROUP_OPTIONS = """\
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
        self.install_files(node, OPTIONS + GROUP_OPTIONS.format(number=node.number))
        self.start_server(node)

    def install_files(self, node: Node, options: str) -> None:
        node.run("systemctl disable --now postgresql")
        small = "".join(f"loose_{each[2:]}\n" for each in arguments(self.product.parameters))
        node.run(
            "useradd -r mysql; mkdir -p /var/log/mysql; cd /var/lib/mysql; "
            "rm -rf lost+found; chown mysql: . /var/log/mysql; chmod 750 .; "
            f"echo {CLIENT_ADDRESS} web1 >>/etc/hosts"
        )
        # Through a link, the server would not find its plugins.
        node.write("/usr/sbin/mysqld", f'#!/bin/sh\nexec {self.product.program} "$@"\n', 0o755)
        node.write("/etc/mysql/my.cnf", "!includedir /etc/mysql/mysql.conf.d/\n")
        node.write("/etc/mysql/mysql.conf.d/mysqld.cnf", options + small)
        node.write("/usr/lib/systemd/system/mysql.service", UNIT)
        node.write("/etc/hamgr/mysql.password", f"{PASSWORD}\n", 0o600)

    def start_server(self, node: Node) -> None:
        self.product.prepare(node.file(self.data_volume) / "new")
        node.run("cd /var/lib/mysql; mv new/* .; rm -r new; chown -R mysql: .")
        node.run("systemctl enable --now mysql")

    def sql(self, node: Node, *statements: str) -> list[tuple[Any, ...]]:
        return as_root(self.sockets(node), *statements)

    @contextmanager
    def writes_blocked(self, node: Node) -> Iterator[None]:
        with self.on(node), self.product.writes_blocked(self.sockets(node), self.product.port):
            yield

    def sockets(self, node: Node) -> Path:
        """Return a directory with the socket under the name that `as_root` expects."""
        node.run("ln -sf mysqld.sock /run/mysqld/mysql.sock")
        return node.run_directory / "mysqld"

    def set_up_by_hand(self) -> None:
        password = pymysql.converters.escape_string(PASSWORD)
        for node in self.nodes:
            adoption.succeeds(node, f"test -S {SOCKET}")
            self.sql(
                node,
                f"SET GLOBAL group_replication_bootstrap_group = {int(node.name == 'n1')}",
                f"START GROUP_REPLICATION USER = 'hamgr', PASSWORD = '{password}'",
                "SET GLOBAL group_replication_bootstrap_group = 0",
            )
        primary = self.nodes[0]
        states = "SELECT member_state FROM performance_schema.replication_group_members"
        wait_for(lambda: self.sql(primary, states) == [("ONLINE",)] * 3, "the group")
        self.create_schema(primary)

    def create_schema(self, primary: Node) -> None:
        for host in ("web1", "n_"):  # The client, and the balancer on a node.
            self.product.create_schema(self.sockets(primary), self.product.port)
            self.sql(primary, f"RENAME USER crm TO crm@'{host}'")

    def configuration(self) -> str:
        return f'{example(self.driver)}socket = "{SOCKET}"\n{CONFIG_FILE}'

    def rows(self, node: Node, writer: str, first: int) -> set[int]:
        return self.product.rows(self.sockets(node), self.product.port, writer, first)


class StandaloneMysql(Standalone, VendorMysql):
    def prepare(self, node: Node) -> None:
        self.install_files(node, OPTIONS)
        if node.name == "n1":
            self.start_server(node)

    def set_up_by_hand(self) -> None:
        adoption.succeeds(self.nodes[0], f"test -S {SOCKET}")
        self.create_schema(self.nodes[0])
