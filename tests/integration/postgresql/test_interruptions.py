"""Tests that a primary survives an interruption of the network, and serves nobody meanwhile."""

import os
import signal
import socket
import time
from contextlib import closing, suppress
from itertools import permutations
from select import select

import psycopg
import pytest

from tests.integration.install.cluster import VIP
from tests.integration.install.nodes import CLIENT, Node, wait_for
from tests.integration.postgresql.pooled import Pooled
from tests.integration.postgresql.writer import DATABASE
from tests.lab.netns import entered
from tests.soak.run import Run
from tests.support.limitations import expect, known_limitation

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]


@pytest.fixture
def database(run):
    return run.database


def accepts_connections(node: Node) -> bool:
    try:
        with entered(node.namespace):
            socket.create_connection(("127.0.0.1", 5432), 0.3).close()
    except OSError:
        return False
    return True


def isolate(database: Pooled, *nodes: Node) -> None:
    """Drop all frames from and to these nodes."""
    names = {node.name for node in nodes}
    pairs = permutations([CLIENT, *(node.name for node in database.nodes)], 2)
    database.site.block(pair for pair in pairs if names.intersection(pair))


def isolate_primary(database: Pooled) -> Node:
    """Isolate the primary, wait until it is suspended, and return its node."""
    old = database.holder()
    isolate(database, old)
    wait_for(lambda: database.member(old).get("problem"), "the suspension")
    assert not accepts_connections(old)
    return old


def server_and_timeline(run: Run, database: Pooled, node: Node) -> tuple[list[str], int]:
    started = database.sql(node, "SELECT pg_postmaster_start_time()")
    return started, max(c.timeline for c in run.commits())


@pytest.mark.parametrize(
    "suspended_s", [pytest.param(0.5, marks=pytest.mark.affected("driver:postgresql")), 3]
)
def test_sessions_survive_an_interruption_of_the_network(run, database, suspended_s):
    primary = database.holder()
    before = server_and_timeline(run, database, primary)
    with database.session(VIP) as by_vip, database.session(primary.address) as direct:
        isolate(database, *database.nodes)
        wait_for(lambda: not primary.has_address(VIP), "the end of the lease")
        time.sleep(suspended_s)
        database.site.partition()
        run.recover()
        for session in (by_vip, direct):
            session.execute("INSERT INTO ledger VALUES ('idle', pg_backend_pid())")
    assert server_and_timeline(run, database, primary) == before


@known_limitation("L41")
def test_sessions_survive_an_interruption_that_zookeeper_outlasts(run, database):
    primary = database.holder()
    servers = {node: node.processes("QuorumPeerMain") for node in database.nodes}
    assert all(servers.values())
    with database.session(primary.address) as session:
        for node, pids in servers.items():
            node.signal(pids, signal.SIGSTOP)
        try:
            isolate(database, *database.nodes)
            wait_for(lambda: not primary.has_address(VIP), "the end of the lease")
            database.site.partition()
            wait_for(lambda: accepts_connections(primary), "the end of the hold")
        finally:
            for node, pids in servers.items():
                node.signal(pids, signal.SIGCONT)
        run.recover()
        with suppress(psycopg.OperationalError):
            session.execute("SELECT 1")
        expect(not session.closed, "the primary resumes without ZooKeeper")


def test_isolated_primary_serves_no_stale_read_and_rejoins(run, database):
    old = database.holder()
    with database.session(old.address, on=old) as session:
        isolate_primary(database)
        database.wait_written(writer := database.write())
        writer.stop()
        session.pgconn.send_query(b"SELECT count(*) FROM ledger")
        # The hold ends when the server has stopped, and the client then gets an error.
        wait_for(lambda: select([session], [], [], 0)[0], "the end of the session")
        result = session.pgconn.get_result()
        assert result is not None and result.status == psycopg.pq.ExecStatus.FATAL_ERROR
    database.site.partition()
    run.recover()
    with database.session(old.address) as session:
        assert session.execute("SELECT pg_is_in_recovery()").fetchone() == (True,)


def test_agent_stops_a_suspended_primary_whose_worker_hangs(database):
    # A new backend briefly has its server's command line, so there can be several matches.
    before = set(database.holder().processes(database.server_pattern))
    old = isolate_primary(database)
    workers = old.processes("PostgresqlHandler")
    assert workers
    old.signal(workers, signal.SIGSTOP)
    wait_for(lambda: accepts_connections(old), "the end of the hold")
    assert before and before.isdisjoint(old.processes(database.server_pattern))


def test_primary_with_a_client_on_the_unix_socket_is_stopped(database):
    old = database.holder()
    database.sql(old, "CREATE ROLE root LOGIN")
    sockets = os.open(old.run_directory / "postgresql", os.O_PATH)
    conninfo = f"host=/proc/self/fd/{sockets} user=root dbname={DATABASE}"
    with closing(psycopg.connect(conninfo, autocommit=True)) as session:
        os.close(sockets)
        isolate(database, old)
        with pytest.raises(psycopg.OperationalError):
            session.execute("SELECT pg_sleep(9)")  # A suspension would last longer.


def test_kernel_ends_the_hold_of_a_frozen_agent(database):
    old = isolate_primary(database)
    old.freeze()

    def is_held() -> bool:
        return "expires" in old.run("nft list set inet hamgr_hold_5432 held")

    assert is_held()
    wait_for(lambda: not is_held(), "the end of the hold")
