"""Tests two data nodes and a witness in each replication mode."""

import time
from collections.abc import Iterator

import pytest

from tests.integration.postgresql.cluster import GROUP, SMALL, Cluster, example, running_cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
SYNCHRONOUS = 'replication = "synchronous"'


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    groups = example(f"{SMALL}{SYNCHRONOUS}\n", nodes=("n1", "n2"))
    with running_cluster("pgw", groups, witnesses=1) as cluster:
        cluster.write()
        yield cluster


def test_replica_takes_over_and_commits_alone(cluster: Cluster) -> None:
    with cluster.checked():
        old = cluster.primary()
        cluster.lab.crash(old)
        cluster.wait_writing(cluster.writers[0])
        assert cluster.sync_set() == {*cluster.nodes} - {old}


def test_sync_set_is_maintained_after_agents_restart_in_maintenance(cluster: Cluster) -> None:
    with cluster.checked():
        primary, [replica] = cluster.primary(), cluster.replicas()
        server = cluster.postmaster(primary)
        cluster.hamgr(primary, "maintenance", "on", "--yes")
        cluster.lab.stop_agent(primary)
        cluster.lab.start_agent(primary)
        assert cluster.primary() == primary
        cluster.lab.stop_agent(replica)
        cluster.wait(lambda: cluster.sync_set() == {primary}, "the replica to leave")
        cluster.lab.start_agent(replica)
        cluster.wait(lambda: replica in cluster.sync_set(), "the replica to join")
        cluster.kill_server(replica)
        cluster.wait(lambda: cluster.sync_set() == {primary}, "the replica to leave again")
        cluster.wait_writing(cluster.writers[0])
        cluster.hamgr(primary, "maintenance", "off", "--yes")
    assert cluster.postmaster(primary) == server


def test_commits_do_not_wait_for_a_replica_that_is_shut_down(cluster: Cluster) -> None:
    patient = f'{SYNCHRONOUS}\nreplica_timeout = "300s"'
    cluster.apply(SYNCHRONOUS, patient)
    with cluster.checked():
        cluster.lab.stop_agent(*cluster.replicas())
        cluster.wait_writing(cluster.writers[0])
    cluster.apply(patient, SYNCHRONOUS)


def test_strict_mode_makes_commits_wait_for_the_replica(cluster: Cluster) -> None:
    cluster.apply(SYNCHRONOUS, 'replication = "strict"')
    with cluster.checked():
        time.sleep(2)
        crashed = cluster.lab.crash(*cluster.replicas())
        time.sleep(9)  # Longer than replica_timeout.
        assert not cluster.writers[0].has_written_since(crashed)
    cluster.apply('replication = "strict"', SYNCHRONOUS)


def test_outdated_replica_is_promoted_only_when_the_loss_is_accepted(cluster: Cluster) -> None:
    old, [replica] = cluster.primary(), cluster.replicas()
    cluster.lab.stop_agent(replica)
    cluster.wait_writing(cluster.writers[0])
    cluster.lab.crash(old)
    cluster.lab.start_agent(replica)
    cluster.wait(lambda: cluster.summary("n3")["newest"] == replica, "the newest node")
    command = f"hamgr database accept-loss {GROUP}/db {replica}"
    assert any(command in str(problem) for problem in cluster.status("n3")["problems"])
    cluster.hamgr("n3", *command.split()[1:], "--yes")
    cluster.wait_writing(cluster.writers[0])
    assert cluster.lost()
    cluster.boot()
    cluster.wait_replicating()
    assert list(cluster.path(old).parent.glob("main.kept-*/PG_VERSION"))
    cluster.writers.pop().stop()
    cluster.write()


def test_asynchronous_failover_loses_commits_and_keeps_their_wal(cluster: Cluster) -> None:
    old, [replica] = cluster.primary(), cluster.replicas()
    cluster.apply(SYNCHRONOUS, 'replication = "asynchronous"')
    cluster.wait_replicating({old})
    cluster.lab.block(old, replica)
    for _ in range(3):
        cluster.wait_writing(cluster.writers[0])
    cluster.lab.crash(old)
    cluster.wait_writing(cluster.writers[0])
    assert cluster.lost()
    cluster.heal()
    cluster.wait_replicating({replica})
    assert list(cluster.path(old).parent.glob("main.kept-wal-*/0*"))
