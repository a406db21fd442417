"""Debian 12 and PostgreSQL 15 are upgraded by docs/how-to/upgrade.md, under writes.

The tests share a cluster, and run in this order. HAMGR_SITE names a cluster that is kept.
"""

import os
import time
from collections.abc import Iterator

import pytest

from tests.integration.install import images
from tests.integration.install.cluster import status
from tests.integration.install.nodes import Node, wait_for
from tests.integration.install.system_upgrade import has_debian_13, upgrade_debian
from tests.integration.postgresql.writer import DATABASE, Writer
from tests.integration.upgrade.cluster import OPERATION_S, OPTIONS, UPGRADE, Upgradable
from tests.integration.upgrade.newer_postgresql import NEW, OLD, conversion_s
from tests.soak.database import running

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(images.RELEASE != "bookworm", reason="it begins with Debian 12"),
]
_GLIBC_INDEX = (
    "CREATE COLLATION english (locale = 'en_US.UTF-8')",
    "CREATE INDEX ON words (word COLLATE english)",
)
_COLLATION = "SELECT collversion FROM pg_collation WHERE collname = 'english'"


class WithLocale(Upgradable):
    """An index also depends on the version of glibc."""

    def prepare(self, node: Node) -> None:
        node.run("echo 'en_US.UTF-8 UTF-8' >/etc/locale.gen; locale-gen")
        super().prepare(node)

    def create_schema(self, primary: Node) -> None:
        super().create_schema(primary)
        self.sql(primary, *_GLIBC_INDEX, database=DATABASE)


@pytest.fixture(scope="module")
def cluster() -> Iterator[WithLocale]:
    site = os.environ.get("HAMGR_SITE", "")
    with running(WithLocale, OPTIONS, site) as installed, installed.single_holder():
        yield installed


@pytest.fixture(scope="module")
def client(cluster: WithLocale) -> Writer:
    return cluster.write(per_second=2)


@pytest.fixture
def writer(cluster: WithLocale, client: Writer) -> Iterator[Writer]:
    """The client of all tests, none of whose commits may be missing after any of them."""
    cluster.wait_written(client)
    began = time.monotonic_ns()
    yield client
    cluster.assert_nothing_lost(client)
    print(f"writes paused for at most {client.longest_gap_s(began):.1f} s")  # noqa: T201


def test_two_nodes_get_debian_13(cluster, writer, tmp_path):
    cluster.wait_healthy()
    primary = cluster.holder()
    upgrade_debian([primary, cluster.others(primary)[0]], tmp_path)


def test_cluster_with_both_releases_names_the_difference_and_fails_over(cluster, writer):
    [old] = (node for node in cluster.nodes if not has_debian_13(node))

    def mismatches() -> list[str]:
        problems = status(old)["problems"]
        return [each["text"] for each in problems if each["code"] == "environment_mismatch"]

    with cluster.searched():
        if cluster.holder() != old:
            old.run(f"hamgr switchover crm --to {old} --yes")
        wait_for(lambda: sum("english" in each for each in mismatches()) == 2, "the reports", 400)
        old.power_off()
        primary = cluster.holder(other_than=old)
    assert cluster.sql(primary, _COLLATION, database=DATABASE) == ["2.41"]
    cluster.site.heal()


def test_last_node_gets_debian_13(cluster, writer, tmp_path):
    upgrade_debian([node for node in cluster.nodes if not has_debian_13(node)], tmp_path)
    cluster.wait_replicated(writer.commits(), OLD)


def test_postgresql_is_upgraded(cluster, writer):
    primary, began = cluster.holder(), time.monotonic_ns()
    print(primary.run(UPGRADE, OPERATION_S))  # noqa: T201
    print(f"the conversion took {(took_s := conversion_s(primary)):.1f} s")  # noqa: T201
    with cluster.searched():
        cluster.wait_written(writer)
    assert writer.longest_gap_s(began) <= took_s + 15
    cluster.wait_replicated(writer.commits(), NEW)


def test_upgraded_cluster_survives_a_power_cut(cluster, writer):
    primary = cluster.holder()
    primary.power_off()
    cluster.holder(other_than=primary)
    cluster.assert_nothing_lost(writer)
    cluster.site.heal()
    cluster.wait_replicated(writer.commits(), NEW)


def test_upgraded_cluster_restores_a_backup(cluster, client):
    client.stop()
    at = cluster.mark("kept")
    cluster.mark("discarded")
    assert cluster.restore(at) == {"kept"}
    cluster.wait_replicated(client.commits(), NEW)
