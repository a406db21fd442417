"""A replicated database on three installed nodes, under the shipped units.

    with running(Postgresql) as database:
        writer = database.write()
        database.holder().power_off()

Each node has three disks: the root disk, `STATE_VOLUME` and the database's `data_volume`. To add a
database, derive a class from `Database` and list it in `tests.soak.__main__.DATABASES`.
"""

import itertools
import json
import socket
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, TypeVar

from hamgr.databases.promotion.model import CommitMode
from hamgr.model.types import Instant
from tests.integration.install.cluster import NODES, VIP, Cluster, install_package
from tests.integration.install.images import ROOT
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, Site, fresh_nodes, wait_for
from tests.integration.postgresql.writer import Commit, Writer
from tests.lab import control, netns
from tests.lab.spec import LabError
from tests.unit.web.monitoring.receivers import webhook

D = TypeVar("D", bound="Database")

GROUP, SERVICE = "crm", "db"
STATE_VOLUME = "/var/lib/hamgr"
WEBHOOK_PORT = 8099
_URLS = "/etc/hamgr/web/alerts"
_STATE_MB, _DATA_MB = 64, 2048
_ZOOKEEPER_PORT = 2281


class Options(NamedTuple):
    """The parameters of a cluster."""

    mode: CommitMode = CommitMode.SYNCHRONOUS
    timing: str = "virtual-machine"
    """The argument of `hamgr init --timing`."""
    keys: str = ""
    """Further lines for the end of the service's table."""
    alerts: bool = False
    """Send alerts to a webhook on the client."""


