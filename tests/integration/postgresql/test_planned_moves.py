"""A planned move waits for its target while the primary serves, or does not happen."""

import json
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import psycopg
import pytest

from hamgr.drivers.units.processes import members
from tests.integration.postgresql.cluster import GROUP, SMALL, Cluster, example, running_cluster
from tests.integration.postgresql.writer import DATABASE, PASSWORD, USER
from tests.lab import netns
from tests.lab.node import AGENT

pytestmark = pytest.mark.nightly


STARTED = "SELECT pg_postmaster_start_time(), pg_is_in_recovery()"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    keys = SMALL.replace(" }", ', wal_level = "logical" }') + 'prepare_timeout = "10s"\n'
    with running_cluster("planned", example(keys)) as running:
        running.write(per_second=10)
        yield running


def signal_process(cluster: Cluster, node: str, title: str, number: int) -> None:
    """Send a signal to one process of a server, if it exists."""
    for pid in members(cluster.server_cgroup(node)):
        with suppress(OSError):
            if title in Path(f"/proc/{pid}/cmdline").read_text():
                os.kill(pid, number)


@contextmanager
def lagging(cluster: Cluster, *nodes: str) -> Iterator[None]:
    """Stop the replay on replicas, which continue to receive WAL, and write some megabytes."""
    with ExitStack() as stack:
        for node in nodes:
            signal_process(cluster, node, "startup", signal.SIGSTOP)
            stack.callback(signal_process, cluster, node, "startup", signal.SIGCONT)
        load = "CREATE TABLE bulk AS SELECT generate_series(1, 100000)"
        cluster.sql(cluster.primary(), load, "DROP TABLE bulk")
        cluster.wait(
            lambda: all(cluster.member(a, b).get("problem") for a in nodes for b in nodes),
            "the lag to be reported",
        )
        cluster.wait(cluster.successor, "a successor")
        yield


def preparations(cluster: Cluster, node: str) -> int:
    return cluster.lab.nodes[node].log(AGENT).read_text().count("preparing service")


@contextmanager
def switching_over(cluster: Cluster, target: str) -> Iterator[None]:
    """Run the block while the primary prepares for a switchover."""
    primary = cluster.primary()
    before = preparations(cluster, primary)
    arguments = (target, "switchover", GROUP, "--to", target, "--yes")
    command = threading.Thread(target=cluster.lab.hamgr, args=arguments)
    command.start()
    cluster.wait(lambda: preparations(cluster, primary) > before, "the preparation")
    yield
    command.join()


@pytest.mark.parametrize("count", [1, 2])
def test_switchover_to_a_lagging_replica_is_refused(cluster: Cluster, count: int) -> None:
    """A single lagging replica is ineligible. If both lag, the primary waits and then refuses."""
    primary, target = cluster.primary(), cluster.replicas()[0]
    started = cluster.sql(primary, STARTED)
    with cluster.checked(), lagging(cluster, *cluster.replicas()[:count]):
        result = cluster.lab.hamgr(target, "switchover", GROUP, "--to", target, "--yes", "--json")
        assert result.returncode == 1, result.stdout
        reason = json.loads(result.stdout)["reason"]
        assert target in reason and "replay" in reason
        cluster.wait_writing(cluster.writers[0])
    assert cluster.sql(primary, STARTED) == started


def test_switchover_waits_for_the_replay_while_the_primary_serves(cluster: Cluster) -> None:
    primary = cluster.primary()
    checkpoints = cluster.server_log(primary).count("immediate force wait")
    with cluster.checked(), lagging(cluster, *cluster.replicas()):
        target = cluster.wait(cluster.successor, "a successor")
        with switching_over(cluster, target):
            cluster.wait_writing(cluster.writers[0])
            signal_process(cluster, target, "startup", signal.SIGCONT)
    assert cluster.primary() == target, cluster.dump()
    assert cluster.server_log(primary).count("immediate force wait") > checkpoints


@pytest.mark.parametrize("unread_mb", [0, 20])
def test_stalled_logical_client_does_not_block_a_shutdown(cluster: Cluster, unread_mb: int) -> None:
    """The client confirms nothing. With unread data, its WAL sender also blocks in a write."""
    primary = cluster.primary()
    cluster.sql(primary, f"ALTER ROLE {USER} REPLICATION")
    with netns.entered(cluster.lab.nodes[primary].namespace):
        client = psycopg.connect(
            f"host=127.0.0.1 user={USER} password={PASSWORD} dbname={DATABASE} "
            "replication=database options=-cwal_sender_timeout=0"
        )
    with closing(client), cluster.checked():
        send = client.pgconn.exec_
        send(b"DROP PUBLICATION IF EXISTS changes; CREATE PUBLICATION changes")
        send(b"CREATE_REPLICATION_SLOT stalled TEMPORARY LOGICAL pgoutput")
        send(b"SELECT pg_logical_emit_message(true, 'test', repeat('x', %d))" % (unread_mb << 20))
        result = send(
            b"START_REPLICATION SLOT stalled LOGICAL 0/0 "
            b"(proto_version '1', publication_names 'changes', messages 'on')"
        )
        assert result.status == psycopg.pq.ExecStatus.COPY_BOTH, result.error_message
        checkpoints = cluster.server_log(primary).count("checkpoint starting: shutdown")
        cluster.lab.hamgr(primary, "switchover", GROUP, "--yes")
        cluster.primary(other_than=primary)
    assert cluster.server_log(primary).count("checkpoint starting: shutdown") > checkpoints


def test_crash_during_the_preparation_fails_over_to_the_successor(cluster: Cluster) -> None:
    primary, successor = cluster.primary(), cluster.successor()
    [target] = set(cluster.replicas()) - {successor}
    with cluster.checked():
        signal_process(cluster, primary, "checkpointer", signal.SIGSTOP)
        with switching_over(cluster, target):
            cluster.lab.crash(primary)
        assert cluster.primary(other_than=primary) == successor, cluster.dump()


def test_strict_primary_stays_in_standby_while_the_last_replica_lags(cluster: Cluster) -> None:
    """The successor is current, but could not commit without the other replica."""
    primary = cluster.primary()
    [other] = set(cluster.replicas()) - {cluster.wait(cluster.successor, "a successor")}
    modes = "prepare_timeout", 'replication = "strict"\nprepare_timeout'
    cluster.apply(*modes)
    with cluster.checked():
        with lagging(cluster, other):
            result = cluster.lab.hamgr(primary, "standby", primary, "--yes")
            assert result.returncode == 4, result.stdout + result.stderr
            assert cluster.primary() == primary
            cluster.wait_writing(cluster.writers[0])
        cluster.primary(other_than=primary)
        cluster.hamgr(primary, "resume", primary)
    cluster.apply(*reversed(modes))


def test_agent_prepares_before_it_shuts_down(cluster: Cluster) -> None:
    primary = cluster.primary()
    before = preparations(cluster, primary)
    with cluster.checked():
        cluster.lab.nodes[primary].stop_agent()
        cluster.primary(other_than=primary)
        assert preparations(cluster, primary) > before
