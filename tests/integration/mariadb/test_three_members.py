"""Failures and operations. The fixture checks that one member writes, and that nothing is lost."""

import re
import shutil
import signal
import socket
import ssl
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pymysql
import pytest

from hamgr.files import is_synchronous
from hamgr.model.database.summary import WARNING
from tests.integration.install.cluster import VIP, status
from tests.integration.install.nodes import Node, wait_for
from tests.integration.install.tracing import traced
from tests.integration.mariadb.cluster import Galera
from tests.lab import netns
from tests.lab.spec import LabError
from tests.soak import health

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]


def client(cluster: Galera, address: str) -> "pymysql.Connection[pymysql.cursors.Cursor]":
    with netns.entered(cluster.site.switch):
        return pymysql.connect(
            host=address, user="crm", password="crm", database="crm", ssl_disabled=True
        )


def test_writer_loses_power_and_rejoins_without_a_copy(cluster: Galera):
    former = cluster.holder()
    copies = cluster.copies(former)
    former.power_off()
    cluster.assert_nothing_lost()
    former.power_on()
    cluster.wait_replicating()
    assert cluster.copies(former) == copies


def test_donor_writes_to_no_closed_descriptor(cluster: Galera, tmp_path: Path):
    """Such a write damages whichever file has got the descriptor's number (rule M31)."""
    joiner = cluster.replicas()[-1]
    server = cluster.server_pattern
    donors = [node.processes(server)[0] for node in cluster.members if node != joiner]
    trace = tmp_path / "trace"
    options = ("--follow-forks", "--failed-only", "--trace=write", "-xx", f"--output={trace}")
    with traced(donors, *options):
        transfers = joiner.journal("-t", "mariadbd").count("State transfer from")
        joiner.signal(joiner.processes(server), signal.SIGKILL)
        wait_for(
            lambda: joiner.journal("-t", "mariadbd").count("State transfer from") > transfers,
            "a state transfer",
        )
        cluster.assert_recovered()
    tls_records = [line for line in trace.read_text().splitlines() if r'"\x17\x03\x03' in line]
    assert [line for line in tls_records if "EBADF" in line] == []


def test_status_endpoints_and_metrics_name_the_only_writer(cluster: Galera):
    cluster.wait_healthy()
    assert health.request(cluster.holder(), "/groups/crm/primary")
    assert b"hamgr_database_transactions_total{" in health.request(cluster.holder(), "/metrics")
    for node in cluster.replicas():
        assert health.request(node, "/groups/crm/replica")
        assert not health.request(node, "/groups/crm/primary")
        with (
            client(cluster, node.address) as connection,
            pytest.raises(pymysql.Error, match="1290"),
        ):
            connection.query("INSERT INTO ledger VALUES ('replica', 1)")


def test_switchover_ends_a_session_that_holds_a_table_lock(cluster: Galera):
    former, target = cluster.holder(), cluster.replicas()[-1]
    cluster.sql(former, "CREATE OR REPLACE TABLE crm.locked (i int PRIMARY KEY)")
    with client(cluster, former.address) as connection:
        connection.query("LOCK TABLES locked WRITE")
        target.run(f"hamgr switchover crm --to {target} --yes")
        assert cluster.holder() == target
        with pytest.raises(pymysql.Error):
            connection.query("INSERT INTO locked VALUES (1)")


def survive_deadlock(cluster: Galera, remedy: Callable[[], object] = lambda: None) -> None:
    """Lock a table and write to it, as the loading of a dump does, with a schema change between."""
    former = cluster.holder()
    cluster.sql(former, "CREATE OR REPLACE TABLE crm.dumped (i int PRIMARY KEY)")
    with ThreadPoolExecutor() as pool, client(cluster, former.address) as loader:
        loader.query("LOCK TABLES dumped WRITE")
        pool.submit(cluster.sql, former, "ALTER TABLE crm.dumped ADD j int")
        wait_for(lambda: "table lock" in str(status(former)["problems"]), "the report")
        write = pool.submit(loader.query, "INSERT dumped (i) VALUES (1)")
        try:
            remedy()
            cluster.assert_nothing_lost()
        finally:
            if not write.done():
                former.signal(former.processes(cluster.server_pattern), signal.SIGKILL)


