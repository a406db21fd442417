"""The tests that every self-electing database passes on three nodes, in one shared lab."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator

import pytest

from tests.integration.postgresql.cluster import GROUP
from tests.support.databases.cluster import Cluster, running_cluster


def replicating_cluster(driver: str, *, tls: bool = False) -> Iterator[Cluster]:
    """Yield a cluster with a writer on the VIP."""
    with running_cluster(driver, tls=tls) as cluster:
        cluster.write()
        cluster.wait_replicating()
        yield cluster


def wait_following(cluster: Cluster, other_than: str = "") -> str:
    """Wait until only the primary has the VIP and a write has succeeded. Return its node."""
    cluster.wait(lambda: cluster.vip_nodes() == [cluster.primary(other_than)], "the VIP to follow")
    cluster.wait_writing(cluster.writers[0])
    return cluster.primary(other_than)


def replace_data(cluster: Cluster, node: str, source: str = "") -> None:
    """Replace the data of a node that is off with a directory beside it, or with no data."""
    data = cluster.path(node)
    shutil.rmtree(data)
    if source:
        data.with_name(source).rename(data)
    else:
        cluster.database.prepare(data)


def assert_waits_for_operator(cluster: Cluster, nodes: list[str]) -> None:
    cluster.wait(lambda: all(cluster.summary(n)["obstacle"] for n in nodes), "the obstacle")
    deadline = time.monotonic() + 6  # Longer than an election or a proposal to bootstrap.
    while time.monotonic() < deadline:
        assert "primary" not in [cluster.member(node).get("state") for node in nodes]
        assert not cluster.vip_nodes()
        time.sleep(0.5)
    assert "accept-loss" in str(cluster.status(nodes[0])["problems"])


@pytest.mark.timeout(900)
class ThreeMembers:
    """The module of a subclass provides the fixture `cluster`."""

    def test_switchover_moves_the_primary_to_the_named_node(self, cluster: Cluster) -> None:
        with cluster.checked():
            target = next(node for node in cluster.replicas() if node != cluster.successor())
            cluster.hamgr(target, "switchover", GROUP, "--to", target, "--yes")
            assert wait_following(cluster) == target

    def test_vip_follows_the_election_after_a_power_cut(self, cluster: Cluster) -> None:
        with cluster.checked():
            former = cluster.primary()
            cluster.lab.crash(former)
            wait_following(cluster, other_than=former)

    def test_restarts_after_a_total_outage(self, cluster: Cluster) -> None:
        with cluster.checked():
            # The first node would bootstrap if all had the same transactions.
            cluster.lab.crash(cluster.nodes[0])
            wait_following(cluster, other_than=cluster.nodes[0])
            cluster.lab.crash(*cluster.nodes[1:])

    def test_lost_lease_moves_the_primary_without_stopping_it(self, cluster: Cluster) -> None:
        with cluster.checked():
            former = cluster.primary()
            server, agent = cluster.server_pid(former), cluster.lab.nodes[former].agent_pid()
            assert agent is not None
            os.kill(agent, signal.SIGSTOP)
            try:
                others = [node for node in cluster.nodes if node != former]
                cluster.wait(lambda: set(cluster.vip_nodes()) & set(others), "the VIP to move")
            finally:
                os.kill(agent, signal.SIGCONT)
            wait_following(cluster, other_than=former)
            assert cluster.server_pid(former) == server

    def test_standby_moves_the_primary_and_stops_the_member(self, cluster: Cluster) -> None:
        with cluster.checked():
            former = cluster.primary()
            cluster.hamgr(former, "standby", former, "--yes")
            wait_following(cluster, other_than=former)
            cluster.wait(lambda: cluster.member(former).get("state") == "stopped", "the stop")
            cluster.hamgr(former, "resume", former)

    def test_killed_primary_is_restarted_and_rejoins(self, cluster: Cluster) -> None:
        with cluster.checked():
            former = cluster.primary()
            cluster.kill_server(former)
            cluster.wait(lambda: cluster.member(former).get("state") != "primary", "the crash")
            wait_following(cluster)

    def test_reinit_keeps_the_old_data(self, cluster: Cluster) -> None:
        with cluster.checked():
            replica = cluster.replicas()[0]
            cluster.hamgr(cluster.primary(), "database", "reinit", GROUP, replica, "--yes")
            assert list(cluster.path(replica).glob(f".hamgr-kept-*/{cluster.database.lock_file}"))
            commits = cluster.commits()
            cluster.wait(lambda: not cluster.missing(replica, commits), "the copy")

    def test_restored_majority_waits_for_the_intact_member(self, cluster: Cluster) -> None:
        with cluster.checked():
            intact, restored = cluster.primary(), cluster.replicas()
            for node in restored:
                data, server = cluster.path(node), cluster.server_pid(node)
                os.kill(server, signal.SIGSTOP)
                subprocess.run(["cp", "-a", data, data.with_name("snapshot")], check=True)
                os.kill(server, signal.SIGCONT)
            enough = len(cluster.commits()) + 50
            cluster.wait(lambda: len(cluster.commits()) > enough, "five seconds of commits")
            cluster.lab.crash(*cluster.nodes)
            for node in restored:
                replace_data(cluster, node, "snapshot")
            cluster.boot(*restored)
            assert_waits_for_operator(cluster, restored)
            cluster.boot(intact)

    def test_database_is_created_again_only_after_an_accepted_loss(self, cluster: Cluster) -> None:
        cluster.wait_writing(cluster.writers[0])
        cluster.lab.crash(*cluster.nodes)
        cluster.writers.pop().stop()
        for node in cluster.nodes:
            replace_data(cluster, node)
        cluster.boot()
        cluster.wait(lambda: cluster.summary("n2").get("all_compared"), "the comparison")
        assert_waits_for_operator(cluster, list(cluster.nodes))
        cluster.hamgr("n1", "database", "accept-loss", GROUP, "n2", "--yes")
        cluster.create_schema()
        cluster.wait_writing(cluster.write())
        cluster.wait_replicating()
