"""Installs an application on fresh nodes with the commands of the manual.

For a cluster that stays until you remove it:

    python -m tests.integration.app.harness SITE PRODUCT [--nodes 1 [--machines 3]]
    HAMGR_SITE=SITE pytest tests/integration/app/test_availability.py -k PRODUCT
    python -m tests.integration.install --site SITE down
"""

import argparse
import json
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any

from tests.integration.app import users
from tests.integration.app.products import PRODUCTS, Product
from tests.integration.app.users import Browser, Session, Staff
from tests.integration.install.cluster import Cluster, status
from tests.integration.install.nodes import PACKAGE_S, STORAGE, Node, Site, fresh_nodes, wait_for
from tests.soak import health

KEPT_SITE = os.environ.get("HAMGR_SITE", "")
TIMING = os.environ.get("HAMGR_TIMING", "virtual-machine")
INSTALL_S = 1800
LOCAL_BACKUP = f"--backup {STORAGE}"
"""The option for backups in a directory that outlives the nodes."""
SITE_AUTHORITY = "/etc/site-ca.pem"
"""The issuer of a single server's certificate, which the adopted application keeps."""


def operations(node: Node, name: str) -> list[dict[str, Any]]:
    """Return the recent operations with a name such as "app adopt", oldest first."""
    listed = json.loads(node.run("hamgr operation list --json"))["operations"]
    return [each for each in listed if each["title"].startswith(name)]


def await_operation(node: Node, name: str) -> str:
    """Wait for the last operation of this name. Return its output. Raises LabError if it fails."""
    found = wait_for(lambda: operations(node, name), f"the operation {name}")
    output = node.run(f"hamgr operation wait {found[-1]['id']}", INSTALL_S)
    print(output)  # noqa: T201 - pytest shows this only for a failed test
    return output


@dataclass
class App:
    """One application of a cluster."""

    cluster: "AppCluster"
    product: Product
    name: str = "crm"
    vip: str = "10.0.0.100"
    """Empty if every node serves users."""
    password: str = ""
    port: int = 443

    @property
    def hostname(self) -> str:
        return f"{self.name}.example.com"

    def install_command(self, options: str = "") -> str:
        address = f"--address {self.vip}/24" if self.vip else ""
        return (
            f"hamgr app install {self.product.profile} --name {self.name} {address} "
            f"--hostname {self.hostname} --yes {self.product.options} {options}"
        )

    def install(self, options: str = "") -> None:
        """Run `hamgr app install` on the first node, and log in with the password that it shows."""
        output = self.cluster.site.nodes[0].run(self.install_command(options), INSTALL_S)
        print(output)  # noqa: T201 - pytest shows this only for a failed test
        self.password = re.findall(r"password (\S+)", output)[0]
        self.product.first_login(self.browser(), self.password)

    def configure_command(self, options: str) -> str:
        return f"hamgr app configure {self.name} --yes {options}"

    def configure(self, options: str) -> None:
        """Run `hamgr app configure` on the first node."""
        output = self.cluster.site.nodes[0].run(self.configure_command(options), INSTALL_S)
        print(output)  # noqa: T201 - pytest shows this only for a failed test

    def authority(self) -> str:
        """Return the CA certificate that users trust, or "" before the installation."""
        first = self.cluster.site.nodes[0]
        adopted = first.read(SITE_AUTHORITY) if self.name == self.cluster.app.name else ""
        return adopted or first.read(f"/etc/hamgr/apps/{self.name}/ca.pem")

    def browser(self, node: Node | None = None) -> Browser:
        """Return a browser for the users' address, or else for `node` or the first node."""
        site = self.cluster.site
        address = self.vip or (node or site.nodes[0]).address
        browser = Browser(site.switch, address, self.hostname, self.authority(), port=self.port)
        self.cluster.cleanup.callback(browser.close)
        return browser

    def log_in(self, node: Node | None = None) -> Session:
        """Log in as soon as the application answers. Raises TimeoutError."""
        browser = self.browser(node)

        def attempt() -> Session | None:
            with suppress(*users.ERRORS):
                return self.product.log_in(browser, self.password)
            return None

        return wait_for(attempt, f"a login to {self.name}")

    @contextmanager
    def judged(self) -> Iterator[Staff]:
        """Let users work, end the block's faults, and require health without any loss."""
        with users.working([self.log_in() for _ in range(users.COUNT)]) as staff:
            yield staff
            self.cluster.site.heal()
            self.cluster.wait_healthy()
        staff.assert_nothing_lost()

    def delete_kept_data(self) -> None:
        """Delete the databases that restores have replaced, as the manual says.

        Each has about 300 MB of WAL. After four, a node lacks the room for the proxy's buffer, and
        the cluster stays degraded.
        """
        kept = "/var/lib/postgresql/*/*.kept-* /var/lib/mysql*/.hamgr-kept-*"
        self.cluster.site.each(lambda node: node.run(f"rm -rf {kept}"))

    def servers(self) -> list[Node]:
        """Return the nodes that should run the servers."""
        return [self.holder("app")] if self.product.single_server else self.cluster.members

    def holder(self, part: str) -> Node:
        """Wait until the group NAME-`part` is active, and return its node."""

        def active() -> Node | None:
            site, name = self.cluster.site, f"{self.name}-{part}"
            rows = status(next(node for node in self.cluster.members if node.is_on))["groups"]
            return next(
                (site[n] for row in rows if row["name"] == name for n in row["active"]), None
            )

        return wait_for(active, f"the group {self.name}-{part}")


