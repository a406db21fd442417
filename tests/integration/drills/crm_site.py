"""The CRM example on three installed nodes, each with an emulated IPMI controller."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.integration.install import bmc
from tests.integration.install.cluster import NODES, Cluster, install_package, status
from tests.integration.install.nodes import CLIENT_ADDRESS, REPOSITORY, Node, Site, fresh_nodes
from tests.integration.postgresql import tryton_cache
from tests.integration.postgresql.crm import POOLER_PASSWORD, SAMPLE
from tests.lab.netns import run

PACKAGES = ("postgresql", "pgbouncer", "haproxy", "nftables", "fence-agents", "ipmitool")
KEPT_SITE = os.environ.get("HAMGR_SITE", "")
"""The name of a site to reuse. Its nodes are powered off afterwards, and their disks are kept."""
WAIT_S = 240
_PASSWORD = "only-for-this-test"
_AS_POSTGRES = "runuser -u postgres -- env -C /"
_UNITS = "hamgr-zookeeper.service hamgr-deadman.socket hamgr.service"
_DEVICE = """
[fence.ipmi-{node}]
agent = "fence_ipmilan"
nodes = ["{node}"]
secrets = {{ password = "/etc/hamgr/ipmi.password" }}
[fence.ipmi-{node}.options]
ip = "{address}"
ipport = "{port}"
username = "{user}"
lanplus = "1"
cipher = "3"
"""


class Crm(Cluster):
    """The cluster. `holder` is the node of the primary database."""

    def healthy(self) -> None:
        """Wait until the cluster is healthy, apart from untested fence devices."""
        try:
            self.wait_healthy("fence_test_due")
        except TimeoutError as error:
            error.add_note(self.journals())
            raise

    def observer(self, group: str = "crm") -> Node:
        """Return a node that does not hold the group, preferably not its successor."""
        row = next(row for row in status(self.site.nodes[0])["groups"] if row["name"] == group)
        return next(n for n in self.site.nodes if n.name not in (row["holder"], row["successor"]))

    def drill(self, node: Node, arguments: str) -> tuple[int, list[dict[str, Any]]]:
        """Run `hamgr drill` without a question, and return its exit status and its results."""
        command = f"hamgr drill {arguments} --yes --json --timeout {WAIT_S}"
        result = subprocess.run(
            node.command(*command.split()), capture_output=True, text=True, check=False
        )
        print(result.stderr, result.stdout)  # noqa: T201 - pytest shows this for a failed test
        return result.returncode, [json.loads(line) for line in result.stdout.splitlines()]

    def sql(self, statement: str, database: str = "crm") -> str:
        """Execute a statement on the primary."""
        command = f"{_AS_POSTGRES} psql -XAtq -v ON_ERROR_STOP=1 {database}"
        return self.holder().run(f"{command} <<'END'\n{statement}\nEND").strip()


@contextmanager
def installed_crm() -> Iterator[Crm]:
    """Yield the healthy cluster."""
    with ExitStack() as stack:
        site = stack.enter_context(_kept_site() if KEPT_SITE else fresh_nodes(packages=PACKAGES))
        for node in site.nodes:
            stack.enter_context(bmc.management_controller(site, node, _PASSWORD))
        crm = Crm(site)
        site.each(install_software)
        for node in site.nodes:
            configure(site, node)
        site.each(lambda node: node.run(f"systemctl start {_UNITS}"))
        crm.healthy()
        yield crm


def install_software(node: Node) -> None:
    """Install hamgr and Tryton, unless the node has them."""
    if not node.read("/etc/tryton/password"):
        install_package(node)
        install_tryton(node, _PASSWORD)


def install_tryton(node: Node, password: str) -> None:
    """Install the hand-written units and settings. `create_database` provides the programs."""
    for pattern, directory in (("*.service", "/etc/systemd/system"), ("*.conf*", "/etc/tryton")):
        for file in tryton_cache.FILES.glob(pattern):
            node.write(f"{directory}/{file.name}", file.read_text())
    node.run(
        f"systemctl disable --now pgbouncer; ln -sfn {REPOSITORY}/tryton {tryton_cache.PREFIX}"
    )
    node.write("/etc/tryton/password", f"PGPASSWORD={password}\n", 0o600)
    node.write(POOLER_PASSWORD, password, 0o600)


@contextmanager
def _kept_site() -> Iterator[Site]:
    site = Site(KEPT_SITE)
    try:
        if not site.directory.exists():
            Site.create(KEPT_SITE, 3, PACKAGES)
        site.heal()
        yield site
    finally:
        site.each(Node.power_off)


def configure(site: Site, node: Node) -> None:
    """Make a node a member without starting it, unless it is one. Begin with the first node."""
    if node.read("/etc/hamgr/hamgr.toml"):
        return
    if node == site["n1"]:
        create_database(site, node, _PASSWORD)
        devices = "".join(
            _DEVICE.format(node=n.name, address=CLIENT_ADDRESS, port=bmc.port(n), user=bmc.USER)
            for n in site.nodes
        )
        node.write("/etc/hamgr/ipmi.password", f"{_PASSWORD}\n", 0o600)
        node.write("crm.toml", NODES + devices + SAMPLE[SAMPLE.index("[group.crm]") :])
        node.run("hamgr init --from-file crm.toml --timing virtual-machine --no-start")
    else:
        node.write("hamgr.bundle", site["n1"].read("hamgr.bundle"), 0o600)
        node.run("hamgr join hamgr.bundle --no-start")
    node.run(f"systemctl stop postgresql@$(ls /etc/postgresql)-main; systemctl enable {_UNITS}")
    # A copy renames the data directory, which an overlay refuses for a directory of the image.
    node.run("cd /var/lib/postgresql/[0-9]*; cp -a main copy; rm -r main; mv copy main")
    node.flush()


def create_database(site: Site, node: Node, password: str) -> None:
    """Restore Tryton's tables into Debian's server, which hamgr then adopts."""
    cached = tryton_cache.installation()
    run("cp", "-aT", str(cached.environment), str(site.repository / "tryton"))
    restore_dump(node, cached.dump, password)


def restore_dump(node: Node, dump: Path, password: str) -> None:
    """Create the role and the database `crm` in Debian's server."""
    shutil.copy(dump, node.site.repository / "crm.dump")
    node.run(
        "systemctl start postgresql@$(ls /etc/postgresql)-main; "
        f"{_AS_POSTGRES} psql -c \"CREATE ROLE crm LOGIN PASSWORD '{password}'\"; "
        f"{_AS_POSTGRES} createdb --owner=crm --template=template0 --encoding=UTF8 crm; "
        f"{_AS_POSTGRES} pg_restore -1 --no-owner --role=crm -d crm <{REPOSITORY}/crm.dump"
    )
