"""Tryton as `hamgr app install` sets it up, with backups and alerts, and its SQL clients."""

import itertools
import json
import secrets
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg

from hamgr.model.database.backups import DRILL_JOB
from tests.integration.app.harness import AppCluster, formed_cluster
from tests.integration.app.products import Tryton, TrytonWithFiles
from tests.integration.app.users import Staff
from tests.integration.install import images
from tests.integration.install.nodes import CLIENT_ADDRESS, STORAGE, Node, wait_for
from tests.integration.postgresql import writer
from tests.integration.postgresql.writer import Commit, Writer
from tests.lab import netns
from tests.soak import health
from tests.soak.database import WEBHOOK_PORT
from tests.unit.web.monitoring.receivers import titles, webhook

DATA_VOLUME = "/var/lib/postgresql"
_DATA_MB = 2048
_DATABASE_PORT, _POOLER_PORT = 7500, 7501


class Crm:
    """The installed application. The SQL clients run on the nodes, since no other host may."""

    def __init__(self, cluster: AppCluster) -> None:
        self.cluster, self.app = cluster, cluster.app
        self.site, self.nodes = cluster.site, cluster.site.nodes
        with netns.entered(self.site.switch):
            self._inbox = cluster.cleanup.enter_context(webhook((CLIENT_ADDRESS, WEBHOOK_PORT)))

    def install(self) -> None:
        """Install Tryton, and add the SQL clients' table."""
        first, repository = self.nodes[0], STORAGE / "backups"
        first.write("receivers", f"json://{CLIENT_ADDRESS}:{WEBHOOK_PORT}/\n", 0o600)
        first.run(f"mkdir -p {repository}")
        self.app.install(f"--alerts receivers --backup {repository}")
        with self._session(first) as session:
            session.execute(writer.SCHEMA.replace("TABLE", "TABLE IF NOT EXISTS"))

    def await_drill(self) -> None:
        """Require that the first drill starts a copy. Each fault would make it begin anew."""

        def jobs() -> Any:
            body = health.request(self.nodes[0], "/api/v1/status")
            return json.loads(body)["status"]["jobs"] if body else ()

        def ended() -> Any:
            drills = (each for each in jobs() if each["name"] == DRILL_JOB.format("db"))
            return next((each for each in drills if each["last_success"] or each["failure"]), None)

        job = wait_for(ended, "the first drill", 600)
        assert not job["failure"], job["failure"]

    def alerts(self) -> list[str]:
        """Return the titles of all notices that have asked for attention."""
        received = titles(*self._inbox.received)
        return [each for each in received if "] warning:" in each or "] critical:" in each]

    def primary(self, *, other_than: Node | None = None) -> Node:
        """Wait until a node says that it has the primary database, and return that node."""

        def is_primary(node: Node) -> bool:
            body = node != other_than and health.request(node, "/api/v1/status")
            groups = json.loads(body)["status"]["groups"] if body else ()
            return any(g["name"] == "crm-db" and g["active"] == [node.name] for g in groups)

        return wait_for(lambda: next(filter(is_primary, self.nodes), None), "a primary")

    def gather(self) -> Node:
        """Move the users' VIP to the node of the primary database, and return that node."""
        node = self.primary()
        if not node.has_address(self.app.vip):
            node.run(f"hamgr switchover crm-address --to {node} --yes")
            self.cluster.wait_healthy()
        return node

    @contextmanager
    def judged(self) -> Iterator[Staff]:
        """Like `App.judged`, and also fail if two nodes have the VIP."""
        with self.cluster.single_holder(self.app.vip), self.app.judged() as staff:
            yield staff

    @contextmanager
    def writing(self, node: Node) -> Iterator[Writer]:
        """Run a client that inserts rows into a node's own server whenever that accepts them."""
        record = self.site.directory / f"writer-{secrets.token_hex(4)}"
        login = ("env", f"PGPORT={_DATABASE_PORT}", f"PGPASSWORD={self._password()}")
        enter = ("nsenter", f"--net={netns.NETNS / node.namespace}", "--")
        client = Writer([*enter, *login, *Writer.command(node.address, record, 10)], record)
        try:
            yield client
        finally:
            client.stop()

    def rows(self) -> set[str]:
        """Return the SQL clients' rows, each as "WRITER NUMBER"."""
        with self._session(self.nodes[0]) as session:
            return {f"{name} {number}" for name, number in session.execute("TABLE ledger")}

    def missing(self, commits: Iterable[Commit]) -> list[Commit]:
        """Return the commits that the database does not have."""
        rows = self.rows()
        return [each for each in commits if f"{each.writer} {each.number}" not in rows]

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
            sessions = [stack.enter_context(self._session(node)) for node in self.nodes]
            pool = stack.enter_context(ThreadPoolExecutor(len(sessions)))
            stack.callback(stopped.set)
            clients = [pool.submit(work, session) for session in sessions]
            yield
        for client in clients:
            client.result()

    def _password(self) -> str:
        return self.nodes[0].read("/etc/hamgr/apps/crm/database.password").strip()

    def _session(self, node: Node) -> psycopg.Connection[Any]:
        with netns.entered(node.namespace):
            return psycopg.connect(
                writer.conninfo("127.0.0.1"),
                autocommit=True,
                prepare_threshold=None,
                port=_POOLER_PORT,
                password=self._password(),
                connect_timeout=30,
                tcp_user_timeout=0,
                keepalives=0,
            )


def wait_written(client: Writer) -> None:
    """Wait until a commit that the client sends from now on is acknowledged."""
    now = time.monotonic_ns()
    wait_for(lambda: client.has_written_since(now), "a commit of the client")


@contextmanager
def installed_crm() -> Iterator[Crm]:
    """Yield the CRM on three nodes, whose databases have a disk of their own.

    The attachments are in the database on Debian 12, and in a replicated directory on Debian 13.
    """
    product = Tryton() if images.RELEASE == "bookworm" else TrytonWithFiles()
    with formed_cluster(product, volumes={DATA_VOLUME: _DATA_MB}) as cluster:
        crm = Crm(cluster)
        crm.install()
        crm.await_drill()
        yield crm
