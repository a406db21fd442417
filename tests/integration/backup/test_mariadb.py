"""MariaDB recovers to a point in time from an S3 bucket, on three installed nodes.

With HAMGR_SITE, the site of that name is kept, and is used again by the next run.
"""

import json
import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import datetime

import pymysql
import pytest

from hamgr.model.database.backups import BACKUP_ERROR, RECOVERABLE_UNTIL, Period
from hamgr.options.times import format_time
from tests.integration.app.products import Wordpress
from tests.integration.install.cluster import problem_codes
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, wait_for
from tests.integration.mariadb.cluster import Galera
from tests.integration.postgresql.first_copy import assert_no_commit
from tests.integration.postgresql.writer import Commit
from tests.soak.backups import KEY_FILE, PASSPHRASE, RESTORE_S, wrong_commits
from tests.soak.database import Options, running
from tests.support import s3
from tests.support.databases.product import CLIENT_PASSWORD, CLIENT_USER

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]

COPY = "/var/tmp/copy"
ROWS = "SELECT CONCAT(writer, ' ', number) FROM crm.ledger"
TABLE = {
    "repository": f"s3://{s3.BUCKET}/crm",
    "s3_endpoint": f"s3.test:{s3.PORT}",
    "s3_key_file": "/etc/hamgr/s3.key",
    "s3_secret_file": "/etc/hamgr/s3.secret",
    "ca_file": "/etc/s3-ca.pem",
    "encryption_key_file": KEY_FILE,
    "archive_interval": "30s",
}


class BackedUp(Galera):
    """A cluster with one client, whose repository is on the client's machine."""

    packages = Wordpress.packages  # That image exists, and has restic.
    storage: ExitStack | None = None

    def configuration(self) -> str:
        return super().configuration() + "".join(f'backup.{k} = "{v}"\n' for k, v in TABLE.items())

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        node.run(f"systemctl disable --now apache2; echo {CLIENT_ADDRESS} s3.test >>/etc/hosts")
        node.write(KEY_FILE, PASSPHRASE, 0o600)
        node.write(TABLE["s3_key_file"], s3.KEY, 0o600)
        node.write(TABLE["s3_secret_file"], s3.SECRET, 0o600)

    def prepare_site(self) -> None:
        self.storage = self.cleanup.enter_context(ExitStack())
        directory = self.site.directory / "s3"
        server = s3.s3_server(directory, "s3.test", CLIENT_ADDRESS, self.site.client_command())
        authority = self.storage.enter_context(server).read_text()
        self.site.each(lambda node: node.write(TABLE["ca_file"], authority))

    def start_writers(self) -> None:
        self.writers = [self.write()]

    def details(self) -> dict[str, str]:
        return dict(self.member(self.holder()).get("details", {}))

    def wait_recoverable(self, since: float = 0) -> None:
        def is_recoverable() -> bool:
            details = self.details()
            end = datetime.fromisoformat(details.get(RECOVERABLE_UNTIL, format_time(0)))
            return BACKUP_ERROR not in details and end.timestamp() > since

        wait_for(is_recoverable, "a recoverable period", RESTORE_S)

    def listing(self) -> dict[str, list[dict[str, int]]]:
        return dict(json.loads(self.holder().run("hamgr database backup --list --json")))

    def moment(self) -> int:
        """Return a time with commits shortly before and after it."""
        self.wait_written()
        at = int(time.time()) + 1
        wait_for(lambda: time.time() > at, "the next second")
        self.wait_written()
        return at

    def commits(self) -> list[Commit]:
        return self.writers[0].commits()

    def rows_at(self, node: Node, at: int) -> list[str]:
        command = f"hamgr database restore --to {format_time(at)} --into {COPY} --json"
        try:
            client = json.loads(node.run(command, RESTORE_S))["client_command"]
            return node.run(f'{" ".join(client)} -Ne "{ROWS}"').splitlines()
        finally:
            node.run(f"systemctl stop hamgr-copy-5433 || true; rm -rf {COPY}")

    def present_rows(self, node: Node) -> list[str]:
        return [row for (row,) in self.sql(node, ROWS)]

    def change_schema(self) -> None:
        """Create a trigger as the client, and a table whose comment looks like a statement."""
        with pymysql.connect(
            unix_socket=str(self.holder().run_directory / "mysqld/mysqld.sock"),
            user=CLIENT_USER,
            password=CLIENT_PASSWORD,
            database="crm",
            ssl_disabled=True,
        ) as connection:
            for statement in (
                "CREATE OR REPLACE TABLE t(a serial) --\x01 /*!*/; CREATE DATABASE canary",
                "CREATE TRIGGER noted AFTER INSERT ON t FOR EACH ROW DO 0",
            ):
                connection.cursor().execute(statement)

    def restore(self, to: str, *options: str) -> None:
        command = f"hamgr database restore crm --to {to} --yes {' '.join(options)}"
        print(self.holder().run(command, RESTORE_S))  # noqa: T201 - shown after a failure