@pytest.mark.parametrize("is_alone", [False, True], ids=["three members", "one member"])
def test_deadlock_of_a_schema_change_and_a_table_lock_ends(cluster: Galera, is_alone: bool):
    """See rule M33."""
    holder = cluster.holder()
    with ExitStack() as stack:
        for node in cluster.replicas() if is_alone else ():
            holder.run(f"hamgr standby {node} --force --yes")
            stack.callback(holder.run, f"hamgr resume {node} --yes")
        survive_deadlock(cluster)
    cluster.assert_recovered()
    query = "SET wsrep_sync_wait = 1", "SELECT * FROM crm.dumped"
    assert len({tuple(cluster.sql(node, *query)) for node in cluster.members}) == 1


def test_deadlock_in_maintenance_is_reported_and_ends_afterwards(cluster: Galera):
    """See L509."""
    holder = cluster.holder()
    holder.run("hamgr maintenance on --yes")
    wait_for(lambda: "maintenance" in holder.attempt("hamgr status").stdout, "the maintenance")
    survive_deadlock(cluster, remedy=lambda: holder.run("hamgr maintenance off --yes"))
    cluster.assert_recovered()


def test_table_of_hamgr_is_left_to_a_dump_that_replaces_it(cluster: Galera):
    holder = cluster.holder()
    [(_, creation)] = cluster.sql(holder, "SHOW CREATE TABLE hamgr.heartbeat")
    for _ in range(5):
        cluster.sql(holder, "USE hamgr", "DROP TABLE heartbeat", "DO SLEEP(0.7)", creation)
        wait_for(lambda: cluster.sql(holder, "SELECT * FROM hamgr.heartbeat"), "a test commit")
    cluster.sql(holder, "DROP TABLE hamgr.heartbeat")
    wait_for(lambda: cluster.sql(holder, "SHOW TABLES FROM hamgr LIKE 'heartbeat'"), "the table")


def test_drill_passes(cluster: Galera):
    cluster.wait_healthy()
    cluster.replicas()[0].run("hamgr drill kill-agent crm --yes --max-outage 60s --timeout 150")


def test_separated_writer_is_replaced_and_returns_read_only(cluster: Galera):
    former = cluster.holder()
    cluster.site.partition(former.name)
    cluster.holder(other_than=former)
    cluster.assert_nothing_lost()


def test_timeout_is_extended_only_while_the_other_members_report(cluster: Galera):
    holder, replica = cluster.holder(), cluster.replicas()[0]

    def timeout_s() -> float:
        [(text,)] = cluster.sql(holder, "SELECT @@wsrep_provider_options")
        return float(re.findall(r"evs.suspect_timeout = PT([\d.]+)S", text)[0])

    wait_for(lambda: timeout_s() > 4, "the extended timeout")
    workers = replica.processes("MariadbHandler")
    replica.signal(workers, signal.SIGSTOP)
    try:
        wait_for(lambda: timeout_s() < 2, "the configured timeout")
    finally:
        replica.signal(workers, signal.SIGCONT)


def test_writer_that_hamgr_has_left_running_is_evicted(cluster: Galera):
    former = cluster.holder()
    with cluster.without_hamgr(former):
        cluster.holder(other_than=former)
        cluster.assert_nothing_lost()
    cluster.assert_recovered()
    cluster.wait_evictions_forgotten()


def test_member_gets_the_vip_only_with_all_commits(cluster: Galera):
    former, replicas = cluster.holder(), cluster.replicas()
    with ExitStack() as stack:
        for node in replicas:
            stack.enter_context(cluster.replay_paused(node))
        for _ in range(10):
            cluster.wait_written()
        former.power_off()
        commits = cluster.writers[0].commits()
        wait_for(lambda: {cluster.member(n)["state"] for n in replicas} == {"waiting"}, "the lag")
        assert not any(node.has_address(VIP) for node in replicas)
    assert not cluster.missing(cluster.holder(), commits)


def test_locked_successor_leaves_the_group_to_the_other_replica(cluster: Galera):
    cluster.wait_healthy()
    former = cluster.holder()
    plan = (cluster.agent_status(former) or {})["snapshot"]["plan"]
    with cluster.replay_paused(cluster.site[plan["groups"]["crm"]["successor"]["node"]]):
        former.power_off()
        cluster.assert_nothing_lost()


