"""Tests a group in which every member accepts writes, with TLS."""

import pytest

from tests.support.databases.cluster import running_cluster
from tests.support.databases.mysql import as_root


@pytest.mark.timeout(900)
def test_all_members_write_and_one_with_an_errant_transaction_stays_outside():
    with running_cluster("mysql", multi_primary=True, tls=True) as cluster:
        writers = [cluster.write(node, per_second=3) for node in cluster.nodes]
        for writer in writers:
            cluster.wait_writing(writer)
        commits = cluster.commits()
        cluster.wait(
            lambda: not any(cluster.missing(n, commits) for n in cluster.nodes), "the rows"
        )

        cluster.hamgr("n1", "maintenance", "on", "--yes")
        errant = ("STOP GROUP_REPLICATION", "SET GLOBAL super_read_only = 0", "CREATE DATABASE own")
        as_root(cluster.path("n3"), *errant)
        cluster.hamgr("n1", "maintenance", "off", "--yes")
        cluster.wait(lambda: "reinit" in cluster.member("n3").get("problem", ""), "the report")
        cluster.wait_writing(writers[0])
        assert cluster.member("n3")["state"] == "waiting"
        assert as_root(cluster.path("n3"), "SELECT @@super_read_only") == [(1,)]
        assert as_root(cluster.path("n3"), "SHOW DATABASES LIKE 'own'")
        assert cluster.status("n1")["health"] != "healthy"
