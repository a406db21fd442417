"""The example CRM with backups and alerts, and the clients that judge it."""

import itertools
import secrets
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any, ClassVar

import psycopg

from tests.integration.install import guide
from tests.integration.install.cluster import NODES
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql import writer
from tests.integration.postgresql.users import Users, working_users
from tests.lab import netns
from tests.soak import health
from tests.soak.backups import WithRepositoryHost
from tests.soak.crm import WEB_VIP, Crm
from tests.soak.database import example

CONFIGURATION = "/etc/hamgr/hamgr.toml"
_USERS = 3
_POOLER_PORT = 6432
_APPLY_S = 900


class ExampleCrm(WithRepositoryHost, Crm):
    """etc/examples/crm.toml on a cluster that was created by the installation guide."""

    packages: ClassVar[tuple[str, ...]] = (
        "postgresql",
        "pgbouncer",
        "haproxy",
        "pgbackrest",
        "zstd",
    )

    def configuration(self) -> str:
        text, next_group = example("crm"), "\n[group.tryton]\n"
        return text.replace(next_group, f"\n{self.backup_table()}{next_group}")

    def create(self, configuration: str, timing: str = "virtual-machine") -> None:
        """Follow the guide, and then replace its group by all that follows the nodes."""
        for command in guide.commands():
            # The package has been installed from the nodes' repository.
            if command.step in (2, 3):
                option = f" --timing {timing}" if command.text.startswith("hamgr init") else ""
                self.follow([command._replace(text=command.text + option)])
        self.wait_healthy()
        first, tables = self.nodes[0], configuration.removeprefix(NODES)
        first.write("crm.toml", first.read(CONFIGURATION).partition("\n[group.")[0] + tables)
        first.run("hamgr config apply crm.toml --yes", _APPLY_S)

    def wait_healthy(self, *tolerated: str) -> None:
        """Like `Cluster.wait_healthy`, but poll the API first, which needs less CPU time."""
        if not tolerated:
            try:
                wait_for(lambda: {*map(health.api_health, self.nodes)} == {"healthy"}, "health")
            except TimeoutError as error:
                error.add_note(self.nodes[0].attempt("hamgr status").stdout)
                raise
        super().wait_healthy(*tolerated)

    def gather(self) -> Node:
        """Move the users' VIP to the node of the primary database, and return that node."""
        node = self.holder()
        if not node.has_address(WEB_VIP):
            node.run(f"hamgr switchover web --to {node} --yes")
            self.wait_healthy()
        return node

    @contextmanager
    def users(self) -> Iterator[Users]:
        """Let users work in Tryton until each has been served after the block."""
        with working_users(self.site.switch, WEB_VIP, count=_USERS) as users:
            users.wait_served()
            yield users
            users.wait_served()

    @contextmanager
    def judged(self) -> Iterator[Users]:
        """Run users and an SQL client, and end the block's faults.

        Fail unless the cluster becomes healthy and has every acknowledged record.
        """
        client = self.write()
        try:
            with self.single_holder(), self.users() as users:
                self.wait_written(client)
                yield users
                self.site.heal()
                self.wait_healthy()
            self.assert_nothing_lost(client)
            assert users.lost(self.api()) == set()
        finally:
            client.stop()

    @contextmanager
    def open_transactions(self) -> Iterator[None]:
        """Keep a transaction open on each node's pooler nearly all the time. None may fail.

        The users' transactions are so short that a switchover often falls between them.
        """
        stopped = threading.Event()

        def work(session: psycopg.Connection[Any]) -> None:
            name = secrets.token_hex(8)
            for number in itertools.count():
                is_last = stopped.is_set()
                with session.transaction():
                    session.execute("INSERT INTO ledger VALUES (%s, %s)", (name, number))
                    session.execute("SELECT pg_sleep(0.2)")
                if is_last:
                    return

        with ExitStack() as stack:
            sessions = [stack.enter_context(_pooled_session(node)) for node in self.nodes]
            pool = stack.enter_context(ThreadPoolExecutor(len(sessions)))
            stack.callback(stopped.set)
            clients = [pool.submit(work, session) for session in sessions]
            yield
        for client in clients:
            client.result()


def _pooled_session(node: Node) -> psycopg.Connection[Any]:
    with netns.entered(node.namespace):
        return psycopg.connect(
            writer.conninfo("127.0.0.1"),
            autocommit=True,
            prepare_threshold=None,
            port=_POOLER_PORT,
            connect_timeout=30,
            tcp_user_timeout=0,
            keepalives=0,
        )
