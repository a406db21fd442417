"""A lab that runs the hand-written CRM: PostgreSQL, PgBouncer, Tryton and HAProxy.

with running_crm("crm") as crm:
    client = crm.write()
    crm.cluster.wait_writing(client)
    crm.lab.crash(crm.cluster.primary())
    crm.cluster.wait_writing(client)
    assert crm.lost() == []
"""

import itertools
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.integration.balancers.cluster import wait_pool
from tests.integration.field.support import active_nodes
from tests.integration.postgresql import tryton, tryton_cache
from tests.integration.postgresql import writer as sql_client
from tests.integration.postgresql.application_cache import HANDWRITTEN, Installation
from tests.integration.postgresql.cluster import AS_POSTGRES, Cluster, prepared_cluster
from tests.integration.postgresql.tryton_cache import FILES, PREFIX
from tests.integration.postgresql.writer import Commit, Writer
from tests.lab import netns
from tests.lab.lab import Progress
from tests.lab.spec import CLIENT, namespace

SAMPLE = (HANDWRITTEN / "crm.toml").read_text()
WEB_GROUP, WEB_VIP, WEB_PORT = "web", "10.77.1.101", 80
UNIT = "tryton.service"
SETTINGS = "/etc/tryton"
POOLER_PASSWORD = f"{SETTINGS}/pooler-password"


def with_lab_addresses(text: str) -> str:
    return text.replace("10.0.0.", "10.77.1.")


def example() -> str:
    """Return the groups and checks of the hand-written CRM, with the lab's addresses."""
    return with_lab_addresses(SAMPLE[SAMPLE.index("\n[group.") :])


class Crm:
    """Uses the CRM of a lab. `cluster` observes its database, and can run SQL writers too."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self.cluster, self.lab = cluster, cluster.lab
        self.writers: list[Writer] = []
        self._stack, self._numbers = stack, itertools.count(1)

    def api(self, address: str = WEB_VIP, port: int = WEB_PORT) -> tryton.Api:
        """Log in from the lab's client, as soon as the server answers."""
        client = namespace(self.lab.spec.name, CLIENT)
        api = tryton.Api(
            address, port, lambda: netns.open_socket(client, socket.AF_INET, socket.SOCK_STREAM)
        )

        def log_in() -> bool:
            try:
                api.log_in()
            except tryton.ApiError:
                return False
            return True

        self.cluster.wait(log_in, f"a login at {address}")
        return api

    def write(self, address: str = WEB_VIP, per_second: float = 20, port: int = WEB_PORT) -> Writer:
        """Start a client that creates opportunities, and pauses 1 / `per_second` after each."""
        record = self.lab.directory / f"opportunities-{next(self._numbers)}"
        command = tryton.command(address, record, per_second, port)
        writer = Writer(self.lab.command_on(CLIENT, command), record)
        self._stack.callback(writer.stop)
        self.writers.append(writer)
        return writer

    def commits(self) -> list[Commit]:
        """Return the acknowledged opportunities of all clients."""
        return [commit for writer in self.writers for commit in writer.commits()]

    def lost(self, address: str = WEB_VIP, port: int = WEB_PORT) -> list[Commit]:
        """Return the acknowledged opportunities that a search through the API does not find."""
        commits = self.commits()
        found = self.api(address, port).references()
        return [each for each in commits if tryton.reference(each.writer, each.number) not in found]

    def settings(self, node: str) -> Path:
        """Return where the test finds a node's /etc/tryton."""
        return self.cluster.path(node, SETTINGS)

    def web_node(self) -> str:
        """Wait until a node has the users' address, and return it."""
        return self.cluster.wait(lambda: active_nodes(self.lab, WEB_GROUP), "the web group")[0]


@contextmanager
def running_crm(
    purpose: str,
    groups: str = "",
    *,
    progress: Progress = lambda text: None,
    units: dict[str, str] | None = None,
    address: str = WEB_VIP,
    **options: Any,
) -> Iterator[Crm]:
    """Yield a CRM that replicates, runs on all nodes, and has a company but no opportunities.

    `groups` replaces `example()`, and Tryton must then answer at `address`. `units` are further
    unit files. `options` are those of `prepared_cluster`. The SQL writer's table exists too.
    """
    cached = tryton_cache.installation(progress)
    progress("starting three nodes with systemd and ZooKeeper ...")
    with ExitStack() as stack:
        # The agents run outside the containers, and their rehearsals look for the units' files.
        for mount_point in (PREFIX, Path(SETTINGS)):
            if not mount_point.exists():
                mount_point.mkdir()
                stack.callback(mount_point.rmdir)
        secret = Path(stack.enter_context(tempfile.TemporaryDirectory()), "password")
        secret.touch(0o600)
        secret.write_text(sql_client.PASSWORD)
        own = {file.name: file.read_text() for file in FILES.glob("*.service")}
        cluster = stack.enter_context(
            prepared_cluster(
                purpose,
                (groups or example()).replace(POOLER_PASSWORD, str(secret)),
                units=own | (units or {}),
                container_mounts={str(cached.environment): str(PREFIX)},
                private_paths=[SETTINGS],
                **options,
            )
        )
        progress("restoring Tryton's database on n1 ...")
        _restore(cluster, cached)
        crm = Crm(cluster, stack)
        for node in cluster.nodes:
            _configure(crm.settings(node))
        progress("starting hamgr, which adopts the database and copies it to the other nodes ...")
        cluster.start()
        cluster.primary()
        progress("waiting for the replicas and for Tryton ...")
        cluster.wait_replicating()
        # The other servers would not see these changes until their caches expire.
        crm.api(address, tryton.PORT).create_company()
        if not groups:
            for node in cluster.nodes:
                wait_pool(crm.lab, node, "tryton", *cluster.nodes)
        yield crm


def _restore(cluster: Cluster, cached: Installation) -> None:
    """Load the first node's database before hamgr starts, so that Tryton finds it at once."""
    node = cluster.nodes[0]
    control = ["pg_ctlcluster", "--skip-systemctl-redirect", cluster.data.split("/")[-2], "main"]
    cluster.lab.output(node, [*control, "start"])
    cluster.create_schema(node)
    load_dump(cluster, node, cached)
    cluster.lab.output(node, [*control, "stop"])


def load_dump(cluster: Cluster, node: str, cached: Installation) -> None:
    """Create Tryton's tables in the writer's database."""
    restore = (str(cluster.programs / "pg_restore"), "--single-transaction", "--no-owner")
    target = (f"--role={sql_client.USER}", f"--dbname={tryton.DATABASE}")
    with_dump = ("sh", "-c", 'cd /; exec "$@" <"$0"', str(cached.dump))
    cluster.lab.output(node, [*with_dump, *AS_POSTGRES, *restore, *target])


def _configure(directory: Path) -> None:
    for file in FILES.glob("*.conf*"):
        (directory / file.name).write_text(with_lab_addresses(file.read_text()))
        (directory / file.name).chmod(0o644)
    (directory / "password").write_text(f"PGPASSWORD={sql_client.PASSWORD}\n")
    directory.chmod(0o755)
