"""A PostgreSQL cluster of version 0.2 is upgraded by docs/how-to/upgrade.md under writes."""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from hamgr import __version__
from tests.integration.install import guide, images
from tests.integration.install.cluster import VIP, problem_codes, status
from tests.integration.install.nodes import Node, wait_for
from tests.integration.install.sources import provide_sources
from tests.integration.operations.cluster import OperatedCluster
from tests.integration.postgresql.writer import Writer, conninfo
from tests.integration.security.database_members import (
    VERSION_0_2,
    assert_impostor_is_refused,
    install,
    use_version_0_2,
    wait_replicating,
)
from tests.lab.netns import run
from tests.lab.spec import LabError
from tests.soak.database import running

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

PIP_GUIDE, SOURCES, EXTRAS = "install-with-pip.md", "/usr/src/hamgr", "[postgresql,web]"
ARCHIVE = "/var/lib/postgresql/archive"
STOPPED = "HAMGR_CLUSTER_IS_STOPPED=1"
PATIENT = " connect_timeout=60 tcp_user_timeout=0 keepalives=0"
SETTINGS = f"""
parameters.archive_mode = "on"
parameters.archive_command = "cp %p {ARCHIVE}/%f"

[web]
listen = "0.0.0.0:7411"
"""
"""An archive of the operator's, and a dashboard that a new configuration may not have."""


class Varied(OperatedCluster):
    """n3 is installed with pip. Only n2 has its own certificate."""

    # The image of the tutorial.
    packages = ("postgresql", "pgbouncer", "haproxy", "python3-venv", "curl")

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        node.run(f"install -d -o postgres {ARCHIVE}")
        if node.name != "n2":
            node.run("cd /etc/postgresql/*/main; echo 'ssl = off' > conf.d/tls.conf")
        if node.name == "n3":
            provide_sources(self.site, node, EXTRAS)
            run("git", "-C", str(images.ROOT), "archive", f"-o{node.file('old.tar')}", VERSION_0_2)
            node.run(f"dpkg --purge hamgr; mv {SOURCES} new; mkdir {SOURCES}")
            node.run(f"tar -C {SOURCES} -xf old.tar")
            install_with_pip(node)

    def configuration(self) -> str:
        return super().configuration() + SETTINGS


@pytest.fixture
def package(monkeypatch: pytest.MonkeyPatch) -> Path:
    return use_version_0_2(monkeypatch)


@pytest.fixture
def installed(package: Path, request: pytest.FixtureRequest) -> Iterator[OperatedCluster]:
    with running(getattr(request, "param", OperatedCluster)) as cluster:
        cluster.wait_healthy()
        yield cluster


def install_with_pip(node: Node) -> None:
    for command in guide.commands(PIP_GUIDE):
        text = command.text.replace(f"install {SOURCES}", f"install '{SOURCES}{EXTRAS}'")
        result = node.attempt(f"shopt -s nullglob; {text}", 600)  # Version 0.2 has fewer units.
        assert not result.returncode, result


def findings(node: Node, *severities: str) -> list[str]:
    report = json.loads(node.attempt("hamgr doctor --json").stdout)
    return [str(each) for each in report["findings"] if each["severity"] in severities]


def upgrade_agents(cluster: OperatedCluster, package: Path) -> None:
    primary, with_pip = cluster.holder(), cluster.site["n3"]
    with pytest.raises(LabError, match="maintenance"):
        install(cluster.site["n1"], package)
    primary.run("hamgr maintenance on --yes")
    cluster.site.each(lambda node: install(node, package), cluster.others(with_pip))
    first, second = cluster.others(primary)
    for node in (first, second, primary):
        if node is second:
            wait_for(lambda: cluster.summary(first)["traffic"].get("incompatible"), "0.2")
            assert first.attempt("hamgr maintenance off").returncode
        if node == with_pip:
            node.run(f"systemctl stop hamgr; rm -r {SOURCES}; mv new {SOURCES}")
            install_with_pip(node)
            node.run("systemctl start hamgr; systemctl try-restart hamgr-web")
        else:
            node.run("systemctl restart hamgr")
        wait_for(lambda: cluster.member(node).get("state"), "the new worker")  # noqa: B023
        cluster.wait_online()
    cluster.wait_role(primary, "primary")
    cluster.wait_role(first, "replica")
    wait_for(lambda: not cluster.summary(primary)["traffic"].get("incompatible"), "reports")
    primary.run("hamgr maintenance off")


