"""Compare the prediction of `hamgr simulate` with a real crash in the same cluster."""

import json
from typing import Any

import pytest

from tests.integration.lab.harness import other_node, running_lab, settled_harness
from tests.lab.spec import GROUP

pytestmark = pytest.mark.nightly


TOLERANCE_MS = 600.0
"""The allowed difference between measured and predicted downtime. It covers the phase of the
heartbeats and delays on a busy machine.
"""


def successor(snapshot: dict[str, Any]) -> str:
    planned = snapshot["plan"]["groups"][GROUP]["successor"]
    return str(planned["node"]) if planned is not None else ""


def test_predicted_failover_matches_real_failover() -> None:
    with running_lab("simu") as lab, settled_harness(lab) as harness:
        holder = harness.client.served_by
        host = other_node(harness, holder)
        # A node that joins a moment later replaces the first successor after some seconds.
        preferred = min(node for node in lab.nodes if node != holder)
        lab.wait_status(
            lambda snapshot: successor(snapshot) == preferred, "do not name the preferred successor"
        )
        result = lab.hamgr(host, "simulate", "--crash", holder, "--json")
        prediction = json.loads(result.stdout)
        assert result.returncode == 1, result.stderr
        assert (prediction["differences"], prediction["error"]) == ([], "")
        (predicted,) = prediction["groups"]
        assert (predicted["name"], predicted["before"]) == (GROUP, holder)
        assert harness.plan["holder"]["node"] == holder, (
            "the simulation must not change the cluster"
        )
        lab.crash(holder)
        assert harness.wait_moved_from(holder) == predicted["after"]
        lab.wait_status(
            lambda snapshot: successor(snapshot) == predicted["successor"],
            "do not name the predicted successor",
        )
        assert abs(harness.finish().outage().ms - predicted["downtime_ms"]) < TOLERANCE_MS
        again = lab.hamgr(predicted["after"], "simulate", "--zookeeper-down", "--json")
        assert again.returncode == 0, again.stdout + again.stderr
