"""The plain server and the cluster. The cluster begins as such a server, which hamgr adopts."""

import hashlib
import itertools
import json
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar

import click

from hamgr.adapters import certificates
from tests.bench.app import data, load
from tests.bench.app.applications import COMMAND_S, PAGE_RECORDS, Application
from tests.integration.app.harness import TIMING, AppCluster
from tests.integration.app.single_servers import HOST, PASSWORD, PEM
from tests.integration.app.users import ERRORS, Browser, Session
from tests.integration.install import images
from tests.integration.install.nodes import STORAGE, Node, Site, wait_for
from tests.lab.netns import run
from tests.soak import health

REPOSITORY = STORAGE / "backups"
CHANGED_FILES = 100
_LARGE_DISK_MB = 128 * 1024
_TIMEOUT_MAX_S = 3600
"""The most that `hamgr node replace` accepts."""


def log(text: str) -> None:
    click.echo(f"{time.strftime('%H:%M:%S')}  {text}", err=True)


def timed(action: Callable[[], object]) -> float:
    """Return the seconds that an action takes."""
    began = time.monotonic()
    action()
    return time.monotonic() - began


@dataclass(frozen=True)
class Setup:
    """All that determines an installation."""

    application: Application
    size: data.Size
    has_backups: bool
    commit: str = ""
    """The version of hamgr. The default is the checkout."""
    nodes: int = 3


@dataclass(frozen=True)
class User:
    """Somebody who has logged in."""

    browser: Browser
    session: Session
    page: load.Request

    def read_page(self) -> bytes:
        return self.browser.request(self.page.path, self.page.body, self.page.headers)

    def page_with_cookies(self) -> load.Request:
        """Return the request with which another program can read the page."""
        cookie = "; ".join(f"{name}={value}" for name, value in self.browser.cookies.items())
        return replace(self.page, headers={**self.page.headers, "Cookie": cookie})


class Server:
    """An application on one node without hamgr. The methods raise LabError or `users.ERRORS`."""

    column: ClassVar[str] = "plain"
    address = "10.0.0.11"

    def __init__(self, prefix: str, setup: Setup) -> None:
        """Create nothing yet. Equal arguments lead to the same site."""
        self.setup = setup
        self.application = setup.application
        identity = (self.column, self.application.name, setup.size, setup.has_backups, setup.commit)
        digest = hashlib.sha256(repr((*identity, setup.nodes)).encode()).hexdigest()
        self.site = Site(prefix + digest[:6])
        self.cleanup = ExitStack()
        self.volumes = {"/": _LARGE_DISK_MB} if setup.size.on_disk else {}
        self._facts_file = self.site.directory / "facts.json"

    @property
    def files(self) -> str:
        return self.application.files

    @property
    def facts(self) -> dict[str, Any]:
        """What is known about the installation, also from the run that has kept this site."""
        return dict(json.loads(self._facts_file.read_text())) if self._facts_file.exists() else {}

    def remember(self, **facts: object) -> None:
        self._facts_file.write_text(json.dumps(self.facts | facts))

    def run(self, script: str) -> str:
        """Run a shell script on the first node, and return its output."""
        return self.site.nodes[0].run(script, COMMAND_S)

    def time(self, script: str) -> float:
        """Like `run`, but return the seconds."""
        return timed(lambda: self.run(script))

    def start(self) -> None:
        """Install or boot the system if necessary, end all faults, and wait until it serves."""
        if not self.facts:
            self.create()
        self.site.heal()
        self.log_in()

    def release_space(self) -> None:
        """Return deleted data's space to this machine, whose disk the rows would otherwise fill."""
        for node in self.site.nodes if self.setup.size.on_disk else ():
            node.disks["/"].trim()

    def create(self) -> None:
        """Create the site with one node, on which the application runs with its data."""
        application = self.application
        log(f"{application.name}: installing one server on the site {self.site.name}")
        generated = data.MOUNT / self._generated().name
        self.site.remove()
        Site.create(
            self.site.name,
            1,
            application.product.packages,
            self.volumes,
            [*application.product.shared(), Path(f"{data.CACHE}:{data.MOUNT}")],
            package=images.build_release(self.setup.commit) if self.setup.commit else None,
            on_disk=self.setup.size.on_disk,
        )
        load.use_many_addresses(self.site)
        (node,) = self.site.nodes
        authority = certificates.authority(certificates.new_key())
        issued = certificates.issue(authority, HOST, [HOST], timedelta(days=300))
        node.write(PEM, issued.combined, 0o600)
        application.install_software(node)
        application.install(node)
        unpack = f"runuser -u {application.user} -- tar -C {application.files} -x"
        self.run(f"{unpack} <{generated / data.ARCHIVE}; mkdir {REPOSITORY}")
        application.import_rows(node, generated)
        self.run(f"systemctl enable {application.units}; systemctl restart {application.units}")
        user = self.log_in(node.address)
        if application.cache_cookie and self.setup.size.files:  # A used server has a full cache.
            user.browser.cookies[application.cache_cookie] = "1"
        for number in range(PAGE_RECORDS):
            user.session.write(f"Record {number}")
        node.flush()
        checkout = run("git", "-C", str(images.ROOT), "describe", "--always", "--dirty").strip()
        self.remember(commit=self.setup.commit or checkout)

    def browser(self, address: str = "") -> Browser:
        browser = Browser(self.site.switch, address or self.address, HOST, "")
        self.cleanup.callback(browser.close)
        return browser

    def log_in(self, address: str = "") -> User:
        """Log in as soon as the application answers."""
        browser = self.browser(address)

        def attempt() -> User | None:
            with suppress(*ERRORS):
                session = self.application.product.log_in(browser, PASSWORD)
                return User(browser, session, self.application.page(browser))
            return None

        return wait_for(attempt, f"a login on the site {self.site.name}")

    def change_files(self) -> None:
        """Give CHANGED_FILES of the generated files a new content."""
        self._for_changed_files("head -c 10000 /dev/urandom >$file")

    def checksums(self) -> str:
        """Return the checksums of the files that `change_files` writes."""
        return self._for_changed_files("sha1sum $file")

    def _for_changed_files(self, command: str) -> str:
        count = min(CHANGED_FILES, self.setup.size.files)
        with (self._generated() / data.NAMES).open() as lines:
            names = " ".join(line.split()[0] for line in itertools.islice(lines, count))
        return self.run(f"cd {self.files}; for file in {names}; do {command}; done")

    def _generated(self) -> Path:
        return data.generate(self.application.name, self.application.layout, self.setup.size)


