"""hamgr 0.3, Debian 12 and PostgreSQL 15 are upgraded by docs/how-to/upgrade.md, under writes."""

import json
import os
import subprocess
import time
from pathlib import Path

import pytest

from tests.integration.install import images
from tests.integration.install.nodes import Node, wait_for
from tests.integration.install.system_upgrade import offer_debian_13
from tests.integration.postgresql.writer import DATABASE
from tests.integration.security.database_members import VERSION_0_3, install, use_release
from tests.integration.upgrade.cluster import OPERATION_S, OPTIONS, UPGRADE, Upgradable
from tests.integration.upgrade.newer_postgresql import NEW, OLD, conversion_s
from tests.soak.database import running

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(7200),
    pytest.mark.skipif(images.RELEASE != "bookworm", reason="it begins with Debian 12"),
]
_NAMES = "CREATE TABLE names (name text COLLATE english PRIMARY KEY)"
_COLLATION = "SELECT collversion FROM pg_collation WHERE collname = 'english'"


class WithLocale(Upgradable):
    """An index also depends on the version of glibc."""

    def prepare(self, node: Node) -> None:
        node.run("echo 'en_US.UTF-8 UTF-8' >/etc/locale.gen; locale-gen")
        super().prepare(node)

    def create_schema(self, primary: Node) -> None:
        super().create_schema(primary)
        collation = "CREATE COLLATION english (locale = 'en_US.UTF-8')"
        self.sql(primary, collation, _NAMES, database=DATABASE)


def upgrade_hamgr(cluster: Upgradable, package: Path) -> None:
    primary = cluster.holder()
    primary.run("hamgr maintenance on --yes")
    cluster.site.each(lambda node: install(node, package))
    for node in (*cluster.others(primary), primary):
        node.run("systemctl restart hamgr")
        wait_for(lambda: cluster.member(node).get("state"), "the new worker")  # noqa: B023
        cluster.wait_online()
    primary.run("hamgr maintenance off")
    cluster.wait_healthy("pending_restart")


def upgrade_debian(cluster: Upgradable, directory: Path) -> None:
    for node in cluster.nodes:
        offer_debian_13(node)
        node.run("sed -i s/trixie/bookworm/ /etc/apt/sources.list.d/*")  # The playbook changes it.
        node.write("/etc/apt/apt.conf.d/minimal", "APT::Install-Recommends false;\n")
        node.write("/etc/dpkg/dpkg.cfg.d/quick", "force-unsafe-io\npath-exclude=/usr/share/doc/*\n")
    variables = {
        "hamgr_release": "trixie",
        "hamgr_group": "all",
        "hamgr_wait": 600,
        "ansible_ssh_private_key_file": str(cluster.nodes[0].file(".ssh/id_ed25519")),
        "ansible_ssh_common_args": "-o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no",
        "ansible_pipelining": True,
        "ansible_user": "root",
    }
    inventory = "".join(f"{node.address}," for node in cluster.nodes)
    playbook = str(images.ROOT / "packaging/ansible/patch.yml")
    command = ("ansible-playbook", "-i", inventory, "-e", json.dumps(variables), playbook)
    environment = {"PATH": f"{os.defpath}:/usr/sbin", "LC_ALL": "C.UTF-8", "HOME": str(directory)}
    subprocess.run(cluster.site.client_command(*command), env=environment, input="", check=True)


def test_whole_path_loses_nothing(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    package = use_release(monkeypatch, VERSION_0_3)
    with running(WithLocale, OPTIONS, os.environ.get("HAMGR_SITE", "")) as cluster:
        cluster.wait_healthy()
        writer = cluster.write(per_second=2)
        with cluster.single_holder():
            upgrade_hamgr(cluster, package)
            upgrade_debian(cluster, tmp_path)
            assert all("trixie" in node.read("/usr/lib/os-release") for node in cluster.nodes)
            cluster.wait_replicated(writer.commits(), OLD)
            primary, began = cluster.holder(), time.monotonic_ns()
            assert cluster.sql(primary, _COLLATION, database=DATABASE) == ["2.41"]

            print(primary.run(UPGRADE, OPERATION_S))  # noqa: T201
            assert writer.longest_gap_s(began) <= conversion_s(primary) + 15
            cluster.wait_replicated(writer.commits(), NEW)

            primary.power_off()
            cluster.holder(other_than=primary)
            cluster.assert_nothing_lost(writer)
            cluster.site.heal()
            cluster.wait_replicated(commits := writer.commits(), NEW)
        writer.stop()
        at = cluster.mark("kept")
        cluster.mark("discarded")
        assert cluster.restore(at) == {"kept"}
        cluster.wait_replicated(commits, NEW)
