"""Adding the service to a running group adopts the one database that has been used."""

import pytest

from tests.integration.postgresql.cluster import example, prepared_cluster

pytestmark = pytest.mark.timeout(600)


def test_group_moves_to_the_node_that_has_the_data() -> None:
    group, header, service = example().partition("[[group.")
    with prepared_cluster("pgd", group, interval_ms=400) as cluster:
        for node in cluster.nodes:
            cluster.lab.output(node, ["pg_ctlcluster", "15", "main", "start"])
        cluster.create_schema("n3")
        cluster.start()
        cluster.lab.wait_settled(120)

        file = cluster.lab.nodes["n1"].configuration
        file.write_text(file.read_text() + header + service)
        cluster.hamgr("n1", "config", "apply", "--yes")

        assert cluster.primary() == "n3"
        cluster.wait_replicating()
        cluster.wait_writing(cluster.write())
        assert cluster.status("n1")["health"] == "healthy"