class Cluster(Server):
    """The application on one or three nodes under hamgr."""

    column = "hamgr"

    def __init__(self, prefix: str, setup: Setup) -> None:
        super().__init__(prefix, setup)
        self.app = AppCluster(self.site, self.application.product, self.cleanup).app
        self.app.vip = "10.0.0.100" if setup.nodes > 1 else ""
        self.address = self.app.vip or Server.address

    @property
    def files(self) -> str:
        return self.application.shared_files

    @property
    def patience(self) -> str:
        """The option that a former version needs for much data. The checkout must need none."""
        return f"--timeout {_TIMEOUT_MAX_S}" if self.setup.commit else ""

    def start(self) -> None:
        if not self.facts or self.facts.get("is_unusable"):
            self.create()
        self.site.heal()
        if "adoption_s" not in self.facts:
            self._adopt()
        self.wait_healthy()
        self.log_in()

    def prepare(self, node: Node) -> None:
        """Install hamgr and the application's software on a fresh node."""
        self._install_hamgr(node)
        self.application.install_software(node)
        node.flush()

    def init_command(self) -> str:
        nodes = " ".join(f"--node {node}={node.address}" for node in self.site.nodes)
        return f"hamgr init {nodes} --ssh --timing {TIMING}"

    def wait_healthy(self) -> None:
        """Wait until every node reports `healthy`. Copies and backups of more files take longer."""
        nodes = self.site.nodes
        within_s = 400 + self.setup.size.files / 5
        try:
            wait_for(
                lambda: all(health.api_health(node) == "healthy" for node in nodes),
                "a healthy cluster",
                within_s,
            )
        except TimeoutError as error:
            error.add_note(nodes[0].attempt("hamgr status").stdout)
            raise

    def wait_for_jobs(self) -> None:
        """Wait until no backup or drill is running."""
        running = "systemctl list-units -q --state=running,start 'hamgr-job-crm-[bd]*'"
        nodes = self.site.nodes
        wait_for(lambda: not any(node.run(running) for node in nodes), "the jobs", COMMAND_S)

    def _adopt(self) -> None:
        application = self.application
        first = self.site.nodes[0]
        log(f"{application.name}: forming a cluster on the site {self.site.name}")
        if not first.read("/etc/hamgr/hamgr.toml"):
            self._install_hamgr(first)
            first.flush()
            for number in range(len(self.site.nodes) + 1, self.setup.nodes + 1):
                self.site.add(number, self.volumes)
            if others := self.site.nodes[1:]:
                self.site.each(self.prepare, others)
            self.run(f"{self.init_command()} --name acme")
        log(f"{application.name}: adopting the server")
        backups = f"--backup {REPOSITORY}" if self.setup.has_backups else ""
        vip = f"--address {self.app.vip}/24" if self.app.vip else ""
        # The baseline's version asks for no consent.
        consent = "--accept all" if "--accept " in self.run("hamgr app adopt --help") else ""
        seconds = self.time(
            f"hamgr app adopt {application.name} --yes {consent} {vip} "
            f"--hostname {HOST} --certificate {PEM} {self.patience} {backups} "
            f"{application.product.options} {application.adoption_options}"
        )
        self.remember(adoption_s=seconds)
        log(f"{application.name}: adopted in {seconds:.0f} s")

    @staticmethod
    def _install_hamgr(node: Node) -> None:
        node.run(
            "apt-get update -qq; apt-get install -y -o Dpkg::Options::=--force-unsafe-io hamgr"
        )
