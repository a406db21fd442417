"""A cluster with two voters is told that it needs a witness."""

import json

from hamgr.config.load import read
from tests.integration.field.support import active_nodes, field_lab, wait_until


def test_two_voters_are_warned_and_recover_from_a_crash_of_the_idle_node():
    with field_lab("two", non_members=1) as lab:
        (warning,) = read(lab.nodes["n1"].configuration).warnings
        assert "witness = true" in str(warning)
        findings = json.loads(lab.hamgr("n1", "doctor", "--json").stdout)["findings"]
        assert any(
            found["check"] == "voters" and "witness" in found["remedy"] for found in findings
        )
        (holder,) = active_nodes(lab, "app")
        generation = lab.nodes[holder].status()["snapshot"]["generation"]
        lab.crash("n2" if holder == "n1" else "n1")
        lab.wait_status(lambda snapshot: snapshot["generation"] > generation, "keep their lease")
        wait_until(lambda: active_nodes(lab, "app") == [holder], "the group is active again")