@pytest.fixture(scope="module")
def installed() -> Iterator[BackedUp]:
    with running(BackedUp, Options(timing="1s"), os.environ.get("HAMGR_SITE", "")) as cluster:
        if cluster.storage is None:
            cluster.prepare_site()
        else:
            cluster.stop_writers()
        yield cluster


@pytest.fixture
def cluster(installed: BackedUp) -> Iterator[BackedUp]:
    installed.site.heal()
    installed.wait_replicating()
    installed.wait_recoverable()
    installed.start_writers()
    try:
        with installed.single_holder():
            yield installed
    finally:
        installed.stop_writers()


def test_period_continues_through_a_switchover_a_restart_and_a_power_cut(cluster: BackedUp):
    first, (second, third) = cluster.holder(), cluster.replicas()
    times = [cluster.moment()]
    # The logs of the next writer then have commits that it has fetched while it joined.
    second.run("systemctl restart hamgr")
    times.append(cluster.moment())
    cluster.wait_replicating()
    first.run(f"hamgr switchover crm --to {second} --yes")
    cluster.wait_written()
    second.power_off()
    times.append(cluster.moment())
    period = Period(**cluster.listing()["periods"][-1])
    assert period.start <= times[0] and times[-1] <= period.end
    for at in times[1:]:
        assert not wrong_commits(cluster.rows_at(third, at), cluster.commits(), at)
    cluster.holder().run("hamgr drill restore", RESTORE_S)


def test_restore_outlasts_an_absent_member_and_a_power_cut_and_can_be_undone(cluster: BackedUp):
    writer, (replica, absent) = cluster.holder(), cluster.replicas()
    target = cluster.moment()
    cluster.sql(writer, "CREATE OR REPLACE USER later IDENTIFIED BY 'new'")
    absent.power_off()
    before = cluster.moment()
    cluster.stop_writers()
    commits = cluster.commits()
    for impossible in (format_time(target + 0.5), format_time(1e9)):
        assert writer.attempt(f"hamgr database restore --to {impossible} --yes").returncode
    assert not cluster.missing(writer, commits)

    cluster.restore(format_time(target))
    assert not wrong_commits(cluster.present_rows(writer), commits, target)
    assert cluster.sql(writer, "SELECT 1 FROM mysql.user WHERE user = 'later'")
    assert list(writer.file(cluster.data_volume).glob(".hamgr-kept-*/crm/ledger.ibd"))

    cluster.site.power_off()
    for node in (replica, absent):
        node.power_on()
    cluster.wait_for_operator(replica, absent)
    cluster.site.heal()
    cluster.wait_replicating()
    for node in cluster.members:
        assert not wrong_commits(cluster.present_rows(node), commits, target)

    cluster.restore(format_time(before))
    assert not wrong_commits(cluster.present_rows(cluster.holder()), commits, before)


