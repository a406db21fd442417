"""Clients of PgBouncer and of the proxies notice no planned move of the primary or of a VIP."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import psycopg
import pytest

from tests.integration.balancers.client import browsing
from tests.integration.balancers.cluster import APPLICATION, FRONT, NODES, balancer, wait_pool
from tests.integration.field.support import active_nodes
from tests.integration.lab.services import wait_role
from tests.integration.postgresql.cluster import GROUP, Cluster, example, running_cluster
from tests.integration.postgresql.writer import PASSWORD, conninfo
from tests.lab import netns
from tests.lab.spec import CLIENT, VIP, namespace

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

USERS_VIP = "10.77.1.177"
PORTS = {"haproxy": 80, "nginx": 81}
GROUPS = (
    example()
    + APPLICATION
    + FRONT.replace(VIP, USERS_VIP)
    + "".join(
        balancer(name, name, port, 'group = "app", port = 8000', 'vip_drain_timeout = "10s"')
        for name, port in PORTS.items()
    )
    + f"""
[group.pool]
nodes = ["n1", "n2", "n3"]
mode = "clone"

[[group.pool.service]]
name = "pooler"
driver = "pgbouncer"
database_group = "{GROUP}"
pause_timeout = "1m"
"""
)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory) -> Iterator[Cluster]:
    secret = tmp_path_factory.mktemp("pooling") / "password"
    secret.touch(0o600)
    secret.write_text(PASSWORD)
    groups = f'{GROUPS}secrets.crm = "{secret}"\n'
    with running_cluster("pooling", groups, interval_ms=500) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    def works(node):
        status = shared_cluster.lab.nodes[node].status() or {}
        details = status.get("service_details", {}).get("pool", {}).get("pooler", {})
        return details.get("values") and not (details.get("problem") or details.get("warning"))

    shared_cluster.heal()
    shared_cluster.wait_replicating()
    for node in NODES:
        for name in PORTS:
            wait_pool(shared_cluster.lab, node, name, *NODES)
    shared_cluster.wait(lambda: all(map(works, NODES)), "all poolers work")
    return shared_cluster


def connect(cluster, node):
    with netns.entered(cluster.lab.nodes[node].namespace):
        options = {"port": 6432, "connect_timeout": 30, "tcp_user_timeout": 0, "keepalives": 0}
        return psycopg.connect(
            conninfo("127.0.0.1"), autocommit=True, prepare_threshold=None, **options
        )


@contextmanager
def clients(cluster, nodes):
    """Run SQL and HTTP clients that repeat nothing, and fail if any of them gets an error."""
    stopped, run = threading.Event(), str(time.monotonic())

    def write(connection, name):
        count, is_last = 0, False
        while not is_last:
            is_last = stopped.wait(0.02)
            with connection.transaction():
                connection.execute("INSERT INTO ledger VALUES (%s, %s)", (name, count))
                connection.execute("SELECT pg_sleep(0.05)")
            count += 1
        assert (
            connection.execute("SELECT 1 FROM ledger WHERE writer = %s", (name,)).rowcount == count
        )

    with ExitStack() as stack:
        connections = [stack.enter_context(connect(cluster, node)) for node in (*nodes, *nodes)]
        pool = stack.enter_context(ThreadPoolExecutor(len(connections)))
        stack.callback(stopped.set)
        writers = [pool.submit(write, each, f"{run} {n}") for n, each in enumerate(connections)]
        targets = [f"{USERS_VIP}:{port}" for port in PORTS.values()] * 2
        with netns.entered(namespace(cluster.lab.spec.name, CLIENT)):
            results = stack.enter_context(browsing(targets, "/sleep/100"))
        cluster.wait(lambda: len(results) > 8, "responses")
        yield
        since = time.monotonic()
        cluster.wait(
            lambda: {r.target for r in results if r.began > since} == {*targets}, "responses"
        )
    for writer in writers:
        writer.result()
    assert [each for each in results if each.error] == []


def front(cluster):
    return cluster.wait(lambda: active_nodes(cluster.lab, "front"), "the VIP is up")[0]


def test_switchover_of_the_vip_fails_no_request(cluster):
    with clients(cluster, NODES):
        for _ in range(2):
            cluster.wait_replicating()
            cluster.hamgr("n1", "switchover", "front", "--yes")


def test_restart_of_the_primary_fails_no_request(cluster):
    with clients(cluster, NODES):
        arguments = ("group", "restart", GROUP, "--database", "--node", cluster.primary(), "--yes")
        cluster.hamgr(cluster.replicas()[0], *arguments)


def test_restart_of_the_group_fails_no_request(cluster):
    with clients(cluster, NODES):
        cluster.hamgr("n1", "group", "restart", GROUP, "--yes")


@pytest.mark.parametrize("how", ["standby", "shutdown"])
def test_node_with_both_vips_leaves_without_a_failed_request(cluster, how):
    node, others = cluster.primary(), cluster.replicas()
    if front(cluster) != node:
        cluster.hamgr(node, "switchover", "front", "--to", node, "--yes")
    try:
        with clients(cluster, others):
            if how == "standby":
                cluster.hamgr(node, "standby", node, "--yes")
            else:
                cluster.lab.stop_agent(node)
            cluster.primary(other_than=node)
            cluster.wait(lambda: front(cluster) != node, "the VIP has moved")
    finally:
        if how == "standby":
            cluster.hamgr(node, "resume", node, "--yes")


def test_endless_transaction_does_not_prevent_a_switchover(cluster):
    former, others = cluster.primary(), cluster.replicas()
    with connect(cluster, others[0]) as forgotten:
        forgotten.execute("BEGIN")
        with clients(cluster, others):
            cluster.hamgr(former, "switchover", GROUP, "--yes")
        with pytest.raises(psycopg.OperationalError):
            forgotten.execute("COMMIT")


def test_hung_pooler_is_noticed_in_maintenance(cluster):
    lab, kill = cluster.lab, ["systemctl", "kill", "hamgr-server-pool:pooler", "--signal"]
    assert lab.hamgr("n1", "maintenance", "on", "--group", "pool", "--yes").returncode == 0
    try:
        wait_role(lab, "n1", "pool", "clone")
        lab.output("n1", [*kill, "STOP"])
        wait_role(lab, "n1", "pool", "none")
        lab.output("n1", [*kill, "CONT"])
        wait_role(lab, "n1", "pool", "clone")
    finally:
        assert lab.hamgr("n1", "maintenance", "off", "--group", "pool", "--yes").returncode == 0
