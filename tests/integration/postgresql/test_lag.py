"""Tests failovers while replay is slow, and while clients have used up the servers' resources."""

import logging
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest

from hamgr.drivers.units.processes import members, send_signal
from hamgr.engine.deadlines import GRACE
from hamgr.model.types import SECOND
from tests.integration.postgresql.cluster import SMALL, Cluster, example, running_cluster
from tests.lab.spec import address

log = logging.getLogger(__name__)
pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
PROMOTE_TIMEOUT_S = 6
WATCH_S = 4 * (PROMOTE_TIMEOUT_S + GRACE / SECOND)
"""Several times the engine's limit for an action without progress (rule 27.1)."""
KEYS = f'{SMALL}promote_timeout = "{PROMOTE_TIMEOUT_S}s"\n'


def startup_processes(cluster: Cluster, node: str) -> list[int]:
    with suppress(OSError, StopIteration):
        pids = members(cluster.server_cgroup(node))
        return [pid for pid in pids if ": startup" in Path(f"/proc/{pid}/cmdline").read_text()]
    return []


@contextmanager
def slow_replay(cluster: Cluster, *nodes: str, running_s: float = 0.002) -> Iterator[None]:
    """Let the startup processes run only for `running_s` in each quarter of a second."""
    done, stopped = threading.Event(), set()

    def throttle() -> None:
        while not done.is_set():
            pids = [pid for node in nodes for pid in startup_processes(cluster, node)]
            stopped.update(pids)
            if running_s:
                send_signal(pids, signal.SIGCONT)
                time.sleep(running_s)
            send_signal(pids, signal.SIGSTOP)
            done.wait(0.25 if len(pids) == len(nodes) else 0.03)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        for node in nodes:
            send_signal(stopped & {*members(cluster.server_cgroup(node))}, signal.SIGCONT)


def load(cluster: Cluster, rows: int) -> None:
    """Write about 64 bytes of WAL for each row."""
    create = f"CREATE TABLE bulk AS SELECT generate_series(1, {rows})"
    cluster.sql(cluster.primary(), create, "DROP TABLE bulk")


def connect(cluster: Cluster, node: str, **options: Any) -> psycopg.Connection[Any]:
    """Connect as the superuser `root`."""
    sockets = str(cluster.path(node, "/run/postgresql"))
    return psycopg.connect(host=sockets, user="root", dbname="postgres", autocommit=True, **options)


def fail_over(cluster: Cluster) -> str:
    """Cut the primary's power, and return the node on which the writes have resumed."""
    old, began = cluster.primary(), time.monotonic_ns()
    cluster.wait_writing(cluster.writers[0])
    cluster.lab.crash(old)
    cluster.wait_writing(cluster.writers[0])
    log.info("the failover took %.3f s", cluster.writers[0].longest_gap_s(began))
    return cluster.primary(other_than=old)


def watch_replay(cluster: Cluster, node: str, postmaster: int) -> None:
    """Assert that a promotion lasts for WATCH_S without a restart or advice to lose data."""
    cluster.wait(lambda: cluster.member(node).get("state") == "promoting", "the promotion")
    left = cluster.wait(lambda: cluster.member(node)["backlog"], "the WAL left")
    until = time.monotonic() + WATCH_S
    while time.monotonic() < until:
        assert not cluster.summary(node)["obstacle"], cluster.dump()
        assert cluster.postmaster(node) == postmaster, cluster.dump()
        time.sleep(0.2)
    assert 0 < cluster.member(node)["backlog"] < left, cluster.dump()


