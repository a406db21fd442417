"""Tests that a primary survives an interruption of the network, and serves nobody meanwhile."""

import logging
import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from select import select
from typing import Any

import psycopg
import pytest

from hamgr.lab import network
from hamgr.lab.netns import entered
from hamgr.lab.spec import CLIENT, VIP, Faults, address, namespace
from hamgr.model.types import SECOND
from tests.integration.postgresql.cluster import Cluster, running_cluster
from tests.integration.postgresql.writer import DATABASE, PASSWORD, USER

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
log = logging.getLogger(__name__)


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with running_cluster("pgi", interval_ms=100) as cluster:
        cluster.write()
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Iterator[Cluster]:
    with shared.checked():
        yield shared


def connect(cluster: Cluster, host: str, server: str) -> "closing[psycopg.Connection[Any]]":
    conninfo = f"host={server} user={USER} password={PASSWORD} dbname={DATABASE} connect_timeout=20"
    with entered(namespace(cluster.lab.spec.name, host)):
        return closing(psycopg.connect(conninfo, autocommit=True))


def accepts_connections(cluster: Cluster, node: str) -> bool:
    try:
        with entered(namespace(cluster.lab.spec.name, node)):
            socket.create_connection(("127.0.0.1", 5432), 0.3).close()
    except OSError:
        return False
    return True


def isolate_primary(cluster: Cluster) -> str:
    """Isolate the primary, wait until it is suspended, and return its node."""
    old = cluster.primary()
    cluster.lab.isolate(old)
    cluster.wait(lambda: cluster.member(old).get("problem"), "the suspension")
    assert not accepts_connections(cluster, old)
    return old


@pytest.mark.parametrize(
    "seconds", [pytest.param(0.5, marks=pytest.mark.affected("driver:postgresql")), 3]
)
def test_sessions_survive_an_interruption_of_the_network(cluster: Cluster, seconds: float) -> None:
    primary, spec, writer = cluster.primary(), cluster.lab.spec, cluster.writers[0]
    before = cluster.postmaster(primary), writer.commits()[-1].timeline
    with (
        connect(cluster, CLIENT, VIP) as by_vip,
        connect(cluster, CLIENT, address(primary, 1)) as direct,
    ):
        network.apply(spec, Faults(outbound_dropped=spec.hosts))
        time.sleep(seconds)
        network.apply(spec, Faults())
        returned = time.monotonic_ns()
        cluster.wait_writing(writer)
        first = next(commit for commit in writer.commits() if commit.sent > returned)
        log.info("writes resumed after %.3f s", (first.acknowledged - returned) / SECOND)
        cluster.wait_replicating()
        for session in (by_vip, direct):
            session.execute("INSERT INTO ledger VALUES ('idle', pg_backend_pid())")
    assert (cluster.postmaster(primary), writer.commits()[-1].timeline) == before


def test_isolated_primary_serves_no_stale_read_and_rejoins(cluster: Cluster) -> None:
    old = cluster.primary()
    with connect(cluster, old, address(old, 1)) as session:
        isolate_primary(cluster)
        cluster.wait_writing(cluster.writers[0])
        session.pgconn.send_query(b"SELECT count(*) FROM ledger")
        # The hold ends when the server has stopped, and the client then gets an error.
        cluster.wait(lambda: select([session], [], [], 0)[0], "the end of the session")
        result = session.pgconn.get_result()
        assert result is not None and result.status == psycopg.pq.ExecStatus.FATAL_ERROR
    cluster.heal()
    cluster.wait_replicating()
    with connect(cluster, CLIENT, address(old, 1)) as session:
        assert session.execute("SELECT pg_is_in_recovery()").fetchone() == (True,)


def test_agent_stops_a_suspended_primary_whose_worker_hangs(cluster: Cluster) -> None:
    postmaster = cluster.postmaster(cluster.primary())
    old = isolate_primary(cluster)
    os.kill(cluster.worker(old), signal.SIGSTOP)
    cluster.wait(lambda: accepts_connections(cluster, old), "the end of the hold")
    assert cluster.postmaster(old) != postmaster


def test_primary_with_a_client_on_the_unix_socket_is_stopped(cluster: Cluster) -> None:
    old = cluster.primary()
    cluster.sql(old, "CREATE ROLE root LOGIN")
    sockets = os.open(cluster.path(old, "/run/postgresql"), os.O_PATH)
    conninfo = f"host=/proc/self/fd/{sockets} user=root dbname={DATABASE}"
    with closing(psycopg.connect(conninfo, autocommit=True)) as session:
        os.close(sockets)
        cluster.lab.isolate(old)
        with pytest.raises(psycopg.OperationalError):
            session.execute("SELECT pg_sleep(8)")


def test_kernel_ends_the_hold_of_a_frozen_agent(cluster: Cluster) -> None:
    old = isolate_primary(cluster)
    cluster.lab.freeze(old)

    def is_held() -> bool:
        command = ["nft", "list", "set", "inet", "hamgr_hold_5432", "held"]
        return "expires" in cluster.lab.output(old, command)

    assert is_held()
    cluster.wait(lambda: not is_held(), "the end of the hold")