def test_replica_with_a_locked_table_does_not_stop_the_writer(cluster: Galera):
    holder, replica = cluster.holder(), cluster.replicas()[0]
    with cluster.session(replica) as cursor:
        cursor.execute("LOCK TABLES crm.ledger READ")
        cluster.sql(holder, *["UPDATE hamgr.heartbeat SET beats = beats + 1"] * 600)
        cluster.wait_written()
        with pytest.raises(pymysql.Error):
            cursor.execute("UNLOCK TABLES")


def test_commits_that_always_wait_for_a_slow_replica_are_reported(cluster: Galera):
    cluster.wait_healthy()
    holder, replica = cluster.holder(), cluster.replicas()[-1]
    server = replica.processes(cluster.server_pattern)

    def is_reported() -> bool:
        return WARNING in cluster.member(holder)["details"]

    def is_reported_after_pause() -> bool:
        # Imitate a CPU quota. Each commit waits, but too briefly for an eviction.
        replica.signal(server, signal.SIGSTOP)
        try:
            time.sleep(2.2)
            return is_reported()
        finally:
            replica.signal(server, signal.SIGCONT)

    wait_for(is_reported_after_pause, "the warning")
    wait_for(lambda: not is_reported(), "the end of the warning")
    assert cluster.holder() == holder


def test_switchover_needs_no_named_target(cluster: Galera):
    for _ in range(4):
        cluster.wait_healthy()
        former = cluster.holder()
        former.run("hamgr switchover crm --yes")
        assert cluster.holder() != former


def test_switchover_needs_no_free_connection(cluster: Galera):
    former, target = cluster.holder(), cluster.replicas()[0]
    with ExitStack() as stack:
        stack.enter_context(cluster.session(target))
        with pytest.raises(pymysql.Error, match="1040"):
            for _ in range(200):
                stack.enter_context(client(cluster, target.address))
        stack.enter_context(cluster.session(target))  # The one that is reserved for administrators
        wait_for(lambda: cluster.member(target)["details"].get("warning"), "the report")
        former.run(f"hamgr switchover crm --to {target} --yes")
        assert cluster.holder() == target


def test_changed_settings_and_tables_are_restored(cluster: Galera):
    holder, replica = cluster.holder(), cluster.replicas()[0]
    cluster.stop_writers()
    cluster.sql(replica, "SET GLOBAL read_only = OFF, GLOBAL innodb_flush_log_at_trx_commit = 2")
    values = "SELECT @@read_only, @@innodb_flush_log_at_trx_commit"
    wait_for(lambda: cluster.sql(replica, values) == [(1, 1)], "the settings")
    cluster.sql(holder, "DROP DATABASE hamgr")
    cluster.wait_healthy()
    cluster.start_writers()
    assert cluster.holder() == holder


def test_setting_that_a_failover_would_change_is_reported(cluster: Galera):
    replica = cluster.replicas()[0]
    cluster.sql(replica, "SET GLOBAL sql_mode = 'ANSI'")
    try:
        wait_for(lambda: "sql_mode" in replica.attempt("hamgr status -v").stdout, "the report")
    finally:
        cluster.sql(replica, "SET GLOBAL sql_mode = DEFAULT")


def test_parameter_that_would_prevent_the_next_start_is_refused(cluster: Galera):
    with pytest.raises(LabError, match="innodb-buffer-pool-size"):
        cluster.change("promotable =", 'parameters.innodb_buffer_pool_size = "1X"\npromotable =')


