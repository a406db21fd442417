"""Anomalies, replication lag and throughput, with a real database."""

import time
from pathlib import Path

import pytest

from tests.integration.field.support import wait_until
from tests.integration.monitoring import servers
from tests.integration.monitoring.web_lab import PORT, WebLab
from tests.integration.postgresql.cluster import GROUP, running_cluster
from tests.integration.postgresql.writer import DATABASE
from tests.lab import netns

pytestmark = pytest.mark.nightly


STEPS_MAX = 70
LOSS_MAX_PERCENT = 8
EXPECTED = {"heartbeat_loss", "replication_lag"}
WRITE_1_MIB = "SELECT pg_logical_emit_message(true, 'test', repeat('x', 1 << 20))"


def test_gradually_rising_loss_and_lag_warn_before_any_failover(tmp_path: Path) -> None:
    with running_cluster("weblag", interval_ms=400) as cluster:
        web, primary, (replica, other) = (
            WebLab(cluster.lab, ""),
            cluster.primary(),
            cluster.replicas(),
        )
        web.heal()
        cluster.write(per_second=10)
        path = f"/groups/{GROUP}/replica?lag=8MB"
        wait_until(lambda: web.request(replica, path).status == 200, "the replica is usable")
        cluster.sql(replica, "SELECT 1", database=DATABASE)  # Its statistics are then not empty.

        cluster.set_replay(replica, paused=True)
        (before,) = cluster.status(primary)["groups"]
        for step in range(STEPS_MAX):
            cluster.sql(primary, WRITE_1_MIB, WRITE_1_MIB)
            cluster.lab.lose(min(1 + step // 2, LOSS_MAX_PERCENT), heartbeats=True)
            time.sleep(2)
            if set(web.anomalies(replica)) >= EXPECTED:
                break
        assert set(web.anomalies(replica)) >= EXPECTED
        cluster.lab.heal_network()
        status = cluster.status(primary)
        assert status["groups"][0]["epoch"] == before["epoch"]
        assert any("MiB" in note for note in status["notes"])
        assert web.request(replica, path).status == 503
        wait_until(lambda: web.request(other, path).status == 200, "the other replica is usable")
        assert (
            web.request(other, "/api/v1/report?since=1h").json["groups"][0]["throughput_per_s"] > 0
        )

        queries = servers.grafana_queries(cluster.lab.spec.name)
        with (
            netns.entered(cluster.lab.nodes[replica].namespace),
            servers.prometheus(tmp_path, [f"127.0.0.1:{PORT}"]),
        ):
            for title in ("Replication lag", "Transactions"):
                wait_until(lambda: servers.query(queries[title]), title)  # noqa: B023