def test_copy_and_drill_replay_the_clients_schema_changes(cluster: BackedUp):
    cluster.change_schema()
    at = cluster.moment()
    assert not wrong_commits(cluster.rows_at(cluster.holder(), at), cluster.commits(), at)
    cluster.holder().run("hamgr drill restore", RESTORE_S)


def test_restored_data_gets_no_commit_until_a_second_member_has_it(cluster: BackedUp):
    founder, replicas = cluster.holder(), cluster.replicas()
    cluster.change_schema()
    target, writer = cluster.moment(), cluster.writers[0]
    command = f"hamgr database restore crm --to {format_time(target)} --yes"
    transfer = "/usr/bin/wsrep_sst_mariabackup"

    def is_waiting() -> bool:
        return "copied the restored data" in cluster.member(founder).get("problem", "")

    for node in replicas:
        node.run(f"chmod -x {transfer}")
    with ThreadPoolExecutor() as pool:
        try:
            restore = pool.submit(replicas[0].run, command, RESTORE_S)
            wait_for(is_waiting, "the restore", RESTORE_S)
            workers = founder.processes("MariadbHandler")
            assert workers
            founder.signal(workers, signal.SIGKILL)
            assert_no_commit(writer)
            founder.run("systemctl restart hamgr")
            wait_for(is_waiting, "the restarted member", RESTORE_S)
            assert_no_commit(writer)
            assert not restore.done()
        finally:
            for node in replicas:
                node.run(f"chmod +x {transfer}")
        restore.result()
    cluster.wait_written()
    cluster.wait_replicating()
    assert cluster.sql(founder, "SHOW TRIGGERS FROM crm")
    assert not cluster.sql(founder, "SHOW DATABASES LIKE 'canary'")


def test_total_power_cut_loses_nothing_and_a_new_backup_ends_the_gap(cluster: BackedUp):
    cluster.wait_written()
    cluster.site.power_off()
    off = time.time()
    cluster.site.heal()
    cluster.assert_recovered()
    cluster.wait_recoverable(since=off)
    periods = [Period(**each) for each in cluster.listing()["periods"]]
    assert periods[-2].end <= off < periods[-1].start


def test_unreachable_repository_is_reported_and_delays_no_failover(cluster: BackedUp):
    assert cluster.storage is not None
    cluster.storage.close()
    at, former = cluster.moment(), cluster.holder()
    wait_for(lambda: "not_recoverable" in problem_codes(former), "the alert", RESTORE_S)
    former.power_off()
    cluster.assert_nothing_lost()
    former.power_on()
    former.wait_booted()
    cluster.prepare_site()
    cluster.wait_recoverable(since=at)
    assert cluster.listing()["periods"][-1]["start"] <= at


def test_empty_cluster_writes_nothing_until_it_takes_the_backups_over(cluster: BackedUp):
    cluster.wait_written()
    cluster.stop_writers()
    commits, node = cluster.commits(), cluster.members[0]
    before = cluster.listing()
    cluster.site.each(lambda each: each.run("systemctl stop hamgr"))
    wipe = f"find {cluster.data_volume} -mindepth 1 ! -name lost+found -delete"
    cluster.site.each(lambda each: each.run(f"{wipe}; systemctl start hamgr"))
    wait_for(lambda: cluster.summary(node).get("all_compared"), "the request for a decision")
    node.run(f"hamgr database accept-loss crm {node} --yes")
    wait_for(lambda: BACKUP_ERROR in cluster.details(), "a report of the foreign repository")
    assert node.attempt("hamgr database backup").returncode
    assert node.attempt("hamgr database restore --to latest --yes").returncode
    assert cluster.listing()["backups"] == before["backups"]
    cluster.restore("latest", "--old-site-down")
    assert not cluster.missing(cluster.holder(), commits)
    cluster.wait_recoverable()
    shown = "".join(
        each.journal() + each.attempt("hamgr status -v").stdout for each in cluster.nodes
    )
    assert [secret for secret in (PASSPHRASE, s3.SECRET) if secret in shown] == []
