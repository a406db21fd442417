"""Servers that fail new sessions, and trouble of hamgr's own processes (rules 12.23 and 12.24)."""

import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from tests.integration.host.example_crm import ExampleCrm
from tests.integration.install.cluster import status
from tests.integration.install.nodes import Node, wait_for
from tests.integration.mariadb.cluster import Galera
from tests.integration.operations.cluster import OperatedCluster
from tests.lab.spec import LabError
from tests.soak.database import GROUP, Database
from tests.soak.faults import WORKERS, removed_shared_memory

pytestmark = pytest.mark.nightly

RUNNERS = r"process/runner\.py "
SERVERS = r"/bin/postgres -D |^\S*/(mariadbd|pgbouncer|haproxy) "


def servers(node: Node) -> set[int]:
    """Return the servers' processes. A new backend briefly has its server's command line."""
    first = set(node.processes(SERVERS))
    time.sleep(0.3)
    return first.intersection(node.processes(SERVERS))


def reports(cluster: Database, node: Node, text: str) -> bool:
    details = (cluster.agent_status(node) or {}).get("service_details", {})
    return text in str(details)


@contextmanager
def undisturbed(cluster: Database) -> Iterator[Node]:
    """Yield the holder. No server may restart, and no service may fail or move."""
    holder, before = cluster.holder(), cluster.site.each(servers)
    yield holder
    cluster.wait_healthy()
    assert (cluster.holder(), cluster.site.each(servers)) == (holder, before)


def replace_workers(cluster: Database) -> None:
    """Kill the workers of all nodes, and then freeze their replacements and kill the runners."""
    with undisturbed(cluster):
        for pattern, number in ((WORKERS, signal.SIGKILL), (WORKERS, signal.SIGSTOP)):
            old = {node: node.processes(pattern) for node in cluster.nodes}
            for node, pids in old.items():
                node.signal(pids, number)
            if number is signal.SIGSTOP:
                cluster.nodes[0].signal(cluster.nodes[0].processes(RUNNERS), signal.SIGSTOP)
                cluster.nodes[1].signal(cluster.nodes[1].processes(RUNNERS), signal.SIGKILL)
            for node, pids in old.items():
                wait_for(lambda: {*pids}.isdisjoint(node.processes(WORKERS)), "their end")  # noqa: B023
                wait_for(lambda: cluster.member(node).get("state"), "a new worker")  # noqa: B023
        cluster.nodes[0].signal(cluster.nodes[0].processes(RUNNERS), signal.SIGCONT)


def test_workers_of_postgresql_and_the_proxies_are_replaced(crm: ExampleCrm):
    client = crm.write()
    replace_workers(crm)
    crm.assert_nothing_lost(client)
    client.stop()


def test_workers_of_mariadb_are_replaced(mariadb: Galera):
    replace_workers(mariadb)


def test_primary_works_and_can_be_moved_while_its_worker_cannot_start(postgresql: OperatedCluster):
    old, client = postgresql.holder(), postgresql.write()
    before = servers(old)
    files = old.run("find /usr/lib/hamgr -path '*/databases/postgresql/worker.py'").split()
    try:
        old.run("; ".join(f"mv {file} {file}.away" for file in files))
        old.signal(old.processes("PostgresqlHandler"), signal.SIGKILL)
        wait_for(lambda: reports(postgresql, old, "ModuleNotFoundError"), "the report")
        time.sleep(5)  # Several monitors run meanwhile.
        postgresql.wait_written(client)
        assert (postgresql.holder(), servers(old)) == (old, before)
        old.run(f"hamgr switchover {GROUP} --yes")
    finally:
        old.run("; ".join(f"mv {file}.away {file}" for file in files))
    assert postgresql.holder() != old
    postgresql.assert_nothing_lost(client)
    client.stop()


def test_servers_without_shared_memory_or_socket_are_restarted(postgresql: OperatedCluster):
    old, client = postgresql.holder(), postgresql.write()
    replica = postgresql.others(old)[0]
    before = {node: servers(node) for node in (old, replica)}
    removed_shared_memory(postgresql, old)
    replica.run("rm /run/postgresql/.s.PGSQL.5432")
    for node, pids in before.items():
        wait_for(lambda: servers(node) != pids, f"a restart on {node}")  # noqa: B023
    # The third member may lack commits, so the primary can return to its node. Alone, it moves.
    postgresql.wait_written(client)
    old.run("hamgr clear --yes")
    postgresql.wait_healthy()
    old = postgresql.holder()
    removed_shared_memory(postgresql, old)
    postgresql.holder(other_than=old)
    postgresql.assert_nothing_lost(client)
    client.stop()


