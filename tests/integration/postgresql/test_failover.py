"""Tests failover, switchover and rejoin of a three-node cluster under writes."""

import os
import signal
from collections.abc import Iterator

import pytest

from hamgr.drivers.units.processes import find_member
from tests.integration.postgresql.cluster import (
    DEBIAN_VERSION,
    GROUP,
    Cluster,
    example,
    newest_keys,
    running_cluster,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


@pytest.fixture(
    scope="module", params=[pytest.param(DEBIAN_VERSION, id="debian"), pytest.param(18, id="v18")]
)
def shared(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    groups = example() if request.param == DEBIAN_VERSION else example(newest_keys())
    with running_cluster("pg", groups, version=request.param) as cluster:
        cluster.write()
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Iterator[Cluster]:
    """The running cluster. After each test, it must replicate again and have lost nothing."""
    with shared.checked():
        yield shared
    for writer in shared.writers[1:]:
        writer.stop()


def test_switchover_keeps_the_data_of_the_former_primary(cluster: Cluster) -> None:
    old = cluster.primary()
    inode = cluster.path(old).stat().st_ino
    cluster.hamgr(old, "switchover", GROUP, "--yes")
    assert cluster.primary() != old
    cluster.wait_replicating()
    assert cluster.path(old).stat().st_ino == inode


def test_successor_takes_over_after_a_power_cut(cluster: Cluster) -> None:
    old, successor = cluster.primary(), cluster.successor()
    cluster.lab.crash(old)
    cluster.wait_writing(cluster.writers[0])
    assert cluster.primary() == successor


def test_isolated_primary_acknowledges_nothing_and_is_rewound(cluster: Cluster) -> None:
    old = cluster.primary()
    inode = cluster.path(old).stat().st_ino
    cluster.wait_writing(cluster.write(old, host=old))
    cluster.lab.freeze(old)  # With a frozen agent, nothing stops the server.
    cluster.lab.isolate(old)
    cluster.wait_writing(cluster.writers[0])
    assert cluster.sql(old, "SELECT pg_is_in_recovery()") == ["f"]
    cluster.heal()
    cluster.wait_replicating()
    assert cluster.path(old).stat().st_ino == inode


def test_lagging_successor_catches_up_from_the_other_replica(cluster: Cluster) -> None:
    old, successor = cluster.primary(), cluster.successor()
    [own_pid] = cluster.sql(successor, "SELECT pid FROM pg_stat_wal_receiver")
    receiver = find_member(cluster.server_cgroup(successor), int(own_pid))
    assert receiver
    os.kill(receiver, signal.SIGSTOP)
    for _ in range(20):
        cluster.wait_writing(cluster.writers[0])
    cluster.lab.crash(old)
    os.kill(receiver, signal.SIGTERM)
    os.kill(receiver, signal.SIGCONT)
    cluster.wait_writing(cluster.writers[0])


def test_killed_primary_server_is_replaced(cluster: Cluster) -> None:
    old = cluster.primary()
    cluster.kill_server(old)
    assert cluster.primary(other_than=old)


def test_failover_needs_no_zookeeper(cluster: Cluster) -> None:
    old = cluster.primary()
    cluster.lab.zookeeper_down()
    cluster.lab.crash(old)
    cluster.wait_writing(cluster.writers[0])
