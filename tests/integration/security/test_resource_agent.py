"""Debian's ocf:heartbeat:mariadb passes attributes to `eval`, with real MariaDB servers."""

import time

import pytest

from tests.integration.databases.mariadb_cluster import PASSWORD, SCORE, WAITING, running_cluster
from tests.integration.field.support import INTERVAL, wait_until
from tests.integration.security.intruder import agent_status, intruding, wait_rejected

pytestmark = pytest.mark.nightly


@pytest.mark.timeout(600)
def test_forged_attribute_runs_no_command_and_zookeeper_holds_no_password() -> None:
    with running_cluster("mariadb", interval=INTERVAL) as cluster:
        lab, primary = cluster.lab, cluster.promoted()
        marker = lab.directory / "marker"
        with intruding(lab) as intruder:
            assert f'"{PASSWORD}"' not in intruder.get("config")["document"]
            for node in lab.nodes:
                path = f"attributes/{node}"
                wait_until(lambda path=path: intruder.exists(path), f"{path} exists")  # type: ignore[misc]
                record = intruder.get(path)
                record["reboot"].pop(SCORE, None)
                record["reboot"][WAITING] = f"$(id>>{marker})"
                record["by"]["reboot"] = {name: [2**58, node] for name in (SCORE, WAITING)}
                intruder.forge(path, record)
            for node in lab.nodes:
                wait_rejected(lab, f"attributes/{node}", primary, repaired=True)

        since = time.monotonic_ns()

        def monitors() -> int:
            entries = lab.nodes[primary].recorder(since)
            return sum(entry["event"] == "ServiceAnswered" for entry in entries)

        wait_until(lambda: monitors() > 6, "the resource agent has run again")
        assert not marker.exists()
        assert cluster.promoted() == primary
        assert PASSWORD not in str(agent_status(lab, primary)["spec"])
