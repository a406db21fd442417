"""Tests when members are rewound or copied, and what these repairs preserve."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamgr.databases.postgresql.periodic import UNEXPLAINED_S
from hamgr.drivers.units.processes import children, send_signal
from tests.integration.postgresql.cluster import (
    AS_POSTGRES,
    GROUP,
    Cluster,
    example,
    prepared_cluster,
)
from tests.lab.node import AGENT

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

DISK_MB = 400
OTHER_DISK = "/var/log/postgresql"
WAL, TABLESPACE, ARCHIVE = (f"{OTHER_DISK}/{name}" for name in ("wal", "tablespace", "archive"))
HOLD = f"{ARCHIVE}/hold"
LINKED = ("n1", "n2")
"""The nodes whose pg_wal is on the other disk."""
KEYS = f"""
replica_timeout = "30s"

[group.crm.service.parameters]
shared_buffers = "16MB"
wal_keep_size = 0
max_standby_streaming_delay = -1
archive_mode = "on"
archive_command = "test ! -e {HOLD} && cp %p {ARCHIVE}/%f"
"""


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    initdb = ["--wal-segsize=1"]
    with prepared_cluster("pgrep", example(KEYS), disk_mb=DISK_MB, initdb=initdb) as cluster:
        for node in cluster.nodes:
            cluster.lab.output(node, ["install", "-d", "-o", "postgres", TABLESPACE, ARCHIVE])
            if node in LINKED:
                wal = f"{cluster.data}/pg_wal"
                cluster.lab.output(node, ["sh", "-c", f"mv {wal} {WAL} && ln -s {WAL} {wal}"])
        cluster.start()
        cluster.wait_replicating()
        cluster.create_schema()
        cluster.sql(
            cluster.primary(),
            f"CREATE TABLESPACE other LOCATION '{TABLESPACE}'",
            "CREATE TABLE spaced TABLESPACE other AS SELECT 7 AS n",
            "CREATE TABLE scratch (n int)",
        )
        cluster.write(per_second=5)
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Iterator[Cluster]:
    with shared.checked():
        yield shared


def count(cluster: Cluster, node: str, state: str) -> int:
    """Return how often a member has entered a state."""
    return cluster.lab.nodes[node].log(AGENT).read_text().count(f"the database is {state}")


def error(cluster: Cluster, node: str) -> str:
    details = cluster.member(node)["details"]
    return str(details.get("error", "") + details.get("archive_error", ""))


def complete_files(cluster: Cluster, node: str, number: int) -> list[str]:
    """Complete WAL files, each with a checkpoint, and return their names."""
    each = ("INSERT INTO scratch VALUES (1)", "SELECT pg_walfile_name(pg_switch_wal())")
    return cluster.sql(node, "SET synchronous_commit = local", *(*each, "CHECKPOINT") * number)


def pause(cluster: Cluster, node: str, title: str) -> None:
    pids = children(cluster.postmaster(node))
    found = [pid for pid in pids if title in Path(f"/proc/{pid}/cmdline").read_text()]
    assert found
    send_signal(found, signal.SIGSTOP)


def make_primary(cluster: Cluster, node: str) -> None:
    if cluster.primary() != node:
        cluster.hamgr(node, "switchover", GROUP, "--to", node, "--yes")
        cluster.wait_replicating()


def reinitialize(cluster: Cluster, node: str) -> None:
    copies = count(cluster, node, "copying")
    cluster.hamgr(node, "database", "reinit", GROUP, node, "--yes")
    cluster.wait(lambda: count(cluster, node, "copying") > copies, "the copy")
    cluster.wait_replicating()


@pytest.mark.parametrize("old", ["n1", "n3"], ids=["linked", "plain"])
def test_unarchived_wal_and_volumes_survive_a_rewind_and_a_copy(cluster: Cluster, old: str) -> None:
    make_primary(cluster, old)
    copies, rewinds = count(cluster, old, "copying"), count(cluster, old, "rewinding")
    cluster.path(old, HOLD).touch()
    names = complete_files(cluster, old, 3)
    cluster.wait(lambda: "archive_command" in error(cluster, old), "a report of the archiver")
    # These checkpoints would remove the last common one, which the rewind needs.
    pause(cluster, old, "walsender")
    names += complete_files(cluster, old, 3)
    wal = cluster.path(old, WAL if old in LINKED else f"{cluster.data}/pg_wal")
    contents = {name: (wal / name).read_bytes() for name in names}
    send_signal([cluster.postmaster(old), *children(cluster.postmaster(old))], signal.SIGKILL)
    cluster.primary(other_than=old)
    cluster.wait_replicating()
    assert count(cluster, old, "rewinding") > rewinds
    assert count(cluster, old, "copying") == copies, cluster.dump()

    reinitialize(cluster, old)
    assert cluster.sql(old, "TABLE spaced") == ["7"]
    links = (cluster.path(old) / "pg_wal", *cluster.path(old).glob("pg_tblspc/*"))
    targets = [os.readlink(link) for link in links if link.is_symlink()]
    assert targets == ([WAL, TABLESPACE] if old in LINKED else [TABLESPACE])
    assert len({*os.listdir(cluster.path(old, TABLESPACE))} - {"pgsql_tmp.hamgr"}) == 1
    assert "archive_command" in error(cluster, old)

    cluster.path(old, HOLD).unlink()
    cluster.wait(lambda: not error(cluster, old), "a complete archive")
    archive = cluster.path(old, ARCHIVE)
    assert [name for name in names if (archive / name).read_bytes() != contents[name]] == []
    cluster.hamgr(old, "clear", "--yes")


def test_hung_wal_senders_are_replaced(cluster: Cluster) -> None:
    primary = cluster.primary()
    server = cluster.postmaster(primary)

    def senders() -> set[str]:
        query = "SELECT pid FROM pg_stat_replication WHERE state = 'streaming'"
        return set(cluster.sql(primary, query))

    hung = senders()
    pause(cluster, primary, "walsender")
    cluster.wait(lambda: len(senders() - hung) == 2, "new WAL senders")
    assert cluster.postmaster(primary) == server


def test_unreadable_file_on_the_primary_only_delays_a_rewind(cluster: Cluster) -> None:
    old = cluster.primary()
    copies = count(cluster, old, "copying")
    files = [cluster.path(node) / "left-by-root" for node in cluster.replicas()]
    try:
        for file in files:
            file.touch(0o600)
            file.write_text("text")
        pause(cluster, old, "walsender")
        complete_files(cluster, old, 1)
        send_signal([cluster.postmaster(old), *children(cluster.postmaster(old))], signal.SIGKILL)
        cluster.wait(lambda: files[0].name in cluster.member(old).get("problem", ""), "a report")
    finally:
        for file in files:
            file.unlink()
    cluster.wait_replicating()
    assert count(cluster, old, "copying") == copies
    cluster.hamgr(old, "clear", "--yes")


def test_copy_restores_the_links_of_a_deleted_data_directory(cluster: Cluster) -> None:
    node = next(each for each in cluster.replicas() if each in LINKED)
    data = cluster.path(node)
    cluster.wait(lambda: (data / "PG_VERSION").stat().st_nlink > 1, "the anchor")
    cluster.wait(lambda: TABLESPACE in data.with_suffix(".hamgr-links").read_text(), "the links")
    cluster.lab.stop_agent(node)
    moved = data.rename(data.with_name("moved"))
    cluster.lab.start_agent(node)
    command = ("database", "reinit", GROUP, node, "--yes")
    cluster.wait(lambda: TABLESPACE in cluster.lab.hamgr(node, *command).stderr, "a refusal")

    shutil.rmtree(moved)
    cluster.wait(lambda: not cluster.lab.hamgr(node, *command).returncode, "the copy")
    cluster.wait_replicating()
    assert cluster.sql(node, "TABLE spaced") == ["7"]
    assert os.readlink(data / "pg_wal") == WAL
    for pattern in ("pg_wal/archive_status", "pg_tblspc-*/PG_*"):
        [kept] = data.parent.glob(f"main.kept-*.{pattern}")
        shutil.rmtree(kept.parent)


def test_switchover_leaves_no_gap_in_the_archive(cluster: Cluster) -> None:
    new, old = cluster.primary(), cluster.replicas()[0]
    cluster.path(old, HOLD).touch()
    make_primary(cluster, old)
    names = complete_files(cluster, old, 14)
    cluster.wait(lambda: cluster.status(new)["health"] == "degraded", "a report of the archiver")
    make_primary(cluster, new)

    def is_removed() -> bool:
        complete_files(cluster, new, 1)
        return names[-1] not in cluster.sql(old, "CHECKPOINT", "SELECT name FROM pg_ls_waldir()")

    cluster.wait(is_removed, "a restartpoint")
    assert cluster.status(new)["health"] == "degraded"
    cluster.path(old, HOLD).unlink()
    cluster.wait(lambda: not error(cluster, old), "a complete archive")
    assert {*names, f"{names[0][:8]}.history"} <= {*os.listdir(cluster.path(old, ARCHIVE))}


def test_new_primary_archives_the_files_of_a_lost_one(cluster: Cluster) -> None:
    old = cluster.primary()
    cluster.path(old, HOLD).touch()
    names = complete_files(cluster, old, 3)
    cluster.wait(lambda: "archive_command" in error(cluster, old), "a report of the archiver")
    cluster.wait_writing(cluster.writers[0])
    hold = cluster.path(old, HOLD)
    cluster.lab.crash(old)
    hold.unlink()
    new = cluster.primary(other_than=old)
    complete_files(cluster, new, 3)  # These checkpoints must not remove the copies.
    archive = cluster.path(new, ARCHIVE)
    cluster.wait(lambda: {*names} <= {*os.listdir(archive)}, "a complete archive")


def test_replica_that_has_missed_removed_wal_is_copied(cluster: Cluster) -> None:
    primary, replica = cluster.primary(), cluster.replicas()[0]
    retention = "SELECT setting FROM pg_settings WHERE name = 'max_slot_wal_keep_size'"
    cluster.wait(lambda: int(cluster.sql("n3", retention)[0]) < DISK_MB / 2, "a fitting retention")
    copies = count(cluster, replica, "copying")
    cluster.lab.crash(replica)
    cluster.sql(primary, "ALTER SYSTEM SET max_slot_wal_keep_size = 2", "SELECT pg_reload_conf()")
    first = complete_files(cluster, primary, 1)[0]

    def is_removed() -> bool:
        complete_files(cluster, primary, 1)
        return first not in cluster.sql(primary, "SELECT name FROM pg_ls_waldir()")

    cluster.wait(is_removed, "the removal of the WAL")
    cluster.sql(primary, "ALTER SYSTEM RESET max_slot_wal_keep_size", "SELECT pg_reload_conf()")
    cluster.boot()
    cluster.wait_replicating()
    assert count(cluster, replica, "copying") > copies


def test_absent_member_does_not_fill_the_disk_despite_unlimited_retention(cluster: Cluster) -> None:
    make_primary(cluster, "n3")
    cluster.sql("n3", "ALTER SYSTEM SET max_slot_wal_keep_size = -1", "SELECT pg_reload_conf()")
    cluster.lab.crash("n1")
    first = complete_files(cluster, "n3", DISK_MB // 2)[0]

    def is_removed() -> bool:
        return first not in cluster.sql("n3", "CHECKPOINT", "SELECT name FROM pg_ls_waldir()")

    cluster.wait(is_removed, "the removal of the WAL")
    cluster.sql("n3", "ALTER SYSTEM RESET max_slot_wal_keep_size", "SELECT pg_reload_conf()")
    cluster.boot()


def test_replica_whose_replay_waits_for_a_query_is_not_copied(cluster: Cluster) -> None:
    primary, replica = cluster.primary(), cluster.replicas()[0]
    copies = count(cluster, replica, "copying")
    psql = [*AS_POSTGRES, "psql", "-Xqc", "TABLE scratch; SELECT pg_sleep(300)"]
    waiting = "FROM pg_stat_activity WHERE wait_event = '{}'".format
    with subprocess.Popen(cluster.lab.command_on(replica, psql), cwd="/"):
        try:
            cluster.wait(lambda: cluster.sql(replica, f"SELECT 1 {waiting('PgSleep')}"), "a query")
            cluster.sql(primary, "TRUNCATE scratch")
            cluster.wait(lambda: cluster.sql(replica, f"SELECT 1 {waiting('relation')}"), "a lock")
            cluster.sql(primary, "SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
            cluster.wait(lambda: "reinit" in error(cluster, replica), "a report of the stall")
        finally:
            cluster.sql(replica, f"SELECT pg_terminate_backend(pid) {waiting('PgSleep')}")
    cluster.wait_replicating()
    assert count(cluster, replica, "copying") == copies


def test_full_disk_causes_no_copy_and_a_copy_that_does_not_fit_is_refused(
    cluster: Cluster,
) -> None:
    old = "n3"
    make_primary(cluster, old)
    copies, ballast = count(cluster, old, "copying"), cluster.fill_disk(old)
    try:
        complete_files(cluster, cluster.primary(other_than=old), 3)
        time.sleep(UNEXPLAINED_S + 2)  # No length of the fault justifies a copy.
        os.truncate(ballast, ballast.stat().st_size - (120 << 20))
        cluster.wait_replicating()
        with open(ballast, "ab") as file:
            file.write(bytes(max(0, shutil.disk_usage(ballast).free - (70 << 20))))
        result = cluster.lab.hamgr(old, "database", "reinit", GROUP, old, "--yes")
        assert result.returncode and " MB" in result.stderr
        assert cluster.member(old)["state"] == "streaming"
        assert count(cluster, old, "copying") == copies
    finally:
        ballast.unlink()
