"""Adding the service to a running group adopts the one database that has been used."""

import pytest

from tests.integration.postgresql.cluster import DEBIAN_VERSION, example, prepared_cluster

pytestmark = pytest.mark.timeout(600)


def test_database_of_another_node_is_adopted_after_a_switchover() -> None:
    group, header, service = example().partition("[[group.")
    with prepared_cluster("pgd", group, interval_ms=400) as cluster:
        for node in cluster.nodes:
            cluster.lab.output(
                node,
                [
                    "pg_ctlcluster",
                    "--skip-systemctl-redirect",
                    str(DEBIAN_VERSION),
                    "main",
                    "start",
                ],
            )
        cluster.create_schema("n3")
        cluster.start()
        cluster.lab.wait_settled(120)

        file = cluster.lab.nodes["n1"].configuration
        file.write_text(file.read_text() + header + service)
        cluster.hamgr("n1", "config", "apply", "--yes", "--no-rollback")

        # A new service never moves a working group, and the empty database must not be promoted.
        def successor() -> object:
            return cluster.status("n1")["groups"][0]["successor"]

        cluster.wait(lambda: successor() == "n3", "the node with the data to be the successor")
        cluster.hamgr("n1", "switchover", "crm", "--to", "n3", "--yes")
        assert cluster.primary() == "n3"
        cluster.wait_replicating()
        cluster.wait_writing(cluster.write())
        assert cluster.hamgr("n1", "status", "--wait", "60").startswith("healthy")
        with cluster.checked():
            cluster.lab.crash(*cluster.nodes)
