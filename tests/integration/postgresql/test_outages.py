"""Tests faults of replicas, of the driver's worker, and of the whole cluster."""

import os
import signal
import time
from collections.abc import Iterator

import pytest

from tests.integration.postgresql.cluster import GROUP, Cluster, running_cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with running_cluster("pgo", disk_mb=500) as cluster:
        cluster.write()
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Iterator[Cluster]:
    with shared.checked():
        yield shared


def problem_codes(cluster: Cluster, node: str) -> set[str]:
    return {problem["code"] for problem in cluster.status(node)["problems"]}


def test_two_members_suffice_after_all_lost_power(cluster: Cluster) -> None:
    old = cluster.primary()
    first, second = cluster.replicas()
    cluster.lab.crash(*cluster.nodes)
    cluster.boot(first, second)
    cluster.wait_writing(cluster.writers[0])
    assert cluster.primary() != old


def test_failed_replica_leaves_the_sync_set_and_returns(cluster: Cluster) -> None:
    successor = cluster.successor()
    cluster.lab.crash(successor)
    cluster.wait_writing(cluster.writers[0])
    cluster.wait(lambda: successor not in cluster.sync_set(), "a smaller sync set")


def test_full_disk_moves_the_primary_and_is_reported(cluster: Cluster) -> None:
    old = cluster.primary()
    ballast = cluster.fill_disk(old)
    try:
        new = cluster.primary(other_than=old)
        cluster.wait_writing(cluster.writers[0])
        assert cluster.member(old)["problem"]
        assert cluster.status(new)["health"] == "degraded"
    finally:
        ballast.unlink()


def test_database_survives_the_death_of_all_workers(cluster: Cluster) -> None:
    primary = cluster.primary()
    postmaster = cluster.postmaster(primary)
    for node in cluster.nodes:
        os.kill(cluster.worker(node), signal.SIGKILL)
    time.sleep(1)
    cluster.wait_replicating()
    cluster.wait_writing(cluster.writers[0])
    assert cluster.primary() != primary or cluster.postmaster(primary) == postmaster


def test_empty_data_directory_is_reported_and_replaced_only_on_request(cluster: Cluster) -> None:
    primary, replica = cluster.primary(), cluster.replicas()[0]
    data = cluster.path(replica)
    cluster.lab.stop_agent(replica)
    data.rename(data.with_name("unmounted"))
    cluster.lab.start_agent(replica)
    cluster.wait(lambda: cluster.member(replica).get("problem"), "the problem")
    cluster.wait(lambda: "not_replicating" in problem_codes(cluster, primary), "a degraded status")
    assert not data.exists()
    cluster.hamgr(primary, "database", "reinit", GROUP, replica, "--yes")