class Database(Cluster, ABC):
    """A cluster with the group of a driver's shipped example."""

    driver: ClassVar[str]
    data_volume: ClassVar[str]
    more_volumes: ClassVar[Mapping[str, int]] = {}
    """The sizes of further disks in MiB, by mount point."""
    server_pattern: ClassVar[str]
    """Matches the command line of the server's main process."""
    errors: ClassVar[tuple[type[Exception], ...]]
    """The errors of the client library, and OSError."""
    has_client_timeout: ClassVar[bool] = False
    """The writer gives up on a slow answer of a running server."""
    packages: ClassVar[tuple[str, ...]] = ()
    server_packages: ClassVar[tuple[str, ...]] = ("libzookeeper-java",)
    """Matches the server's Debian packages. The default is for a server that has none."""
    further_machines: ClassVar[int] = 0
    """The number of machines on the site that are not nodes of the cluster."""
    groups: ClassVar[tuple[str, ...]] = (GROUP,)
    clone_groups: ClassVar[tuple[str, ...]] = ()

    def __init__(self, site: Site, options: Options, stack: ExitStack) -> None:
        super().__init__(site)
        self.options, self.nodes = options, site.nodes
        self.cleanup = stack
        """Is closed before the nodes are removed."""
        self.blocked: list[tuple[str, str]] = []
        """The arguments of `Site.block` for all current network faults."""
        self.notices: list[Any] = []
        """What the webhook of `Options.alerts` has received."""
        self._numbers = itertools.count(len(list(site.directory.glob("writer-*"))) + 1)

    @classmethod
    def shared(cls) -> list[Path]:
        """Return the directories of this machine that the nodes need."""
        return []

    @abstractmethod
    def prepare(self, node: Node) -> None:
        """Do what the driver's page asks for on each node."""

    def prepare_site(self) -> None:  # noqa: B027 - few applications need it
        """Do what involves several nodes, before hamgr starts."""

    @abstractmethod
    def configuration(self) -> str:
        """Return the groups of the configuration."""

    @abstractmethod
    def create_schema(self, primary: Node) -> None:
        """Create the writers' account and table. Raises LabError, and may then be repeated."""

    @abstractmethod
    def writer_command(self, address: str, record: Path, per_second: float) -> list[str]:
        """Return the command for a `Writer`."""

    @abstractmethod
    def rows(self, node: Node, writer: str, first: int) -> set[int]:
        """Return the numbers from `first` on that a member has of a writer. Raises LabError."""

    @abstractmethod
    def replay_paused(self, node: Node) -> AbstractContextManager[None]:
        """Keep a replica from applying changes. This leaves a primary alone. Raises LabError."""

    @abstractmethod
    def bulk_load(self, primary: Node) -> None:
        """Write some tens of megabytes to the log. Raises LabError."""

    def copies(self, node: Node) -> set[str]:
        """Return a log line, with its time, for each attempt to copy the database to a node."""
        lines = node.journal("-t", "hamgr").splitlines()
        return {line for line in lines if "the database is copying" in line}

    def unavoidable_copies(self, node: Node) -> set[str]:
        """Return those `copies` of intact data that the database's design requires."""
        return set()

    def discard_rollback(self, node: Node) -> bool:
        """Remove the unacknowledged writes that hamgr reports as saved. Return whether it did."""
        return False

    def install(self) -> None:
        """Install and start hamgr, and wait for a primary with the writers' table."""
        self.site.each(install_package)
        self.site.each(self.prepare)
        self.prepare_site()
        alerts = f'\n[alerts]\nurls_file = "{_URLS}"\n' if self.options.alerts else ""
        if alerts:
            # A sender whose first alerts fail would keep the cluster degraded for minutes.
            self.start_webhook()
            url = f"json://{CLIENT_ADDRESS}:{WEBHOOK_PORT}/"
            self.site.each(lambda node: node.run(f"echo {url} | install -Dm600 /dev/stdin {_URLS}"))
        self.site.each(Node.flush)  # Whatever hamgr writes from now on, it must flush itself.
        self.create(NODES + alerts + self.configuration(), self.options.timing)

        def has_schema() -> bool:
            with suppress(LabError):
                self.create_schema(self.holder())
                return True
            return False

        wait_for(has_schema, "the writers' table")

    def start_webhook(self) -> None:
        """Receive the alerts of `Options.alerts`."""
        with netns.entered(self.site.switch):
            inbox = self.cleanup.enter_context(webhook((CLIENT_ADDRESS, WEBHOOK_PORT)))
        self.notices = inbox.received

    def add_machine(self, number: int) -> Node:
        """Boot a machine that has the packages, and belongs to no cluster."""
        node = self.site.add(number, {STATE_VOLUME: _STATE_MB, self.data_volume: _DATA_MB})
        node.file(STATE_VOLUME).chmod(0o700)
        install_package(node)
        self.prepare(node)
        node.flush()
        return node

    def write(self, address: str = VIP, per_second: float = 10) -> Writer:
        """Start a client that inserts rows from outside the cluster."""
        return self.start_writer(lambda record: self.writer_command(address, record, per_second))

    def start_users(self) -> dict[str, Callable[[], list[Instant]]]:
        """Start the clients of other groups. Return, by group, when each has succeeded."""
        return {}

    def start_writer(self, command: Callable[[Path], list[str]]) -> Writer:
        """Start a client. `command` gets the path of its record."""
        record = self.site.directory / f"writer-{next(self._numbers)}"
        writer = Writer(self.site.client_command(*command(record)), record)
        self.cleanup.callback(writer.stop)
        return writer

    def missing(self, node: Node, commits: Sequence[Commit]) -> list[Commit]:
        """Return the commits that a member does not have. Raises LabError if it does not answer."""
        rows = {
            writer: self.rows(node, writer, min(c.number for c in commits if c.writer == writer))
            for writer in {commit.writer for commit in commits}
        }
        return [commit for commit in commits if commit.number not in rows[commit.writer]]

    def agent_status(self, node: Node) -> dict[str, Any] | None:
        """Return the agent's response to a status request, or None if it does not respond."""
        if node.is_frozen:
            return None
        return control.send_request(node.run_directory / "hamgr", {"do": "status"}).get("status")

    def summary(self, node: Node) -> dict[str, Any]:
        """Return the state of the database as a node sees it."""
        return _summary(self.agent_status(node))

    def member(self, node: Node) -> dict[str, Any]:
        """Return a member's entry in its own summary, or {} if the agent is down."""
        return member_of(node.name, self.agent_status(node))

    def is_zookeeper_serving(self, node: Node) -> bool:
        """Whether a node's ZooKeeper server belongs to a quorum."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with suppress(LabError), self.on(node):
            context.load_cert_chain(node.file("/etc/hamgr/tls/node.pem"))
            plain = socket.create_connection((node.address, _ZOOKEEPER_PORT), 5)
            with context.wrap_socket(plain) as connection:
                connection.sendall(b"srvr")
                return any(line.startswith(b"Mode:") for line in connection.makefile("rb"))
        return False

    @contextmanager
    def on(self, node: Node) -> Iterator[None]:
        """Enter a node's network, and raise the client library's errors as LabError."""
        try:
            with netns.entered(node.namespace):
                yield
        except self.errors as error:
            raise LabError(f"{node}: {error}") from error


def member_of(node: str, status: dict[str, Any] | None) -> dict[str, Any]:
    """Return a member's entry in an agent's status, or {}."""
    return next((dict(each) for each in _summary(status)["members"] if each["node"] == node), {})


def _summary(status: dict[str, Any] | None) -> dict[str, Any]:
    summary = (status or {}).get("databases", {}).get(GROUP, {}).get(SERVICE)
    return {"members": [], "traffic": {}, **(summary or {})}


def example(name: str, parameters: Mapping[str, object] | None = None) -> str:
    """Return the groups of an example or hand-written CRM, with `parameters` at their end."""
    directory = "tests/integration/handwritten" if name in ("crm", "creme") else "etc/examples"
    text = (ROOT / directory / f"{name}.toml").read_text()
    lines = (f"parameters.{k} = {json.dumps(v)}\n" for k, v in (parameters or {}).items())
    return text[text.index("\n[group.") :] + "".join(lines)


@contextmanager
def running(kind: type[D], options: Options | None = None, kept: str = "") -> Iterator[D]:
    """Yield a cluster that is ready for `Database.write`. Its replicas may still be joining.

    The site with the name `kept` is not removed afterwards, and is used again if it exists.
    """
    volumes = {STATE_VOLUME: _STATE_MB, kind.data_volume: _DATA_MB, **kind.more_volumes}
    count = 3 + kind.further_machines
    layout, is_new = (count, kind.packages, volumes, kind.shared()), not (kept and Site(kept).nodes)
    with ExitStack() as stack:
        if kept:
            site = Site.create(kept, *layout) if is_new else Site(kept)
        else:
            site = stack.enter_context(fresh_nodes(*layout))
        database = kind(site, options or Options(), stack.enter_context(ExitStack()))
        try:
            if is_new:
                site.each(lambda node: node.file(STATE_VOLUME).chmod(0o700))
                database.install()
            else:
                database.start_webhook()
                site.heal()
            yield database
        except Exception as error:
            error.add_note(database.journals())
            raise