def test_rows_of_a_myisam_table_are_reported_and_kept_until_they_are_copied(cluster: Galera):
    former, (copied, other) = cluster.holder(), cluster.replicas()
    cluster.sql(
        former,
        "CREATE TABLE crm.notes (i int) ENGINE MyISAM",
        "SET @local = 1",
        "INSERT crm.notes VALUES (@local)",
    )
    assert "crm.notes" in former.attempt("hamgr doctor").stdout
    cluster.sql(former, "ALTER TABLE crm.notes ENGINE InnoDB")
    rows = "SELECT i FROM crm.notes"
    assert cluster.sql(copied, "SET wsrep_sync_wait = 1", rows) != [(1,)]
    wait_for(lambda: not cluster.member(former)["details"].get("warning"), "the conversion")
    wait_errant(cluster, copied)
    wait_for(lambda: "database reinit" in str(status(former)["problems"]), "the report")
    assert former.attempt(f"hamgr switchover crm --to {copied} --yes").returncode
    former.run(f"hamgr database reinit crm {copied} --yes")
    assert cluster.sql(copied, rows) == [(1,)] and cluster.member(other)["problem"]
    wait_for(lambda: not cluster.member(copied)["problem"], "the report to end")
    former.run(f"hamgr database reinit crm {other} --yes")
    cluster.wait_healthy()

    cluster.sql(former, "ALTER TABLE crm.notes ENGINE MyISAM")
    wait_errant(cluster, copied)
    cluster.sql(former, "DROP TABLE crm.notes")
    former.power_off()
    cluster.assert_nothing_lost()
    former.power_on()
    wait_errant(cluster, former)
    assert cluster.member(former)["state"] == "waiting"
    former.run(f"hamgr database reinit crm {former} --yes")
    cluster.site.each(lambda node: node.run(f"rm -r {cluster.data_volume}/.hamgr-kept-*"))
    cluster.wait_healthy()


def test_table_outside_the_data_directory_is_reported(cluster: Galera):
    holder = cluster.holder()
    cluster.site.each(lambda node: node.run("install -d -o mysql /srv/tables"))
    cluster.sql(holder, "CREATE TABLE crm.far (i int PRIMARY KEY) DATA DIRECTORY = '/srv/tables'")
    wait_for(lambda: "crm.far" in str(status(holder)["problems"]), "the report")
    cluster.sql(holder, "DROP TABLE crm.far")
    cluster.wait_healthy()


def test_schema_that_is_created_in_maintenance_becomes_synchronous(cluster: Galera):
    holder = cluster.holder()
    holder.run("hamgr maintenance on --yes")
    try:
        wait_for(lambda: "maintenance" in holder.attempt("hamgr status").stdout, "the maintenance")
        cluster.sql(holder, "CREATE DATABASE loaded", "CREATE TABLE loaded.t (i int PRIMARY KEY)")
        table = holder.file(f"{cluster.data_volume}/loaded/t.ibd")
        wait_for(lambda: is_synchronous(table), "the attribute")
        cluster.sql(holder, "DROP DATABASE loaded")
    finally:
        holder.run("hamgr maintenance off --yes")
    cluster.wait_healthy()


def test_system_table_without_files_is_reported_until_it_is_copied(cluster: Galera):
    holder, node = cluster.holder(), cluster.replicas()[0]
    holder.run(f"hamgr standby {node} --yes")
    wait_for(lambda: not node.processes(cluster.server_pattern), "the server to stop")
    node.run(f"rm {cluster.data_volume}/mysql/table_stats.MA?; hamgr resume {node} --yes")
    wait_for(lambda: "mysql.table_stats" in str(status(holder)["problems"]), "the report")
    holder.run(f"hamgr database reinit crm {node} --yes")
    assert not cluster.sql(node, "SELECT * FROM mysql.table_stats WHERE FALSE")
    node.run(f"rm -rf {cluster.data_volume}/.hamgr-kept-*")
    cluster.wait_healthy()


def test_doctor_names_unsafe_tables_and_accounts(cluster: Galera):
    holder = cluster.holder()
    cluster.sql(
        holder,
        "CREATE TABLE crm.without_key (i int)",
        "GRANT ALL ON *.* TO almighty IDENTIFIED BY 'secret'",
    )
    output = holder.attempt("hamgr doctor").stdout
    cluster.sql(holder, "DROP TABLE crm.without_key", "DROP USER almighty")
    assert all(name in output for name in ("crm.without_key", "almighty")), output
    assert "crm.ledger" not in output


def test_replication_port_tells_a_stranger_nothing(cluster: Galera):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with netns.entered(cluster.site.switch):
        plain = socket.create_connection((cluster.holder().address, 4567), 30)
    with context.wrap_socket(plain) as connection, suppress(ssl.SSLError, ConnectionError):
        assert not connection.recv(1)  # Galera greets a peer that it accepts.


def test_rolling_restart_restarts_every_server(cluster: Galera):
    cluster.wait_healthy()
    began = time.monotonic()
    cluster.nodes[0].run("hamgr group restart crm --database --yes")
    for node in cluster.nodes:
        [(_, uptime)] = cluster.sql(node, "SHOW STATUS LIKE 'uptime'")
        assert int(uptime) <= time.monotonic() - began + 1


