"""A PostgreSQL cluster gets a second build by docs/how-to/upgrade.md under writes."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from signal import SIGKILL

import psycopg
import pytest

from hamgr.adapters.store import OLD_STATE_MARKER
from tests.integration.app.products import Product
from tests.integration.install import guide, images
from tests.integration.install.cluster import VIP
from tests.integration.install.nodes import Node, wait_for
from tests.integration.install.sources import provide_sources
from tests.integration.operations.cluster import OperatedCluster
from tests.integration.postgresql.writer import Writer, conninfo
from tests.integration.security.database_members import (
    assert_impostor_is_refused,
    install,
    wait_replicating,
)
from tests.lab.spec import LabError
from tests.soak.database import running

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

PIP_GUIDE, SOURCES, EXTRAS = "install-with-pip.md", "/usr/src/hamgr", "[postgresql,web]"
ARCHIVE = "/var/lib/postgresql/archive"
WORKER = "worker_server .*postgresql"
PATIENT = " connect_timeout=60 tcp_user_timeout=0 keepalives=0"
SETTINGS = f"""
parameters.archive_mode = "on"
parameters.archive_command = "cp %p {ARCHIVE}/%f"
"""
"""An archive of the operator's."""


class Varied(OperatedCluster):
    """n3 is installed with pip. Only n2 has its own certificate."""

    packages = Product.packages  # That image exists, and has curl and python3-venv.

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        node.run(f"install -d -o postgres {ARCHIVE}")
        if node.name != "n2":
            node.run("cd /etc/postgresql/*/main; echo 'ssl = off' > conf.d/tls.conf")
        if node.name == "n3":
            provide_sources(self.site, node, EXTRAS)
            node.run(f"dpkg --purge hamgr; cp -a {SOURCES} new")
            install_with_pip(node)

    def configuration(self) -> str:
        return super().configuration() + SETTINGS


@pytest.fixture
def package() -> Path:
    return images.build_package("+upgrade")


@pytest.fixture
def installed(package: Path, request: pytest.FixtureRequest) -> Iterator[OperatedCluster]:
    with running(getattr(request, "param", OperatedCluster)) as cluster:
        cluster.wait_healthy()
        yield cluster


def install_with_pip(node: Node) -> None:
    for command in guide.commands(PIP_GUIDE):
        text = command.text.replace(f"install {SOURCES}", f"install '{SOURCES}{EXTRAS}'")
        result = node.attempt(text, 600)
        assert not result.returncode, result


def upgrade_agents(cluster: OperatedCluster, package: Path) -> None:
    primary, with_pip = cluster.holder(), cluster.site["n3"]
    primary.run("hamgr maintenance on --yes")
    cluster.site.each(lambda node: install(node, package), cluster.others(with_pip))
    for node in cluster.others(with_pip):
        # The running agent must start its next worker from the files of its own release.
        node.signal(old := node.processes(WORKER), SIGKILL)
        wait_for(lambda: set(node.processes(WORKER)) - set(old), "another worker")  # noqa: B023
        wait_for(lambda: cluster.member(node).get("state"), "its report")  # noqa: B023
    for node in (*cluster.others(primary), primary):
        if node == with_pip:
            node.run(f"systemctl stop hamgr hamgr-web; rm -r {SOURCES}; mv new {SOURCES}")
            install_with_pip(node)
            node.run("systemctl start hamgr hamgr-web")
        else:
            node.run("systemctl restart hamgr")
        wait_for(lambda: cluster.member(node).get("state"), "the new worker")  # noqa: B023
        cluster.wait_online()
    cluster.wait_role(primary, "primary")
    cluster.wait_role(cluster.others(primary)[0], "replica")
    primary.run("hamgr maintenance off")


def check_units(cluster: OperatedCluster) -> None:
    """The ZooKeeper units run modules of hamgr by name."""
    for node in cluster.nodes:
        node.run("systemctl start hamgr-zookeeper-filter.service")
        node.run("systemctl restart hamgr-zookeeper")
        wait_for(lambda: all(map(cluster.is_zookeeper_serving, cluster.nodes)), "the ensemble")
    cluster.wait_healthy()
    cluster.nodes[0].run("hamgr history; hamgr report")


@pytest.mark.parametrize("installed", [Varied], indirect=True)
def test_rolling_upgrade(cluster: OperatedCluster, writer: Writer, package: Path) -> None:
    def servers() -> list[object]:
        return [node.processes(cluster.server_pattern) for node in cluster.nodes]

    primary, before = cluster.holder(), servers()
    cluster.site.each(lambda node: node.run("systemctl start hamgr-web"))
    with ExitStack() as stack:
        with cluster.on(primary):
            session = stack.enter_context(psycopg.connect(conninfo(VIP) + PATIENT, autocommit=True))
        upgrade_agents(cluster, package)
        check_units(cluster)
        session.execute("SELECT 1")
    print(f"longest pause of the commits: {writer.longest_gap_s():.1f} s")  # noqa: T201
    assert (servers(), cluster.holder()) == (before, primary)
    for node in cluster.others(cluster.site["n3"]):
        assert node.run("dpkg-query -W hamgr").strip().endswith("+upgrade")
        release = node.run("readlink /usr/lib/hamgr/current").strip()
        assert release in node.run("cat /proc/$(systemctl show -P MainPID hamgr)/cmdline")
    [file] = cluster.sql(primary, "SELECT pg_walfile_name(pg_switch_wal())")
    wait_for(primary.file(f"{ARCHIVE}/{file}").exists, "the archiving")

    assert_impostor_is_refused(cluster)  # This includes a failover.
    wait_replicating(cluster)
    commits = writer.commits()
    wait_for(lambda: not any(cluster.missing(n, commits) for n in cluster.nodes), "all commits")


def test_refused_upgrade_leaves_the_agent_running(cluster: OperatedCluster, package: Path) -> None:
    node = cluster.holder()
    identify = "systemctl show -P MainPID hamgr; readlink /usr/lib/hamgr/current; dpkg -s hamgr"
    before = node.run(identify)
    node.run(f"echo 0.4.0 >/var/lib/hamgr/{OLD_STATE_MARKER}")
    with pytest.raises(LabError, match="/var/lib/hamgr"):
        install(node, package)
    assert node.run(identify) == before
    cluster.wait_healthy()