class AppCluster(Cluster):
    """Nodes that have hamgr and an application's software."""

    def __init__(self, site: Site, product: Product, cleanup: ExitStack) -> None:
        super().__init__(site)
        self.cleanup, self.app = cleanup, App(self, product)
        if len(site.nodes) == 1:
            self.app.vip = ""

    @property
    def members(self) -> list[Node]:
        """The machines that have been set up as nodes, and that the first of them still lists."""
        texts = {node: node.read("/etc/hamgr/hamgr.toml") for node in self.site.nodes}
        first = next(filter(None, texts.values()), "")
        return [node for node, text in texts.items() if text and f"[node.{node}]" in first]

    def prepare_machines(self) -> None:
        """Install the software, but form no cluster. The first machine will serve without a VIP."""
        self.app.vip = ""
        if not self.members:
            self.site.each(self.prepare)

    def prepare(self, node: Node) -> None:
        """Install the software on a fresh node."""
        # The flush below makes it unnecessary that dpkg flushes each file.
        node.run(
            "apt-get update -qq; apt-get install -y -o Dpkg::Options::=--force-unsafe-io hamgr",
            PACKAGE_S,
        )
        self.app.product.install_software(node)
        node.flush()  # Whatever hamgr writes from now on, it must flush itself.

    def form(self) -> None:
        """Create a cluster without groups, unless the nodes have one."""
        first = self.site.nodes[0]
        if not first.read("/etc/hamgr/hamgr.toml"):
            self.site.each(self.prepare)
            nodes = " ".join(f"--node {node}={node.address}" for node in self.site.nodes)
            first.run(f"hamgr init --name acme {nodes} --ssh --timing {TIMING}", INSTALL_S)

    def wait_healthy(self, *tolerated: str) -> None:
        """Like `Cluster.wait_healthy`, but poll the API, which needs less CPU time."""
        if tolerated:
            super().wait_healthy(*tolerated)
            return
        nodes = self.members
        assert nodes
        try:
            wait_for(lambda: all(health.api_health(n) == "healthy" for n in nodes), "health", 400)
        except TimeoutError as error:
            error.add_note(nodes[0].attempt("hamgr status").stdout)
            raise


def nodes_for(
    product: Product, count: int = 3, volumes: Mapping[str, int] | None = None
) -> AbstractContextManager[Site]:
    """Provide fresh nodes with the product's packages, or HAMGR_SITE, which is created once."""
    if KEPT_SITE:
        if not Site(KEPT_SITE).directory.exists():
            Site.create(KEPT_SITE, count, product.packages, volumes, product.shared())
        return nullcontext(Site(KEPT_SITE))
    return fresh_nodes(count, product.packages, volumes, product.shared())


@contextmanager
def formed_cluster(
    product: Product, count: int = 3, volumes: Mapping[str, int] | None = None
) -> Iterator[AppCluster]:
    """Yield a cluster whose nodes have the product's software, on HAMGR_SITE if that is set."""
    with nodes_for(product, count, volumes) as site, ExitStack() as stack:
        cluster = AppCluster(site, product, stack)
        cluster.form()
        yield cluster


@contextmanager
def fresh_machines(product: Product, count: int = 1) -> Iterator[AppCluster]:
    """Yield machines with only the software. `App.install` makes the first a cluster of one."""
    with nodes_for(product, count) as site, ExitStack() as stack:
        cluster = AppCluster(site, product, stack)
        cluster.prepare_machines()
        yield cluster


def main() -> None:
    """Create a site that outlives this process."""
    parser = argparse.ArgumentParser()
    parser.add_argument("site")
    parser.add_argument("product", choices=PRODUCTS)
    parser.add_argument("--nodes", type=int, default=3, help="nodes of the cluster")
    parser.add_argument("--machines", type=int, help="with --nodes 1: all machines, with spares")
    parser.add_argument("--backup", action="store_true", help=f"install with {LOCAL_BACKUP}")
    parser.add_argument("--no-install", action="store_true")
    options = parser.parse_args()
    site, product = Site(options.site), PRODUCTS[options.product]
    if not site.directory.exists():
        count = options.machines or options.nodes
        Site.create(site.name, count, product.packages, shared=product.shared())
    with ExitStack() as stack:
        cluster = AppCluster(site, product, stack)
        if options.nodes == 1:
            cluster.prepare_machines()
        else:
            cluster.form()
        if not options.no_install:
            cluster.app.install(LOCAL_BACKUP if options.backup else "")


if __name__ == "__main__":
    main()