def finish_upgrade(cluster: OperatedCluster) -> None:
    first = cluster.nodes[0]
    cluster.site.each(lambda node: node.run("systemctl enable --now hamgr-web"))
    for node in cluster.nodes:
        node.run("systemctl restart hamgr-zookeeper")
        wait_for(lambda: all(map(cluster.is_zookeeper_serving, cluster.nodes)), "the ensemble")
    cluster.rotate_key()
    assert "anonymous" in str(findings(first, "warning"))
    first.run("EDITOR='sed -i /^listen/d' hamgr config edit --yes")
    cluster.wait_healthy()
    for found in cluster.site.each(lambda node: str(findings(node, "warning", "fault"))):
        print(found)  # noqa: T201 - pytest shows this only for a failed test
        assert "anonymous" not in found and "ZOOKEEPER-" not in found
    first.run("hamgr history; hamgr report")


@pytest.mark.parametrize("installed", [Varied], indirect=True)
def test_upgrade_from_0_2(cluster: OperatedCluster, writer: Writer, package: Path) -> None:
    def servers() -> list[object]:
        return [node.processes(cluster.server_pattern) for node in cluster.nodes]

    primary, before = cluster.holder(), servers()
    for node in (primary, cluster.others(primary)[0]):
        node.run("systemctl start hamgr-web")
    with ExitStack() as stack:
        with cluster.on(primary):
            session = stack.enter_context(psycopg.connect(conninfo(VIP) + PATIENT, autocommit=True))
        upgrade_agents(cluster, package)
        query = "SELECT ssl FROM pg_stat_replication JOIN pg_stat_ssl USING (pid)"
        wait_for(lambda: cluster.sql(primary, query) == ["t", "t"], "replication with TLS")
        finish_upgrade(cluster)
        session.execute("SELECT 1")
    print(f"longest pause of the commits: {writer.longest_gap_s():.1f} s")  # noqa: T201
    assert (servers(), cluster.holder()) == (before, primary)
    assert {node["version"] for node in status(primary)["nodes"]} == {__version__}
    [file] = cluster.sql(primary, "SELECT pg_walfile_name(pg_switch_wal())")
    wait_for(primary.file(f"{ARCHIVE}/{file}").exists, "the archiving")

    assert_impostor_is_refused(cluster)  # This includes a failover.
    wait_replicating(cluster)
    commits = writer.commits()
    wait_for(lambda: not any(cluster.missing(n, commits) for n in cluster.nodes), "all commits")


def test_upgraded_agent_starts_only_in_maintenance_or_in_a_stopped_cluster(
    cluster: OperatedCluster, writer: Writer, package: Path
) -> None:
    primary = cluster.holder()
    early, other = cluster.others(primary)
    install(early, package, STOPPED)  # Like pip, the package then checks nothing.
    early.attempt("systemctl restart hamgr")
    wait_for(lambda: "hamgr maintenance on" in early.journal("-t", "hamgr"), "the refusal")
    assert cluster.agent_status(early) is None
    cluster.wait_written(writer)
    primary.run("hamgr maintenance on --yes")
    wait_for(lambda: cluster.agent_status(early), "the start")
    wait_for(lambda: "maintenance" in problem_codes(early), "the join")

    early.run("systemctl stop hamgr")
    primary.run("hamgr maintenance off")
    for node in (other, primary):
        node.run("systemctl stop hamgr")
    cluster.site.each(lambda node: install(node, package, STOPPED), (other, primary))
    for node in (early, other, primary):
        node.run("systemctl start hamgr; systemctl enable --now hamgr-web")