def test_stopped_group_starts_again_without_a_copy(cluster: Galera):
    holder, copies = cluster.holder(), cluster.site.each(cluster.copies)
    holder.run("hamgr group stop crm --yes")
    running = [node for node in cluster.nodes if node.processes(cluster.server_pattern)]
    holder.run("hamgr group start crm --yes")
    cluster.wait_replicating()
    assert not running and cluster.site.each(cluster.copies) == copies


def test_only_member_keeps_serving_when_the_first_joiner_fails(cluster: Galera):
    holder, (joiner, other) = cluster.holder(), cluster.replicas()
    pids = holder.processes(cluster.server_pattern)
    try:
        for node in (joiner, other):
            holder.run(f"hamgr standby {node} --force --yes")
        joiner.run(f"rm -r {cluster.data_volume}/*; hamgr resume {joiner} --yes")
        wait_for(lambda: joiner.processes("^socat "), "the state transfer")
        wait_for(lambda: cluster.galera(holder, "cluster_size") == "2", "the joiner")
        joiner.signal(joiner.processes(cluster.server_pattern), signal.SIGKILL)
        wait_for(lambda: cluster.member(joiner)["state"] == "streaming", "the next attempt")
        assert holder.processes(cluster.server_pattern) == pids
    finally:
        holder.run(f"hamgr resume {other} --yes")


def test_dump_of_the_system_schemas_misleads_no_switchover_and_no_bootstrap(cluster: Galera):
    first, (second, absent) = cluster.holder(), cluster.replicas()
    first.run(f"hamgr standby {absent} --yes")
    wait_for(lambda: cluster.galera(first, "cluster_size") == "2", "the member to leave")
    first.run("mariadb-dump --single-transaction --databases hamgr mysql >/srv/dump.sql")
    first.run(f"hamgr resume {absent} --yes")
    cluster.wait_healthy()
    cluster.stop_writers()
    first.attempt("mariadb --force </srv/dump.sql")
    assert len(cluster.sql(first, "SELECT * FROM mysql.wsrep_cluster_members")) == 2
    cluster.wait_healthy()
    cluster.start_writers()
    for target in (absent, second):
        first.run(f"hamgr switchover crm --to {target} --yes")
        cluster.assert_nothing_lost()
    cluster.site.power_off()
    cluster.site.each(Node.power_on, [first, second])
    cluster.wait_for_operator(first, second)


def test_tables_of_a_new_schema_become_synchronous_on_all_members(cluster: Galera):
    holder = cluster.holder()
    cluster.sql(holder, "CREATE DATABASE fresh", "CREATE TABLE fresh.t (i int PRIMARY KEY)")
    names = ("ibdata1", "crm/ledger.ibd", "fresh/t.ibd")
    directories = [node.file(cluster.data_volume) for node in cluster.members]
    paths = [directory / name for directory in directories for name in names]
    wait_for(lambda: all(path.exists() and is_synchronous(path) for path in paths), "the attribute")
    cluster.sql(holder, "DROP DATABASE fresh")


def test_member_keeps_its_data_until_a_full_copy_is_complete(cluster: Galera):
    holder, node = cluster.holder(), cluster.replicas()[0]
    data = cluster.data_volume
    cluster.sql(holder, "INSERT INTO crm.ledger VALUES ('previous', 1)")
    cluster.assert_nothing_lost(node)
    node.run(f"hamgr standby {node} --yes")
    wait_for(lambda: not node.processes(cluster.server_pattern), "the server to stop")
    for _ in range(8):  # This exceeds the donors' caches.
        cluster.bulk_load(holder)
    filler = shutil.disk_usage(node.file(data)).free - (120 << 20)
    node.run(f"fallocate -l {filler} {data}/.hamgr-filler; hamgr resume {node} --yes")

    def is_refused() -> bool:
        problem = cluster.member(node).get("problem", "")
        with suppress(LabError):
            return "MB free" in problem and cluster.rows(node, "previous", 0) == {1}
        return False

    try:
        wait_for(is_refused, "the refusal, with the old data")
    finally:
        node.run(f"rm {data}/.hamgr-filler")
    wait_for(lambda: not node.file(f"{data}/crm").exists(), "the copy to delete the tables")
    node.flush()
    cluster.site.power_off()
    cluster.site.each(Node.power_on, cluster.others(holder))
    cluster.wait_for_operator(node)
    assert cluster.rows(node, "previous", 0) == {1}
    holder.power_on()
    cluster.wait_replicating()
    assert not node.file(f"{data}/.hamgr-previous").exists()