def test_primary_without_connections_is_reported_and_moves_on_request(postgresql: OperatedCluster):
    old, client = postgresql.holder(), postgresql.write()
    postgresql.wait_written(client)
    # Sessions of the superuser also take the reserved connections. They end with the demotion.
    before, session = servers(old), "psql -c 'SELECT pg_sleep(600)'"
    old.run(f'systemd-run --uid=postgres sh -c "seq 150 | xargs -P0 -I@ {session}"')
    wait_for(lambda: reports(postgresql, old, "all connections are in use"), "the report")
    time.sleep(12)  # A fault of the server would fail the monitor in this time.
    assert (postgresql.holder(), servers(old)) == (old, before)
    old.run(f"hamgr switchover {GROUP} --yes")
    assert postgresql.holder() != old
    postgresql.assert_nothing_lost(client)
    client.stop()


def test_status_names_the_schema_change_of_postgresql(postgresql: OperatedCluster):
    primary = postgresql.holder()
    postgresql.sql(primary, "CREATE TABLE IF NOT EXISTS wide AS SELECT 1 AS i")
    change = "ALTER TABLE wide ALTER i TYPE int USING length(pg_sleep(20)::text)"
    with ThreadPoolExecutor() as pool:
        changing = pool.submit(postgresql.sql, primary, change)
        while not changing.done() and not reports(postgresql, primary, "ALTER TABLE wide"):
            pool.submit(postgresql.sql, primary, "TABLE wide")
            time.sleep(2)
        assert not changing.done()
        postgresql.sql(
            primary,
            "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        )


def test_status_names_the_schema_change_of_mariadb(mariadb: Galera):
    with undisturbed(mariadb) as writer, ThreadPoolExecutor() as pool:
        mariadb.sql(
            writer,
            "CREATE DATABASE IF NOT EXISTS wide",
            "CREATE OR REPLACE TABLE wide.t (i int PRIMARY KEY)",
        )
        # A schema change waits for a backup's lock, and all commits wait for the schema change.
        with mariadb.session(writer) as backup:
            backup.execute("BACKUP LOCK wide.t")
            changing = pool.submit(mariadb.sql, writer, "ALTER TABLE wide.t ADD j int")
            wait_for(
                lambda: changing.done() or reports(mariadb, writer, "ALTER TABLE wide.t"),
                "the report",
            )
            assert not changing.done(), changing.result()
            assert "ALTER TABLE wide.t" in str(status(mariadb.others(writer)[0])["problems"])
        changing.result()


def test_mariadb_servers_without_a_socket_are_restarted_in_turn(mariadb: Galera):
    nodes = [mariadb.holder(), mariadb.replicas()[0]]
    for node in nodes:
        node.run("rm /run/mysqld/mysqld.sock")

    def answers(node: Node) -> bool:
        states = [mariadb.member(each).get("state") for each in mariadb.nodes]
        assert sum(state in ("primary", "streaming") for state in states) >= 2
        with suppress(LabError):
            return mariadb.galera(node, "ready") == "ON"
        return False

    wait_for(lambda: all(map(answers, nodes)), "the restarts", 600)


def test_node_whose_pooler_cannot_reach_the_database_leaves_the_pool(crm: ExampleCrm):
    table = "inet unreachable"
    script = (
        f"add table {table}; add chain {table} out {{ type filter hook output priority 0; }}; "
        f"add rule {table} out tcp dport 5432 tcp flags == syn reject with tcp reset"
    )

    def cut(*nodes: Node) -> None:
        """Refuse new connections and end those of the poolers. Replication continues."""
        crm.site.each(lambda node: node.run(f"nft '{script}'"), nodes)
        crm.sql(
            crm.holder(),
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'crm'",
        )

    def wait_pool(*nodes: Node) -> None:
        def pool() -> set[str]:
            details = (crm.agent_status(crm.nodes[0]) or {})["service_details"]["lb"]["tryton"]
            return {each["name"] for each in details["backends"] if each["state"] == "up"}

        wait_for(lambda: pool() == {node.name for node in nodes}, f"the pool {nodes}")

    try:
        cut(crm.nodes[2])
        wait_pool(*crm.nodes[:2])
        cut(*crm.nodes[:2])
        wait_pool(*crm.nodes)
    finally:
        crm.site.each(lambda node: node.attempt(f"nft delete table {table}"))


def test_pooler_and_proxy_that_fail_new_sessions_are_restarted(crm: ExampleCrm):
    node = crm.nodes[2]
    # The instances that Debian's packages have started run too.
    pooler, proxy = (node.processes(rf"^\S*/{n} .*/run/hamgr/") for n in ("pgbouncer", "haproxy"))
    assert pooler and proxy
    node.run("find /run/hamgr -name .s.PGSQL.6432 -delete")
    node.signal(proxy, signal.SIGTTOU)  # HAProxy stops listening, but answers on its socket.
    wait_for(lambda: {*pooler, *proxy}.isdisjoint(node.processes(".")), "the restarts")


def test_frozen_web_process_is_replaced(postgresql: OperatedCluster):
    node = postgresql.nodes[0]
    [old] = node.processes(r"hamgr web$|hamgr web ")
    node.signal([old], signal.SIGSTOP)
    wait_for(lambda: old not in node.processes("."), "the end of the process")
