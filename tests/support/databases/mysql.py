"""MySQL for the tests."""

import fcntl
import shutil
import socket
import subprocess
import tempfile
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pymysql

from hamgr.databases.mysql.server import user_script
from hamgr.databases.mysql.settings import arguments
from tests.support.databases.product import (
    CLIENT_PASSWORD,
    CLIENT_USER,
    DATABASE,
    INSTALLED,
    PASSWORD,
    SYSTEM_USER,
    Insert,
    Product,
)

_VIEW = """
SELECT view_id FROM performance_schema.replication_group_member_stats
WHERE member_id = @@server_uuid
"""


@contextmanager
def root_session(data: Path) -> Iterator[pymysql.cursors.Cursor]:
    """Connect to the server of a data directory."""
    path = str(data / "mysql.sock")
    connection = pymysql.connect(
        unix_socket=path, user="root", password=PASSWORD, autocommit=True, read_timeout=30
    )
    with connection, connection.cursor() as cursor:
        yield cursor


def as_root(data: Path, *statements: str) -> list[tuple[Any, ...]]:
    """Run statements on the server of a data directory, and return the rows of the last."""
    with root_session(data) as cursor:
        for statement in statements:
            cursor.execute(statement)
        return list(cursor.fetchall())


class Mysql(Product):
    driver, package, version, program_name = "mysql", "mysql-server", "8.4", "mysqld"
    port, lock_file = 3306, "ibdata1"
    errors = (pymysql.Error, OSError)
    parameters = {
        "innodb_buffer_pool_size": "32M",
        "innodb_redo_log_capacity": "8M",
        "innodb_use_native_aio": False,
        "group_replication_message_cache_size": "128M",
        "performance_schema_digests_size": 0,
        "performance_schema_error_size": 0,
    }

    def prepare(self, data: Path) -> None:
        """Copy a database that was initialized once, which saves most of a member's first start."""
        checksum = zlib.crc32(user_script(PASSWORD).encode())
        template = INSTALLED / f"mysql-{self.version}-empty-{checksum:08x}"
        with (INSTALLED / "mysql-empty.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # A cluster prepares all its nodes at once.
            if not template.exists():
                self._initialize(template)
        shutil.copytree(template, data)
        subprocess.run(["chown", "-R", SYSTEM_USER, data], check=True)

    def _initialize(self, template: Path) -> None:
        with tempfile.TemporaryDirectory(dir=INSTALLED) as name:
            script, new = Path(name, "script"), Path(name, "data")
            script.write_text(user_script(PASSWORD))
            options = arguments({f"loose_{k}": v for k, v in self.parameters.items()})
            options += ["--initialize-insecure", f"--datadir={new}", f"--init-file={script}"]
            subprocess.run([self.program, "--no-defaults", "--user=root", *options], check=True)
            (new / "auto.cnf").unlink()  # It has the server's UUID.
            new.rename(template)

    def tls_table(self, directory: str) -> dict[str, str]:
        files = {"ca_file": "ca.pem", "cert_file": "server.pem", "key_file": "server.key"}
        return {key: f"{directory}/{file}" for key, file in files.items()}

    def create_schema(self, data: Path, port: int) -> None:
        as_root(
            data,
            f"CREATE DATABASE IF NOT EXISTS {DATABASE}",
            f"CREATE TABLE IF NOT EXISTS {DATABASE}.ledger "
            "(writer varchar(40), number bigint, PRIMARY KEY (writer, number))",
            f"CREATE USER IF NOT EXISTS {CLIENT_USER} IDENTIFIED BY '{CLIENT_PASSWORD}'",
            f"GRANT ALL ON {DATABASE}.* TO {CLIENT_USER}",
            f"GRANT SELECT ON performance_schema.* TO {CLIENT_USER}",
        )

    def rows(self, data: Path, port: int, writer: str, first: int) -> set[int]:
        query = (
            f"SELECT number FROM {DATABASE}.ledger WHERE writer = '{writer}' AND number >= {first}"
        )
        return {number for (number,) in as_root(data, query)}

    @contextmanager
    def writes_blocked(self, data: Path, port: int) -> Iterator[None]:
        with root_session(data) as cursor:
            cursor.execute("FLUSH TABLES WITH READ LOCK")
            yield

    @contextmanager
    def writing(self, address: str, port: int) -> Iterator[Insert]:
        connection = pymysql.connect(
            user=CLIENT_USER,
            password=CLIENT_PASSWORD,
            database=DATABASE,
            autocommit=True,
            defer_connect=True,
            ssl_disabled=True,
        )
        with socket.create_connection((address, port), timeout=0.05) as endpoint:
            endpoint.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_NODELAY):
                endpoint.setsockopt(socket.IPPROTO_TCP, option, 1)
            endpoint.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 500)
            connection.connect(endpoint)
            cursor, view = connection.cursor(), 0

            def insert(writer: str, number: int) -> int:
                nonlocal view
                cursor.execute("INSERT INTO ledger VALUES (%s, %s)", (writer, number))
                cursor.execute(_VIEW)
                # A view's ID is the time of the bootstrap and a counter.
                for (text,) in cursor.fetchall():
                    began, _, counter = (text or "").partition(":")
                    view = int(began) * 10**6 + int(counter) if counter else view
                return view

            while cursor.execute("SELECT @@super_read_only") and cursor.fetchone() == (1,):
                time.sleep(0.05)
            yield insert
