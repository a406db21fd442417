"""A cluster with two voters is told that it needs a witness."""

import json

import pytest

from hamgr.config.load import read
from hamgr.model.types import SECOND
from tests.integration.field.support import active_nodes, field_lab, wait_until

pytestmark = pytest.mark.nightly


def test_two_voters_are_warned_and_recover_from_a_crash_of_the_idle_node():
    with field_lab("two", non_members=1) as lab:
        (warning,) = read(lab.nodes["n1"].configuration).warnings
        assert "witness = true" in str(warning)
        findings = json.loads(lab.hamgr("n1", "doctor", "--json").stdout)["findings"]
        assert any(
            found["check"] == "configuration" and "witness" in found["what"] for found in findings
        )
        (holder,) = active_nodes(lab, "app")
        lab.crash("n2" if holder == "n1" else "n1")
        lab.wait_status(lambda snapshot: snapshot["lease"] == "zk-lease", "lack a ZooKeeper lease")
        wait_until(lambda: active_nodes(lab, "app") == [holder], "the group is active again")


def test_holder_keeps_its_lease_when_the_other_agent_freezes():
    """ZooKeeper stays up, and the long interval leaves a busy machine time for the write."""
    with field_lab("fallback", non_members=1, interval=SECOND // 2) as lab:
        (holder,) = active_nodes(lab, "app")
        node = lab.nodes[holder]
        generation = node.status()["snapshot"]["generation"]
        lab.nodes["n2" if holder == "n1" else "n1"].freeze_agent()
        wait_until(
            lambda: not node.status()["snapshot"]["plan"]["groups"]["app"]["successor"],
            "the successor is declared dead",
        )
        snapshot = node.status()["snapshot"]
        assert (snapshot["lease"], snapshot["generation"]) == ("zk-lease", generation)
