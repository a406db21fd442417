"""Test MariaDB replication on three nodes with ocf:heartbeat:mysql and ocf:heartbeat:mariadb.

Replicas learn of a new primary from a notification, and of its log position from a cluster
attribute. The mysql agent scores each replica by its lag. The mariadb agent sets no score until the
replicas hold an election through node attributes, which they do when there is no primary.
"""

import sys
import time

import pytest

from tests.integration.databases.databases import NODES, attribute, start_agents, wait_attribute
from tests.integration.databases.mariadb_cluster import (
    ADDRESSES,
    SCORE,
    WAITING,
    Cluster,
    running_cluster,
)
from tests.integration.lab.services import LONG_WAIT_S, cli_output, wait, wait_for_output

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


def test_mysql_on_three_nodes() -> None:
    with running_cluster("mysql") as cluster:
        lab = cluster.lab
        holder, successor, third = cluster.roles.settled()
        for node in (successor, third):
            cluster.wait_replicating(node, holder)
            wait_attribute(lab, node, SCORE, "3600", holder)
        took_over, third = check_crash(cluster, holder)
        assert took_over == successor
        cluster.wait_replicating(holder, successor)
        holder, successor, third = cluster.roles.settled()
        check_switchover(cluster, holder, successor, third)


def test_mariadb_on_three_nodes() -> None:
    """Only the resource agent sets scores, until the operator sets one for a switchover.

    The fourth node is not in the group, so the first election must not wait for it.
    """
    with running_cluster("mariadb", nodes=4) as cluster:
        lab = cluster.lab
        holder = cluster.promoted()
        for node in NODES:
            wait_attribute(lab, node, WAITING, "", holder)
            assert attribute(lab, node, SCORE, holder) == ("100" if node == holder else "")
        holder, third = check_crash(cluster, holder)
        wait_for_output(lab, holder, "app has no successor", "status", "--verbose")
        lab.hamgr(holder, "attribute", third, SCORE, "100", "--reboot")
        holder, successor, third = cluster.roles.settled()
        check_switchover(cluster, holder, successor, third)
        wait_attribute(lab, holder, SCORE, "", successor)


def check_crash(cluster: Cluster, holder: str) -> tuple[str, str]:
    """Crash the primary, and return the new primary and the remaining replica.

    Check that no data is lost and that the former primary replicates after it reboots.
    """
    lab = cluster.lab
    client, other = (node for node in NODES if node != holder)
    for node in (client, other):
        cluster.wait_replicating(node, holder)
    cluster.sql(client, "create database kept; create table kept.t as select 42 as answer")
    for node in (client, other):
        cluster.wait_for_sum(node, "42")
    began = time.monotonic()
    lab.crash(holder)
    query = "select answer, @@read_only from kept.t"
    wait(
        lambda: cluster.sql(client, query).split() == ["42", "0"],
        lambda: cli_output(lab, client, "explain", "app"),
        LONG_WAIT_S,
    )
    sys.stdout.write(f"downtime after the crash: {time.monotonic() - began:.1f} s\n")
    successor = cluster.promoted()
    [third] = {client, other} - {successor}
    cluster.wait_replicating(third, successor)
    info = attribute(lab, "@cluster", "app-db_REPL_INFO", third)
    assert info.partition("|")[0] == ADDRESSES[successor], "must name the new primary"
    cluster.sql(third, "insert into kept.t values (43)")
    cluster.wait_for_sum(third, "85")
    lab.boot(holder)
    start_agents(lab, holder)
    cluster.wait_replicating(holder, successor)
    cluster.wait_for_sum(holder, "85")
    return successor, third


def check_switchover(cluster: Cluster, holder: str, successor: str, third: str) -> None:
    """Switch over, and check that both other nodes replicate from the new primary."""
    result = cluster.lab.hamgr(holder, "switchover", "app", "--yes")
    assert result.returncode == 0, result.stdout + result.stderr
    cluster.wait_replicating(holder, successor)
    cluster.wait_replicating(third, successor)
    cluster.sql(third, "insert into kept.t values (44)")
    for node in NODES:
        cluster.wait_for_sum(node, "129")
