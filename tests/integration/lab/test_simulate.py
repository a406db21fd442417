"""`hamgr simulate` on a live cluster, and then the very thing: what it foretells comes true."""

import json
import os
from typing import Any

import pytest

from hamgr.lab.spec import GROUP
from tests.integration.lab.harness import other_node, running_lab, settled_harness

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

MODEL_MS = 600.0
"""By how much a client's outage may differ from what was foretold: the phase of the heartbeats, and
what a busy machine adds."""


def successor(snapshot: dict[str, Any]) -> str:
    planned = snapshot["plan"]["groups"][GROUP]["successor"]
    return str(planned["node"]) if planned is not None else ""


def test_who_is_foretold_to_take_over_takes_over() -> None:
    with running_lab("simu") as lab, settled_harness(lab) as harness:
        owner = harness.client.served_by
        asked = other_node(harness, owner)
        done = lab.hamgr(asked, "simulate", "--crash", owner, "--json")
        told = json.loads(done.stdout)
        assert done.returncode == 1, done.stderr
        assert (told["differences"], told["broken"]) == ([], "")
        (fate,) = told["groups"]
        assert (fate["name"], fate["before"]) == (GROUP, owner)
        assert harness.plan["holder"]["node"] == owner, "nothing was touched"
        lab.crash(owner)
        assert harness.wait_moved_from(owner) == fate["after"]
        lab.wait_status(
            lambda seen: successor(seen) == fate["successor"], "do not name the heir foretold"
        )
        assert abs(harness.finish().outage().ms - fate["downtime_ms"]) < MODEL_MS
        again = lab.hamgr(fate["after"], "simulate", "--zookeeper-down", "--json")
        assert again.returncode == 0, again.stdout + again.stderr