class TestThreeMembers:
    @pytest.fixture(scope="class")
    @classmethod
    def cluster(cls) -> Iterator[Cluster]:
        with running_cluster("pgl", example(KEYS)) as cluster:
            cluster.sql(cluster.primary(), "CREATE ROLE root LOGIN SUPERUSER")
            cluster.write()
            yield cluster

    def test_current_replica_takes_over_from_a_lagging_successor(self, cluster: Cluster) -> None:
        slow = cluster.wait(cluster.successor, "a successor")
        [current] = {*cluster.replicas()} - {slow}
        with cluster.checked(), slow_replay(cluster, slow):
            load(cluster, 3_300_000)
            cluster.wait(lambda: cluster.successor() == current, "another successor")
            cluster.wait(lambda: cluster.status(current)["health"] == "degraded", "degraded")
            assert fail_over(cluster) == current
            assert cluster.member(slow)["backlog"]

    def test_replica_that_does_not_replay_supplies_its_wal(self, cluster: Cluster) -> None:
        current = cluster.wait(cluster.successor, "a successor")
        [slow] = {*cluster.replicas()} - {current}
        with cluster.checked(), slow_replay(cluster, slow, running_s=0):
            load(cluster, 100_000)
            old, postmaster = cluster.primary(), cluster.postmaster(slow)
            for pid in members(cluster.server_cgroup(old)):
                with suppress(OSError):
                    title = Path(f"/proc/{pid}/cmdline").read_text()
                    if "walsender" in title and f"{address(current, 1)}(" in title:
                        send_signal([pid], signal.SIGSTOP)
            assert fail_over(cluster) == current
            assert cluster.postmaster(slow) == postmaster

    def test_clients_cannot_use_up_what_a_failover_needs(self, cluster: Cluster) -> None:
        old, replicas = cluster.primary(), cluster.replicas()
        with cluster.checked(), ExitStack() as stack:
            for node in replicas:
                locker = stack.enter_context(closing(connect(cluster, node)))
                for options in ({"replication": "database"}, {}):
                    with pytest.raises(psycopg.OperationalError):
                        for _ in range(200):
                            stack.enter_context(closing(connect(cluster, node, **options)))
                with pytest.raises(psycopg.errors.OutOfMemory):
                    locker.execute(b"SELECT pg_advisory_lock(generate_series(1, 1000000))")
            cluster.lab.crash(old)
            [other] = {*replicas} - {cluster.primary(other_than=old)}
            cluster.wait(lambda: cluster.member(other).get("state") == "streaming", "streaming")

    def test_queries_that_block_the_replay_are_ended(self, cluster: Cluster) -> None:
        old = cluster.primary()
        cluster.sql(old, "CREATE TABLE report ()")
        with cluster.checked(), ExitStack() as stack:
            for node in cluster.replicas():
                cluster.wait(partial(cluster.sql, node, r"\dt report"), "the table")
                reader = stack.enter_context(closing(connect(cluster, node)))
                reader.execute(b"BEGIN; SELECT FROM report")
            cluster.sql(old, "DROP TABLE report")
            fail_over(cluster)

    def test_cold_start_does_not_wait_for_slow_replicas(self, cluster: Cluster) -> None:
        old, replicas = cluster.primary(), cluster.replicas()
        with cluster.checked(), slow_replay(cluster, *replicas, running_s=0.005):
            load(cluster, 3_000_000)
            crashed = cluster.lab.crash(*cluster.nodes)
            cluster.boot()

            def is_writing() -> bool:
                summary = cluster.summary(old)
                is_complete = all(each["state"] for each in summary["members"])
                assert not (is_complete and summary["obstacle"]), cluster.dump()
                return cluster.writers[0].has_written_since(crashed)

            cluster.wait(is_writing, "an acknowledged write")
            assert cluster.primary() == old, cluster.dump()
            assert all(cluster.member(node)["state"] != "streaming" for node in replicas)


def test_promotion_of_the_only_replica_lasts_as_long_as_its_replay() -> None:
    with running_cluster("pgm", example(KEYS, nodes=("n1", "n2")), witnesses=1) as cluster:
        writer, old, [replica] = cluster.write(), cluster.primary(), cluster.replicas()
        cluster.wait_writing(writer)
        postmaster = cluster.postmaster(replica)
        with slow_replay(cluster, replica):
            load(cluster, 3_000_000)
            cluster.lab.crash(old)
            watch_replay(cluster, replica, postmaster)
        cluster.wait_writing(writer)
        assert cluster.primary(other_than=old) == replica
        assert cluster.postmaster(replica) == postmaster, cluster.dump()
        cluster.assert_nothing_lost()
