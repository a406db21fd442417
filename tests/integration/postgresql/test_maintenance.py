"""Status follows what clients experience in maintenance, when no monitor runs."""

import os
import signal

import pytest

from tests.integration.postgresql.cluster import Cluster, log, running_cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


def wait_served(cluster: Cluster) -> None:
    def codes() -> set[str]:
        problems = [each for node in cluster.nodes for each in cluster.status(node)["problems"]]
        log.info("problems: %s", {each["text"] for each in problems})
        return {each["code"] for each in problems}

    cluster.wait(lambda: codes() == {"maintenance"}, "no problem but maintenance")


def wait_outage(cluster: Cluster, node: str) -> None:
    def is_reported() -> bool:
        first = cluster.status(node)["problems"][0]
        return bool(first["code"] == "not_committing" and first["is_outage"])

    cluster.wait(is_reported, "the outage")


def restart_agent(cluster: Cluster, name: str) -> None:
    node = cluster.lab.nodes[name]
    node.stop_agent()
    node.start_agent()
    node.wait_agent()


def test_primary_that_cannot_commit_is_an_outage() -> None:
    with running_cluster("maint") as cluster:
        primary, replicas = cluster.primary(), cluster.replicas()
        postmaster = cluster.postmaster(primary)
        cluster.hamgr(primary, "maintenance", "on", "--yes")
        wait_served(cluster)

        os.kill(postmaster, signal.SIGSTOP)
        wait_outage(cluster, replicas[0])
        restart_agent(cluster, primary)
        wait_outage(cluster, primary)
        os.kill(postmaster, signal.SIGCONT)
        restart_agent(cluster, replicas[0])
        wait_served(cluster)
        [group] = cluster.status(primary)["groups"]
        assert [row["node"] for row in group["services"] if row["state"] == "started"] == replicas

        read_only = "ALTER SYSTEM SET default_transaction_read_only = "
        cluster.sql(primary, read_only + "on", "SELECT pg_reload_conf()")
        wait_outage(cluster, replicas[0])
        cluster.sql(primary, read_only + "off", "SELECT pg_reload_conf()")
        wait_served(cluster)

        os.kill(postmaster, signal.SIGINT)
        wait_outage(cluster, replicas[0])
        cluster.hamgr(primary, "maintenance", "off", "--yes")
        cluster.wait_writing(cluster.write())
