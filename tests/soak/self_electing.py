"""MySQL and MongoDB on installed nodes. Debian has neither, so they come from conda-forge."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import ClassVar

from tests.integration.install.nodes import Node
from tests.soak.database import Database, example
from tests.support import certificates
from tests.support.databases import mongodb, mysql
from tests.support.databases.product import DATABASE, PASSWORD, SYSTEM_USER, Product

_VOLUME = "/srv/database"
DATA = f"{_VOLUME}/data"
TLS = "/etc/database-tls"
_BULK_ROWS, _ROW_BYTES = 1000, 20_000
_INITIAL_SYNC_ATTEMPT = '"id":21164,'


class SelfElecting(Database):
    """A database that elects its primary. It has only one replication mode."""

    product: ClassVar[Product]
    data_volume = _VOLUME

    @classmethod
    def shared(cls) -> list[Path]:
        return [cls.product.program.parents[1]]

    def prepare(self, node: Node) -> None:
        node.run(f"install -d -m 750 -o {SYSTEM_USER} {DATA}")
        node.write(f"/etc/hamgr/{self.driver}.password", f"{PASSWORD}\n", 0o600)

    def configuration(self) -> str:
        return (
            f"{example(self.driver, self.product.parameters)}"
            f'program = "{self.product.program}"\nuser = "{SYSTEM_USER}"\n'
            f'data_directory = "{DATA}"\n{self.options.keys}'
        )

    def issue_certificates(self) -> str:
        """Give each node the files of `tls_keys`, and return the client's copy of the authority."""
        folder = self.site.directory / "certificates"
        folder.mkdir()
        certificates.make_ca(folder, "ca")
        for node in self.nodes:
            certificates.sign(folder, node.name, [node.address], by="ca")
            names = ("ca.pem", f"{node}.pem", f"{node}.key")
            ca, pem, key = ((folder / name).read_text() for name in names)
            files = {"ca.pem": ca, "server.pem": pem, "server.key": key, "server.both": pem + key}
            for name, text in files.items():
                node.write(f"{TLS}/{name}", text)
        return str(folder / "ca.pem")

    def tls_keys(self) -> str:
        """Return the lines of the service's table that name the certificates."""
        return "".join(
            f'tls.{key} = "{file}"\n' for key, file in self.product.tls_table(TLS).items()
        )

    def create_schema(self, primary: Node) -> None:
        with self.on(primary):
            self.product.create_schema(primary.file(DATA), self.product.port)

    def writer_command(self, address: str, record: Path, per_second: float) -> list[str]:
        program = (sys.executable, "-m", "tests.support.databases.writer", self.driver)
        return [*program, self.product.ca_file, address, str(record), str(per_second)]

    def rows(self, node: Node, writer: str, first: int) -> set[int]:
        with self.on(node):
            return self.product.rows(node.file(DATA), self.product.port, writer, first)


class Mysql(SelfElecting):
    """A single-primary replication group."""

    product = mysql.Mysql()
    driver, errors, server_pattern = product.driver, product.errors, r"^\S*/mysqld "

    @contextmanager
    def replay_paused(self, node: Node) -> Iterator[None]:
        with self.on(node), mysql.root_session(node.file(DATA)) as cursor:
            if self.member(node).get("state") == "streaming":
                cursor.execute(f"LOCK TABLES {DATABASE}.ledger READ")
            yield

    def bulk_load(self, primary: Node) -> None:
        numbers = f"SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {_BULK_ROWS}"
        with self.on(primary):
            mysql.as_root(
                primary.file(DATA),
                f"USE {DATABASE}",
                "DROP TABLE IF EXISTS loaded",
                "CREATE TABLE loaded (i int PRIMARY KEY, content text)",
                f"INSERT INTO loaded WITH RECURSIVE n(i) AS ({numbers}) "
                f"SELECT i, REPEAT('x', {_ROW_BYTES}) FROM n",
            )


class Mongodb(SelfElecting):
    """A replica set."""

    product: ClassVar[mongodb.Mongodb] = mongodb.Mongodb()
    driver, errors, server_pattern = product.driver, product.errors, r"^\S*/mongod "
    has_client_timeout = True

    @contextmanager
    def replay_paused(self, node: Node) -> Iterator[None]:
        with self.on(node), self.product.connect(node.address, self.product.port) as client:
            is_secondary = client.admin.command("hello")["secondary"]
            try:
                if is_secondary:
                    client.admin.command("fsync", lock=True)
                yield
            finally:
                if is_secondary:
                    client.admin.command("fsyncUnlock")

    def bulk_load(self, primary: Node) -> None:
        port = self.product.port
        with self.on(primary), self.product.connect(primary.address, port, w=1) as client:
            loaded = client[DATABASE].loaded
            loaded.drop()
            loaded.insert_many({"content": "x" * _ROW_BYTES} for _ in range(_BULK_ROWS))

    def discard_rollback(self, node: Node) -> bool:
        is_reported = "rollback_files" in self.member(node).get("details", {})
        return is_reported and node.attempt(f"rm -r {DATA}/rollback").returncode == 0

    def copies(self, node: Node) -> set[str]:
        """Return the initial synchronizations, which the server starts by itself."""
        lines = node.journal("--all", "-t", "mongod").splitlines()
        return {line for line in lines if _INITIAL_SYNC_ATTEMPT in line}
