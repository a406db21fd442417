"""An installation on nodes of different sizes, whose software has files in a shared directory.

The tests share one cluster and run in order.
"""

from collections.abc import Iterator

import pytest

from tests.integration.app.harness import INSTALL_S, AppCluster, formed_cluster
from tests.integration.app.products import Notes
from tests.integration.install.nodes import Node, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

DATA = "/opt/notes/data"
TABLES = f"""
[directory.data]
path = "{DATA}"
[directory.absent]
path = "/opt/notes/absent"
[workers]
per_core = 100
memory_mib = 256
"""


def limit_memory(node: Node, gib: int) -> None:
    """Show the node's programs less memory, as LXC does."""
    node.run(
        f"sed 's/^MemTotal:.*/MemTotal: {gib << 20} kB/' /proc/meminfo >/run/meminfo; "
        "mount --bind /run/meminfo /proc/meminfo"
    )


class NotesWithFiles(Notes):
    def install_software(self, node: Node) -> None:
        super().install_software(node)
        node.run(f"mkdir -p {DATA}/cache; cd {DATA}; echo deny | tee cache/.htaccess installer")
        if node.name == "n1":
            node.write("notes.toml", node.read("notes.toml").replace(", workers = 4", "") + TABLES)
        if node.name == "n2":
            limit_memory(node, 4)


@pytest.fixture(scope="module")
def cluster() -> Iterator[AppCluster]:
    with formed_cluster(NotesWithFiles()) as formed:
        yield formed


def setting(node: Node, name: str) -> str:
    return node.run(f"hamgr app run -- psql -XAtc 'SHOW {name}'").strip()


def test_installation_fits_the_smallest_node_and_omits_no_file(cluster: AppCluster) -> None:
    n1, n2, n3 = cluster.site.nodes
    n3.write(f"{DATA}/extra", "")
    refused = n1.attempt(cluster.app.install_command(), INSTALL_S)
    assert refused.returncode == 1 and f"{DATA}.shipped" in refused.stderr
    for node in (n1, n2):
        node.run(f"touch {DATA}.shipped/extra; systemctl start hamgr-apps")
    cluster.app.install()
    cluster.app.log_in().write("first")
    assert setting(n1, "shared_buffers") == "384MB"
    assert n3.run("hamgr app run -- echo {{settings.workers}}").strip() == "6"
    assert n2.run(f"cat {DATA}/cache/.htaccess {DATA}/extra").strip() == "deny"
    n3.run(f"hamgr app run -- mv {DATA}/installer /opt/notes/absent/")


def test_later_node_must_be_large_enough_and_brings_back_no_file(cluster: AppCluster) -> None:
    n1 = cluster.site["n1"]
    n4 = cluster.site.add(4, {})
    cluster.prepare(n4)
    limit_memory(n4, 1)
    command = f"hamgr node add n4 {n4.address} --no-vote --ssh --yes"
    refused = n1.attempt(command, INSTALL_S)
    assert refused.returncode and "1024 MiB" in refused.stdout + refused.stderr
    n4.run("umount /proc/meminfo")
    n1.run(command, INSTALL_S)
    cluster.wait_healthy()
    assert n4.run(f"ls {DATA}/").split() == ["cache", "extra"]
    assert n4.read(f"{DATA}.shipped/installer")


def test_connections_follow_the_operators_workers(cluster: AppCluster) -> None:
    n1 = cluster.site["n1"]
    cluster.app.configure("--set settings.workers=80")
    wait_for(lambda: "--pending" in n1.attempt("hamgr status -v").stdout, "the pending restart")
    n1.run("hamgr group restart crm-db --database --yes; hamgr app restart --yes", INSTALL_S)
    cluster.wait_healthy()
    assert int(setting(n1, "max_connections")) > 4 * 80
