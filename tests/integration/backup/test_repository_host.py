"""Backups and restores of an installed cluster, with a pgBackRest repository host."""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamgr.model.database.backups import LAST_PROVEN_RESTORE, RECOVERABLE_FROM
from hamgr.options.times import format_time
from tests.integration.install.cluster import problem_codes
from tests.integration.install.nodes import wait_for
from tests.integration.postgresql.first_copy import assert_no_commit, awaits_copy, copies_failing
from tests.integration.postgresql.writer import Commit, Writer
from tests.soak.backups import RESTORE_S, WithRepositoryHost, wrong_commits
from tests.soak.database import running

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]
METRICS = "http://127.0.0.1:7412/metrics"
DATA = "/var/lib/postgresql/*/main"


class WithoutTable(WithRepositoryHost):
    def configuration(self) -> str:
        text = super().configuration().replace(self.backup_table(), "# backup\n")
        return f'{text}[web]\nprobe_listen = "127.0.0.1:7412"\n'


@pytest.fixture(scope="module")
def installed() -> Iterator[WithRepositoryHost]:
    """A running database that gets its backups as the guide describes."""
    with running(WithoutTable) as cluster:
        cluster.wait_healthy()
        node, file = cluster.nodes[0], "/etc/hamgr/hamgr.toml"
        node.write(file, node.read(file).replace("# backup\n", cluster.backup_table()))
        node.run("hamgr config apply --yes; hamgr group restart crm --pending --yes")
        yield cluster


@pytest.fixture
def cluster(installed: WithRepositoryHost) -> Iterator[WithRepositoryHost]:
    try:
        installed.wait_healthy()
        with installed.single_holder():
            yield installed
    finally:
        if target := os.environ.get("HAMGR_TEST_LOGS"):
            installed.save_journals(Path(target, __name__))
        installed.host.power_on()
        installed.site.heal()


@pytest.fixture
def writer(cluster: WithRepositoryHost) -> Iterator[Writer]:
    client = cluster.write()
    cluster.wait_written(client)
    yield client
    client.stop()


def moment(cluster: WithRepositoryHost, writer: Writer) -> float:
    """Return a time between two commits."""
    cluster.wait_written(writer)
    now = time.time()
    cluster.wait_written(writer)
    return now


def restore(cluster: WithRepositoryHost, target: float, options: str = "") -> None:
    node = next(each for each in cluster.nodes if each.is_on)
    node.run(f"hamgr database restore crm --to {format_time(target)} --yes {options}")


def test_first_backup_is_taken_and_proven_without_a_command(cluster: WithRepositoryHost) -> None:
    wait_for(lambda: LAST_PROVEN_RESTORE in cluster.details(), "the first drill")
    replica = cluster.others(cluster.holder())[0]
    replica.run("hamgr database backup; hamgr drill restore; hamgr database backup --list")
    assert cluster.details()[RECOVERABLE_FROM] in replica.attempt("hamgr status").stdout
    metrics = f"import urllib.request as u; print(u.urlopen('{METRICS}').read().decode())"
    series = "hamgr_last_proven_restore_timestamp_seconds{"
    wait_for(lambda: series in cluster.holder().run(f'python3 -c "{metrics}"'), "the metric")
    for time_text, status in (("2001-01-01T00:00:00Z", 1), ("2001-01-01T00:00:00", 64)):
        assert replica.attempt(f"hamgr database restore --to {time_text} -y").returncode == status


def test_restore_without_a_member_and_a_second_restore_that_undoes_it(
    cluster: WithRepositoryHost, writer: Writer
) -> None:
    early = moment(cluster, writer)
    # The restored timeline then begins before its parent.
    cluster.sql(cluster.holder(), *["SELECT pg_current_xact_id(), pg_switch_wal()"] * 20)
    cluster.holder().run("hamgr switchover crm --yes")
    late = moment(cluster, writer)
    cluster.wait_recoverable()
    absent, commits = cluster.others(cluster.holder())[0], writer.commits()
    absent.power_off()
    restore(cluster, early)
    cluster.wait_written(writer)
    assert not wrong_commits(cluster.current_rows(), commits, early)

    # The member with the longer, replaced log is half of the only majority.
    cluster.holder().power_off()
    absent.power_on()
    cluster.wait_written(writer)
    assert cluster.holder() != absent
    assert not wrong_commits(cluster.current_rows(), commits, early)
    cluster.site.heal()
    cluster.wait_healthy()
    cluster.site.each(lambda node: node.run(f"ls {DATA}.kept-*/PG_VERSION"))

    commits = writer.commits()
    restore(cluster, late)
    assert not wrong_commits(cluster.current_rows(), commits, late)
    cluster.wait_healthy()


