"""Test clusters of other sizes: two nodes, two nodes with a witness, and eight nodes."""

import json

import pytest

from tests.integration.lab.harness import (
    EVICTED,
    assert_took_over,
    running_lab,
    settled_harness,
)

pytestmark = pytest.mark.nightly


def test_two_nodes_fail_over_through_zookeeper() -> None:
    with running_lab("two", non_members=1) as lab, settled_harness(lab) as harness:
        holder = harness.client.served_by
        lab.crash(holder)
        assert {holder, harness.wait_moved_from(holder)} == {"n1", "n2"}
        assert harness.tenures("n3") == [] and harness.shared() == 0
        lab.heal()


def test_two_nodes_with_witness_fail_over_at_full_speed() -> None:
    with running_lab("witness", witnesses=1) as lab, settled_harness(lab) as harness:
        holder = harness.client.served_by
        at = lab.crash(holder)
        target = harness.wait_moved_from(holder)
        assert {holder, target} == {"n1", "n2"}
        assert_took_over(harness, target, holder, at, EVICTED)
        assert harness.finish().outage(at).ms < harness.max_failover_ms
        assert harness.tenures("n3") == [] and harness.shared() == 0


def test_eighth_node_is_not_a_voter() -> None:
    with running_lab("eight", nodes=8) as lab:
        status = json.loads(lab.hamgr("n8", "status", "--json", "--wait").stdout)
    assert (status["health"], status["voters"], status["voters_reachable"]) == ("healthy", 7, 7)
    assert [node["name"] for node in status["nodes"] if not node["voter"]] == ["n8"]
