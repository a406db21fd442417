"""Debian's PostgreSQL on installed nodes."""

import shlex
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import ClassVar

import psycopg

from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql import writer as client
from tests.soak.database import Database, example

_WAL_FILE_MB = 1
"""Each promotion copies a WAL file. Hundreds of copies of the default size would fill the disk."""
_SQL_TIMEOUT_S = 30


class Postgresql(Database):
    """The release's default version, in the layout of its package."""

    driver, data_volume = "postgresql", "/var/lib/postgresql"
    server_pattern = r"^\S*/bin/postgres "
    server_packages = ("postgresql-[0-9][0-9]",)
    errors = (psycopg.Error, OSError)
    packages: ClassVar[tuple[str, ...]] = (
        "postgresql",
        "pgbouncer",
        "haproxy",
        "pgbackrest",
        "zstd",
    )
    """Those of the example CRM with backups, so that most clusters share one root image."""

    def prepare(self, node: Node) -> None:
        node.run("systemctl disable --now pgbouncer")
        # Separately installed machines do not share the system identifier of the image's cluster.
        node.run(
            "version=$(ls /etc/postgresql); pg_dropcluster --stop $version main; "
            f"pg_createcluster $version main -- --no-sync --wal-segsize={_WAL_FILE_MB}"
        )

    def configuration(self) -> str:
        group = example(self.driver, {"shared_buffers": "16MB"})
        return f'{group}replication = "{self.options.mode}"\n{self.options.keys}'

    def sql(self, node: Node, *statements: str, database: str = "postgres") -> list[str]:
        """Run statements as the superuser, and return the rows. Raises LabError."""
        commands = shlex.join(part for statement in statements for part in ("-c", statement))
        psql = f"timeout {_SQL_TIMEOUT_S} psql -XAtq -v ON_ERROR_STOP=1 -d {database} {commands}"
        return node.run(f"cd /; runuser -u postgres -- {psql}").splitlines()

    def create_schema(self, primary: Node) -> None:
        self.sql(
            primary,
            f"DROP DATABASE IF EXISTS {client.DATABASE}",
            f"DROP ROLE IF EXISTS {client.USER}",
            f"CREATE ROLE {client.USER} LOGIN PASSWORD '{client.PASSWORD}'",
            f"CREATE DATABASE {client.DATABASE} OWNER {client.USER}",
        )
        self.create_table(primary)

    def create_table(self, primary: Node) -> None:
        """Create the writers' table in their database. Raises LabError."""
        statements = (f"SET ROLE {client.USER}", "DROP TABLE IF EXISTS ledger", client.SCHEMA)
        self.sql(primary, *statements, database=client.DATABASE)

    def writer_command(self, address: str, record: Path, per_second: float) -> list[str]:
        return client.Writer.command(address, record, per_second)

    def rows(self, node: Node, writer: str, first: int) -> set[int]:
        query = "SELECT number FROM ledger WHERE writer = %s AND number >= %s"
        limit = f"-c statement_timeout={_SQL_TIMEOUT_S}s"
        conninfo = client.conninfo(node.address)
        with self.on(node), psycopg.connect(conninfo, options=limit, connect_timeout=10) as session:
            return {number for (number,) in session.execute(query, (writer, first))}

    @contextmanager
    def replay_paused(self, node: Node) -> Iterator[None]:
        startup = node.processes(r"^postgres: (\S+: )?startup")
        node.signal(startup, signal.SIGSTOP)
        try:
            yield
        finally:
            node.signal(startup, signal.SIGCONT)

    def bulk_load(self, primary: Node) -> None:
        load = "CREATE TABLE bulk AS SELECT generate_series(1, 1000000); DROP TABLE bulk"
        self.sql(primary, "SET synchronous_commit = local", load)

    def disable_fsync(self) -> None:
        """Make the running servers skip their flushes, to prove that a test finds lost commits."""

        def disable(node: Node) -> None:
            self.sql(node, "ALTER SYSTEM SET fsync = off", "SELECT pg_reload_conf()")
            wait_for(lambda: self.sql(node, "SHOW fsync") == ["off"], f"fsync = off on {node}")

        self.site.each(disable)