@pytest.mark.parametrize("event", ["first commit", "end of the operation"])
def test_primary_is_lost_right_after_a_restore(
    cluster: WithRepositoryHost, writer: Writer, event: str
) -> None:
    primary, target = cluster.holder(), moment(cluster, writer)
    timeline = writer.commits()[-1].timeline

    def new_commits() -> list[Commit]:
        return [each for each in writer.commits() if each.timeline > timeline]

    restore(cluster, target, "--no-wait" if event == "first commit" else "")
    wait_for(new_commits, "a commit on the restored data", RESTORE_S)
    primary.power_off()
    successor = cluster.holder(other_than=primary)
    cluster.wait_written(writer)
    commits = new_commits()
    assert cluster.missing(successor, commits) == []
    cluster.site.heal()
    successor.attempt("hamgr operation wait", RESTORE_S)


@pytest.mark.parametrize("way_on", ["repetition", "standby"])
def test_restored_data_commits_nothing_while_the_copies_fail(
    cluster: WithRepositoryHost, writer: Writer, way_on: str
) -> None:
    primary, target, commits = cluster.holder(), moment(cluster, writer), writer.commits()
    with copies_failing(replicas := cluster.others(primary)):
        restore(cluster, target, "--no-wait")
        wait_for(lambda: awaits_copy(cluster, primary), "the restored primary", RESTORE_S)
        assert_no_commit(writer)
        if way_on == "standby":
            for node in replicas:
                primary.run(f"hamgr standby {node.name} --yes")
            assert "warning" in primary.run("hamgr operation wait", RESTORE_S)
        else:
            primary.power_off()
            assert replicas[0].attempt("hamgr operation wait", RESTORE_S).returncode == 1
    if way_on == "repetition":
        restore(cluster, target)
    cluster.wait_written(writer)
    assert not wrong_commits(cluster.current_rows(), commits, target)
    for node in replicas if way_on == "standby" else ():
        primary.run(f"hamgr resume {node.name}")


def test_gap_of_a_lost_primary_is_closed_from_a_replica(
    cluster: WithRepositoryHost, writer: Writer
) -> None:
    old, start = cluster.holder(), cluster.periods()[-1].start
    cluster.host.power_off()
    target = moment(cluster, writer)
    cluster.sql(old, "SELECT pg_switch_wal()")
    wait_for(lambda: "not_recoverable" in problem_codes(old), "a report of the outage")
    old.power_off()
    cluster.wait_written(writer)
    cluster.host.power_on()
    cluster.wait_recoverable()
    assert cluster.periods()[-1].start == start
    assert not wrong_commits(cluster.rows_at(target), writer.commits(), target)
    cluster.assert_nothing_lost(writer)


def test_cancelled_restore_changes_nothing(cluster: WithRepositoryHost, writer: Writer) -> None:
    node = cluster.holder()
    restore(cluster, moment(cluster, writer), "--no-wait")
    pids = wait_for(lambda: node.processes("pgbackrest.* restore"), "the restore to begin")
    node.signal(pids, signal.SIGSTOP)
    node.run("hamgr operation cancel")
    assert node.attempt("hamgr operation wait").returncode == 1
    wait_for(lambda: not node.processes("pgbackrest.* restore"), "the restore to end")
    cluster.assert_nothing_lost(writer)


def test_restore_can_be_repeated_after_a_power_cut(
    cluster: WithRepositoryHost, writer: Writer
) -> None:
    old, target = cluster.holder(), moment(cluster, writer)
    restore(cluster, target, "--no-wait")
    wait_for(lambda: old.processes("pgbackrest.* restore"), "the restore to begin")
    old.power_off()
    cluster.assert_nothing_lost(writer)
    cluster.site.heal()
    assert cluster.holder().attempt("hamgr operation wait").returncode == 1
    commits = writer.commits()
    restore(cluster, target)
    assert not wrong_commits(cluster.current_rows(), commits, target)


def test_restore_after_all_members_have_lost_their_data(
    cluster: WithRepositoryHost, writer: Writer
) -> None:
    target, commits = moment(cluster, writer), writer.commits()
    cluster.wait_recoverable()
    destroy = f"mv {DATA} /var/lib/postgresql/lost; systemctl kill -s KILL 'hamgr-server-*' || true"
    cluster.site.each(lambda node: node.run(destroy))
    wait_for(
        lambda: {cluster.member(n).get("state") for n in cluster.nodes} == {"stopped"}, "the outage"
    )
    restore(cluster, target)
    cluster.wait_written(writer)
    assert not wrong_commits(cluster.current_rows(), commits, target)
