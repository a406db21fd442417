"""An installed PostgreSQL cluster with PgBouncer on each node."""

from contextlib import closing
from typing import Any

import psycopg

from tests.integration.install.nodes import Node
from tests.integration.operations.cluster import OperatedCluster
from tests.integration.postgresql.writer import DATABASE, PASSWORD, USER
from tests.lab import netns
from tests.soak.database import GROUP

POOLER_PORT = 6432
_PASSWORD_FILE = "/etc/pooler-password"
_POOL = f"""
[group.pool]
nodes = ["n1", "n2", "n3"]
mode = "clone"

[[group.pool.service]]
name = "pooler"
driver = "pgbouncer"
database_group = "{GROUP}"
pause_timeout = "1m"
secrets.{USER} = "{_PASSWORD_FILE}"
"""


class Pooled(OperatedCluster):
    """etc/examples/postgresql.toml, and the clone group `pool`."""

    clone_groups = ("pool",)

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        node.write(_PASSWORD_FILE, PASSWORD, 0o600)

    def configuration(self) -> str:
        return super().configuration() + _POOL

    def session(
        self, address: str, port: int = 5432, *, on: Node | None = None
    ) -> "closing[psycopg.Connection[Any]]":
        """Connect from the client or from a node. The session has no timeouts of its own."""
        conninfo = f"host={address} port={port} user={USER} password={PASSWORD} dbname={DATABASE}"
        with netns.entered(on.namespace if on else self.site.switch):
            return closing(
                psycopg.connect(
                    conninfo, autocommit=True, prepare_threshold=None, connect_timeout=30
                )
            )
