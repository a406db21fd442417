"""The role and the playbooks, run by Debian's Ansible over SSH with the inventory of the guide."""

import shutil
import subprocess
from contextlib import ExitStack

import pytest

from tests.integration.install.cluster import NODES
from tests.integration.install.nodes import fresh_nodes
from tests.integration.operations.cluster import OperatedCluster
from tests.integration.operations.playbooks import SOURCE, Playbooks, execute
from tests.soak.database import Options

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]


class AnsibleCluster(OperatedCluster):
    packages = (*OperatedCluster.packages, "python3-apt")

    def deploy(self, directory):
        playbooks = Playbooks(self.site, directory, NODES + self.configuration())
        self.file, self.play, self.changes = playbooks.file, playbooks.play, playbooks.changes
        (directory / "host_vars").mkdir()
        package = next(self.site.repository.glob("hamgr_*.deb"))
        (directory / "host_vars/n3.yml").write_text(f"hamgr_package: {package}\n")
        self.site.each(self.prepare)
        # Unlike an installed system, the image lacks this directory, which the apt module needs.
        self.site.each(lambda node: node.run("mkdir -p /var/lib/apt/lists/partial"))
        self.first_run = self.play("site.yml", "-vvv")
        self.create_schema(self.holder())

    def boots(self):
        return {node.run("cat /proc/sys/kernel/random/boot_id") for node in self.nodes}


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with fresh_nodes(3, AnsibleCluster.packages) as site, ExitStack() as stack:
        cluster = AnsibleCluster(site, Options(), stack)
        cluster.deploy(tmp_path_factory.mktemp("a"))
        yield cluster


def test_ansible_lint_passes(tmp_path):
    shutil.copytree(SOURCE, tmp_path, dirs_exist_ok=True)
    options = ("--offline", "--strict", "--profile=production")
    assert execute(["ansible-lint", *options, "site.yml", "patch.yml"], tmp_path).returncode == 0


def test_a_second_run_changes_nothing_and_no_bundle_remains(cluster):
    assert cluster.changes() == 0
    first = cluster.nodes[0]
    encoded = first.run("hamgr bundle b >&2; base64 -w0 b; rm b")[:32]
    logs = cluster.first_run + "".join(node.journal() for node in cluster.nodes)
    assert not any(each in logs for each in (encoded, first.read("/etc/hamgr/cluster.key").strip()))
    assert not list(first.run_directory.glob("hamgr-ansible*"))


def test_a_change_is_previewed_and_applied_once(cluster, writer):
    with cluster.file.open("a") as file:
        file.write('\n[group.more]\nnodes = ["n1", "n2"]\nvips = ["10.0.0.101/24"]\n')
    assert cluster.changes("--check") and cluster.changes() and not cluster.changes()
    assert any(node.has_address("10.0.0.101") for node in cluster.nodes)


def test_a_new_node_is_refused(cluster):
    text = cluster.file.read_text()
    cluster.file.write_text(text + '\n[node.n4]\naddresses = ["10.0.0.14"]\nvoter = false\n')
    try:
        cluster.play("site.yml", succeeds=False)
    finally:
        cluster.file.write_text(text)
    assert "n4" not in cluster.nodes[0].run("hamgr status")


def test_an_empty_first_host_joins_and_never_creates_a_second_cluster(cluster):
    first, second, _ = cluster.nodes
    first.run("mv /etc/hamgr /etc/hamgr.lost")
    cluster.play("site.yml", "--limit", first.name, succeeds=False)
    assert cluster.changes()
    assert first.read("/etc/hamgr/cluster.key") == second.read("/etc/hamgr/cluster.key")


def test_patching_stops_while_a_node_is_down(cluster):
    boots = cluster.boots()
    cluster.nodes[2].run("systemctl stop hamgr")
    try:
        cluster.play("patch.yml", "-e", "hamgr_wait=2", succeeds=False)
    finally:
        cluster.nodes[2].run("systemctl start hamgr")
    assert cluster.boots() == boots


def test_patching_upgrades_and_reboots_every_node_and_loses_nothing(cluster, writer, tmp_path):
    for name, version in (("example", 1), ("example", 2), ("hamgr", 99)):
        tree = tmp_path / f"{name}_{version}"
        (tree / "DEBIAN").mkdir(parents=True)
        fields = f"Package: {name}\nVersion: {version}\nArchitecture: all\n"
        (tree / "DEBIAN/control").write_text(f"{fields}Maintainer: none\nDescription: none\n")
        subprocess.run(["dpkg-deb", "--build", tree], check=True)
        cluster.site.publish(tree.with_suffix(".deb"))
        if version == 1:
            cluster.site.each(lambda node: node.run("apt-get update; apt-get install -y example"))
    boots = cluster.boots()
    cluster.play("patch.yml")
    assert cluster.boots().isdisjoint(boots)
    for node in cluster.nodes:
        example, hamgr = node.run("dpkg-query -Wf '${Version} ' example hamgr").split()
        assert example == "2" and hamgr != "99" and not node.run("apt-mark showhold")
