"""HAProxy sends writes to the primary, and reads to the replicas that are within the lag."""

from collections.abc import Iterator
from contextlib import suppress

import psycopg
import pytest

from tests.integration.balancers.cluster import balancer, wait_pool
from tests.integration.postgresql.cluster import GROUP, Cluster, example, running_cluster
from tests.integration.postgresql.writer import conninfo
from tests.lab import netns
from tests.lab.spec import CLIENT, address, namespace

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

WRITES, READS = 5000, 5001
BACKENDS = f'group = "{GROUP}", port = 5432'
TCP = 'protocol = "tcp"'
GROUPS = (
    example()
    + '\n[group.lb]\nnodes = ["n1", "n2", "n3"]\nmode = "clone"\n'
    + balancer("writes", "haproxy", WRITES, BACKENDS, TCP)
    + balancer(
        "reads", "haproxy", READS, f'{BACKENDS}, role = "replicas", max_lag_bytes = 1000000', TCP
    )
)


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Cluster]:
    with running_cluster("pgbalance", GROUPS, interval_ms=400) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    shared_cluster.wait_replicating()
    for node in shared_cluster.nodes:
        wait_pool(shared_cluster.lab, node, "writes", shared_cluster.primary())
        wait_pool(shared_cluster.lab, node, "reads", *shared_cluster.replicas())
    return shared_cluster


def connect(cluster, proxy, port):
    with netns.entered(namespace(cluster.lab.spec.name, CLIENT)):
        options = {"port": port, "connect_timeout": 30, "tcp_user_timeout": 30_000}
        return psycopg.connect(conninfo(address(proxy, 1)), autocommit=True, **options)


def server(cluster, connection):
    """Return the node that answers on a connection, or None if the connection has been closed."""
    with suppress(psycopg.OperationalError):
        [(host,)] = connection.execute("SELECT host(inet_server_addr())")
        return next(node for node in cluster.nodes if address(node, 1) == host)
    return None


def assert_served_by(cluster, proxy, port, expected):
    """Check that new connections reach each of the expected nodes, and no other.

    HAProxy's rotation need not start with a server that has just entered the pool.
    """
    found = []

    def has_reached_all():
        with connect(cluster, proxy, port) as connection:
            found.append(server(cluster, connection))
        assert found[-1] in expected
        return len(found) >= 2 * len(cluster.nodes) and set(found) == expected

    cluster.wait(has_reached_all, f"connections to each of {sorted(expected)}")


def test_lagging_replica_leaves_the_pool_and_returns(cluster):
    primary, (slow, other) = cluster.primary(), cluster.replicas()
    assert_served_by(cluster, other, WRITES, {primary})
    assert_served_by(cluster, other, READS, {slow, other})
    cluster.set_replay(slow, paused=True)
    try:
        cluster.sql(primary, "SELECT pg_logical_emit_message(true, 'test', repeat('x', 4 << 20))")
        wait_pool(cluster.lab, other, "reads", other)
        assert_served_by(cluster, other, READS, {other})
    finally:
        cluster.set_replay(slow, paused=False)
    wait_pool(cluster.lab, other, "reads", slow, other)
    assert_served_by(cluster, other, READS, {slow, other})


def test_reader_can_reconnect_after_a_restart_of_its_replica(cluster):
    proxy, replicas = cluster.primary(), cluster.replicas()
    with connect(cluster, proxy, READS) as reader:
        replica = server(cluster, reader)
        cluster.hamgr(proxy, "group", "restart", GROUP, "--database", "--node", replica, "--yes")
        assert server(cluster, reader) is None
    assert_served_by(cluster, proxy, READS, set(replicas))


@pytest.mark.parametrize("how", ["switchover", "power cut"])
def test_writes_follow_the_primary(cluster, how):
    former, proxy = cluster.primary(), cluster.replicas()[0]
    with connect(cluster, proxy, WRITES) as pooled:
        pooled.execute("INSERT INTO ledger VALUES (%s, 1)", (how,))
        if how == "switchover":
            cluster.hamgr(former, "switchover", GROUP, "--yes")
        else:
            cluster.lab.crash(former)
        primary = cluster.primary(other_than=former)
        wait_pool(cluster.lab, proxy, "writes", primary)
        assert server(cluster, pooled) is None
    with connect(cluster, proxy, WRITES) as connection:
        connection.execute("INSERT INTO ledger VALUES (%s, 2)", (how,))
        assert connection.execute("SELECT * FROM ledger WHERE writer = %s", (how,)).rowcount == 2
    replicas = set(cluster.nodes) - {primary, former if how == "power cut" else ""}
    wait_pool(cluster.lab, proxy, "reads", *replicas)
    assert_served_by(cluster, proxy, READS, replicas)