def wait_errant(cluster: Galera, node: Node) -> None:
    wait_for(lambda: "database reinit" in cluster.member(node).get("problem", ""), "the refusal")


def test_restart_waits_for_the_last_component_and_for_no_other_member(cluster: Galera):
    writer, (replica, early) = cluster.holder(), cluster.replicas()
    early.power_off()
    cluster.wait_written()
    cluster.site.power_off()
    cluster.site.each(Node.power_on, [early, replica])
    cluster.wait_for_operator(early, replica)
    assert not any(node.has_address(VIP) for node in cluster.nodes)
    early.power_off()
    writer.power_on()
    cluster.assert_nothing_lost()


def test_member_with_given_up_commits_keeps_them_and_stays_outside(cluster: Galera):
    writer, replicas = cluster.holder(), cluster.replicas()
    cluster.stop_writers()
    for node in replicas:
        node.run("systemctl stop hamgr")
    wait_for(lambda: cluster.galera(writer, "cluster_size") == "1", "the replicas to leave")
    cluster.sql(writer, "INSERT INTO crm.ledger VALUES ('given up', 1)")
    end = int(cluster.galera(writer, "last_committed"))
    writer.power_off()
    cluster.site.each(lambda node: node.run("systemctl start hamgr"), replicas)
    cluster.wait_for_operator(*replicas)
    newest = cluster.summary(replicas[0])["newest"]
    replicas[0].run(f"hamgr database accept-loss crm {newest} --yes")
    cluster.start_writers()
    # Galera alone would admit the former writer once the cluster has passed its position.
    cluster.sql(cluster.holder(), *["UPDATE hamgr.heartbeat SET beats = beats + 1"] * end)
    writer.power_on()
    wait_errant(cluster, writer)
    assert cluster.rows(writer, "given up", 0) == {1}
    writer.run("mariadb-dump --databases crm hamgr")
    writer.run(f"hamgr database reinit crm {writer} --yes")
    assert not cluster.rows(writer, "given up", 0)
    assert any(writer.file(cluster.data_volume).glob(".hamgr-kept-*/crm/ledger.ibd"))


def test_operator_continues_without_a_member_that_cannot_recover_from_a_power_cut(cluster: Galera):
    holder, (intact, damaged) = cluster.holder(), cluster.replicas()
    cluster.site.power_off()
    with (damaged.disks[cluster.data_volume].path / "ib_logfile0").open("r+b") as log:
        log.write(b"damaged!" * 2048)
    cluster.site.each(Node.power_on)
    cluster.wait_for_operator(holder, intact)
    wait_for(lambda: "InnoDB" in cluster.member(damaged).get("problem", ""), "the cause")
    assert not any(node.has_address(VIP) for node in cluster.nodes)
    newest = wait_for(lambda: cluster.summary(holder).get("newest"), "the newest member")
    # The command is refused while the damaged member tries another start.
    accept = f"hamgr database accept-loss crm {newest} --yes"
    wait_for(lambda: not holder.attempt(accept).returncode, "the command to be accepted")
    cluster.assert_nothing_lost()
    holder.run(f"hamgr database reinit crm {damaged} --yes")
    cluster.assert_recovered()


def test_changes_of_a_standalone_server_are_noticed_and_a_copy_survives_power_cuts(cluster: Galera):
    node = cluster.replicas()[0]
    node.run("systemctl stop hamgr; systemctl unmask mariadb; systemctl start mariadb")
    cluster.sql(node, "INSERT INTO crm.ledger VALUES ('standalone', 1)")
    node.run("systemctl mask --now mariadb; sync -f /etc; systemctl start hamgr")
    wait_errant(cluster, node)
    node.attempt(f"hamgr database reinit crm {node} --yes --timeout 1")
    wait_for(lambda: " MB" in cluster.member(node)["problem"], "the progress of the copy")
    node.flush()
    node.power_off()
    node.power_on()
    cluster.wait_replicating()
    copies = cluster.copies(node)
    node.power_off()
    node.power_on()
    cluster.wait_replicating()
    assert cluster.copies(node) == copies
