"""MariaDB from Debian's packages on installed nodes."""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar

import pymysql

from tests.integration.install.nodes import Node
from tests.soak.database import Database, example
from tests.support.databases import mariadb
from tests.support.databases.product import CLIENT_PASSWORD, CLIENT_USER, DATABASE

_BULK_ROWS, _ROW_BYTES = 1000, 20_000
_START = re.compile(r"Setting GCS initial position to ([0-9a-f-]{36}):(-?\d+)")


class Mariadb(Database):
    """The shipped example: three members."""

    driver, errors, server_pattern = "mariadb", mariadb.Client.errors, r"^\S*/mariadbd\b"
    data_volume = "/var/lib/mysql"
    server_packages = ("mariadb-server-core", "galera-4")
    packages: ClassVar[tuple[str, ...]] = (
        "mariadb-server",
        "mariadb-backup",
        "galera-arbitrator-4",
        "haproxy",
    )
    reads_term: ClassVar[bool] = True
    """Whether the writers read hamgr's table, to detect commits by a former writer."""

    def prepare(self, node: Node) -> None:
        node.run("systemctl disable --now mariadb haproxy; systemctl mask --now mariadb garb")

    def configuration(self) -> str:
        return example("mariadb") + self.options.keys

    @contextmanager
    def session(self, node: Node) -> Iterator[pymysql.cursors.Cursor]:
        """Connect as root. Raises LabError."""
        path = str(node.run_directory / "mysqld/mysqld.sock")
        with (
            self.on(node),
            pymysql.connect(
                unix_socket=path, user="root", autocommit=True, read_timeout=30, ssl_disabled=True
            ) as connection,
        ):
            yield connection.cursor()

    def sql(self, node: Node, *statements: str) -> list[tuple[Any, ...]]:
        """Run statements as root, and return the rows of the last. Raises LabError."""
        with self.session(node) as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    def galera(self, node: Node, name: str) -> str:
        """Return one of Galera's status variables. Raises LabError."""
        return str(self.sql(node, f"SHOW STATUS LIKE 'wsrep_{name}'")[0][1])

    def create_schema(self, primary: Node) -> None:
        self.sql(
            primary,
            f"CREATE DATABASE IF NOT EXISTS {DATABASE}",
            f"CREATE TABLE IF NOT EXISTS {DATABASE}.ledger "
            "(writer varchar(40), number bigint, PRIMARY KEY (writer, number))",
            f"CREATE USER IF NOT EXISTS {CLIENT_USER} IDENTIFIED BY '{CLIENT_PASSWORD}'",
            f"GRANT ALL ON {DATABASE}.* TO {CLIENT_USER}",
            f"GRANT SELECT ON hamgr.* TO {CLIENT_USER}",
        )

    def unavoidable_copies(self, node: Node) -> set[str]:
        """Return the copies to a member that was behind a founder without a cache.

        Galera does not flush its cache, and `gcache.recover` discards one that lacks its end.
        """
        founders = [start for other in self.others(node) for start in _cold_bootstraps(other)]
        lines, is_behind = set(), False
        for line in node.journal("-t", "hamgr", "-t", "mariadbd").splitlines():
            if own := _START.search(line):
                is_behind = any(own[1] == uuid and 0 < int(own[2]) < n for uuid, n in founders)
            elif is_behind:
                lines.add(line)
        return lines & self.copies(node)

    def writer_command(self, address: str, record: Path, per_second: float) -> list[str]:
        arguments = (self.reads_term, address, record, per_second)
        return [sys.executable, "-m", mariadb.__name__, *map(str, arguments)]

    def rows(self, node: Node, writer: str, first: int) -> set[int]:
        query = f"SELECT number FROM {DATABASE}.ledger WHERE writer = '{writer}'"
        return {number for (number,) in self.sql(node, f"{query} AND number >= {first}")}

    @contextmanager
    def replay_paused(self, node: Node) -> Iterator[None]:
        with self.session(node) as cursor:
            if self.member(node).get("state") != "primary":
                cursor.execute("FLUSH TABLES WITH READ LOCK")
            yield

    def bulk_load(self, primary: Node) -> None:
        self.sql(
            primary,
            f"USE {DATABASE}",
            "CREATE TABLE IF NOT EXISTS loaded (i int PRIMARY KEY, content text)",
            "TRUNCATE loaded",
            f"INSERT INTO loaded SELECT seq, REPEAT('x', {_ROW_BYTES}) FROM seq_1_to_{_BULK_ROWS}",
        )


def _cold_bootstraps(node: Node) -> Iterator[tuple[str, int]]:
    """Yield the position of each bootstrap by a member that had not worked since its boot."""
    for boot in node.journal("-t", "systemd-journald", "-t", "mariadbd").split("Journal started"):
        cold = boot.partition("Synchronized with group")[0]
        if start := _START.search(cold.partition("Connecting with bootstrap option: 1")[2]):
            yield start[1], int(start[2])
