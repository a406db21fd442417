"""`hamgr database upgrade` under writes. The tests share a cluster, and run in this order.

HAMGR_SITE names a cluster that is kept.
"""

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.install import images
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.first_copy import assert_no_commit, awaits_copy, copies_failing
from tests.integration.postgresql.pooled import POOLER_PORT
from tests.integration.postgresql.writer import DATABASE, Writer
from tests.integration.upgrade import newer_postgresql
from tests.integration.upgrade.cluster import OPERATION_S, OPTIONS, UPGRADE, Upgradable
from tests.integration.upgrade.newer_postgresql import NEW, OLD, conversion_s
from tests.soak.background import repeating
from tests.soak.database import running

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(images.RELEASE != "bookworm", reason="it begins with PostgreSQL 15"),
]


class TwoVersions(Upgradable):
    @classmethod
    def shared(cls) -> list[Path]:
        return newer_postgresql.shared()

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        newer_postgresql.install(node)

    def create_schema(self, primary: Node) -> None:
        super().create_schema(primary)
        newer_postgresql.remove_column_options(primary, DATABASE)


@pytest.fixture(scope="module")
def cluster() -> Iterator[TwoVersions]:
    with running(TwoVersions, OPTIONS, os.environ.get("HAMGR_SITE", "")) as installed:
        installed.wait_healthy()
        with installed.single_holder():
            yield installed


@pytest.fixture
def writer(cluster: TwoVersions) -> Iterator[Writer]:
    client = cluster.write(per_second=5)
    cluster.wait_written(client)
    yield client
    cluster.assert_nothing_lost(client)
    client.stop()


def begin_conversion(cluster: TwoVersions) -> Node:
    """Return the primary as soon as it has stopped for pg_upgrade."""
    primary = cluster.holder()
    primary.run(f"{UPGRADE} --no-wait")
    wait_for(lambda: not primary.processes(r"/main --config-file=\S+ *$"), "the stop", OPERATION_S)
    wait_for(lambda: primary.processes("bin/pg_upgrade "), "pg_upgrade")
    return primary


def test_failover_to_another_collation_misses_no_row(cluster, writer):
    primary = cluster.holder()
    # Numbers now sort by their value, as if the other nodes had another version of ICU.
    change = "SET colliculocale = 'de-u-kn', collversion = '1' WHERE collname = 'german'"
    cluster.sql(primary, f"UPDATE pg_collation {change}", database=DATABASE)
    primary.power_off()
    with cluster.searched():
        cluster.holder(other_than=primary)
    cluster.site.heal()
    cluster.wait_replicated(writer.commits(), OLD)


def test_obstacles_are_refused_while_the_database_serves(cluster, writer):
    primary = cluster.holder()
    servers = primary.processes(cluster.server_pattern)

    def refusal(command: str = UPGRADE) -> str:
        result = primary.attempt(command, OPERATION_S)
        assert result.returncode == 1, result
        return result.stderr

    assert "postgresql-16" in refusal(UPGRADE.replace(str(NEW), "16"))
    cluster.sql(primary, "ALTER SYSTEM SET vacuum_defer_cleanup_age = 1")
    assert "vacuum_defer_cleanup_age" in refusal()
    cluster.sql(primary, "ALTER SYSTEM RESET ALL", "CREATE EXTENSION old_snapshot")
    assert "old_snapshot" in refusal()
    cluster.sql(primary, "DROP EXTENSION old_snapshot")
    assert primary.processes(cluster.server_pattern)[:1] == servers[:1]
    assert not primary.run(f"ls -d /var/lib/postgresql/{OLD}/main.hamgr-{{new,old}} || true")


def test_cancellation_returns_to_the_old_version_on_the_same_node(cluster, writer):
    primary = begin_conversion(cluster)
    primary.run("hamgr operation cancel")
    cluster.wait_written(writer)
    cluster.wait_replicated(writer.commits(), OLD)
    assert cluster.holder() == primary and not primary.processes("pg_upgrade|hamgr-(old|new)")


def test_power_cut_of_the_primary_fails_over_to_the_old_version(cluster, writer):
    primary = begin_conversion(cluster)
    primary.power_off()
    successor = cluster.holder(other_than=primary)
    cluster.wait_written(writer)
    assert successor.attempt("hamgr operation wait").returncode == 1
    cluster.site.heal()
    cluster.wait_replicated(writer.commits(), OLD)


def test_power_cut_before_the_first_copy_fails_over_to_the_old_version(cluster, writer):
    primary = begin_conversion(cluster)
    with copies_failing(replicas := cluster.others(primary)):
        wait_for(lambda: awaits_copy(cluster, primary), "the upgraded primary", OPERATION_S)
        assert_no_commit(writer)
        primary.power_off()
        cluster.holder(other_than=primary)
        cluster.assert_nothing_lost(writer)
    assert replicas[0].attempt("hamgr operation wait").returncode == 1
    cluster.site.heal()
    cluster.wait_replicated(writer.commits(), OLD)


def test_upgrade_holds_clients_and_rebuilds_an_absent_member(cluster, writer):
    primary = cluster.holder()
    (replica, absent), index = cluster.others(primary), cluster.index_file(primary)
    replica.write("before", cluster.mark("before"))
    absent.power_off()
    wait_for(
        lambda: len([m for m in cluster.summary(primary)["members"] if m["in_sync_set"]]) == 2,
        "the sync set",
    )
    began, answers = time.monotonic_ns(), []
    with cluster.session("127.0.0.1", POOLER_PORT, on=replica) as pooled:
        with repeating(lambda: answers.append(pooled.execute("SELECT 1").fetchone()), 0.5):
            print(replica.run(UPGRADE, OPERATION_S))  # noqa: T201
        assert answers and pooled.execute("SHOW server_version").fetchone()[0].startswith(str(NEW))
    pause_s, took_s = writer.longest_gap_s(began), conversion_s(primary)
    print(f"writes paused for {pause_s:.1f} s; the conversion took {took_s:.1f} s")  # noqa: T201
    assert pause_s <= took_s + 15
    assert cluster.index_file(primary) != index
    wait_for(lambda: f"version = {NEW}" in replica.read("/etc/hamgr/hamgr.toml"), "the new file")
    assert [each["version"] for each in json.loads(replica.run("pg_lsclusters --json"))] == [NEW]

    absent.power_on()
    absent.wait_booted()
    cluster.wait_replicated(writer.commits(), NEW)
    primary.power_off()
    cluster.holder(other_than=primary)
    cluster.assert_nothing_lost(writer)
    cluster.site.heal()
    cluster.wait_replicated(writer.commits(), NEW)


def test_backups_of_both_versions_can_be_restored(cluster):
    """This needs the previous test."""
    before, after = "".join(node.read("before") for node in cluster.nodes), cluster.mark("after")
    assert cluster.restore(before) == {"before"}
    cluster.wait_replicated([], OLD)
    assert cluster.restore(after) == {"before", "after"}
    cluster.wait_replicated([], NEW)
