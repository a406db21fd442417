"""Labs of other sizes: with a witness, and with more nodes than may vote."""

import json
import os
from pathlib import Path

import pytest

from hamgr.config.load import parse
from hamgr.lab.document import text
from hamgr.lab.spec import LabSpec
from tests.integration.lab.harness import (
    EVICTED,
    MAX_FAILOVER_MS,
    assert_took_over,
    running_lab,
    settled_harness,
)

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.mark.parametrize("nodes", range(3, 17))
def test_the_file_of_every_size_can_be_used(nodes: int) -> None:
    for witnesses in range(10):
        spec = LabSpec(nodes=nodes, witnesses=witnesses, groups=3)
        if witnesses > min(nodes - 2, 7):
            assert "witnesses" in "; ".join(spec.faults())
            continue
        reading = parse(text(spec, Path("/run/hamgr-lab/lab")))
        assert (spec.faults(), reading.faults) == ([], ())
        assert reading.config is not None
        found = reading.config.node
        assert sum(node.voter for node in found.values()) == min(nodes, 7)
        assert [node for node in found if found[node].witness] == [
            *spec.node_names[nodes - witnesses :]
        ]
        assert all(found[node].voter for node in found if found[node].witness)


def test_a_bystander_is_no_part_of_the_cluster() -> None:
    spec = LabSpec(bystanders=1)
    reading = parse(text(spec, Path("/run/hamgr-lab/lab")))
    assert (spec.faults(), reading.faults) == ([], ())
    assert reading.config is not None
    assert [*reading.config.node] == ["n1", "n2"]
    assert len(reading.config.cluster.zookeeper) == 3
    assert "bystanders" in "; ".join(LabSpec(bystanders=2).faults())
    assert "witnesses" in "; ".join(LabSpec(bystanders=1, witnesses=1).faults())


@pytest.mark.lab
@pytest.mark.long
@needs_root
def test_two_nodes_alone_fail_over_through_zookeeper() -> None:
    with running_lab("two", bystanders=1) as lab, settled_harness(lab) as harness:
        owner = harness.client.served_by
        lab.crash(owner)
        assert {owner, harness.wait_moved_from(owner)} == {"n1", "n2"}
        assert harness.tenures("n3") == [] and harness.shared() == 0
        lab.heal()


@pytest.mark.lab
@pytest.mark.long
@needs_root
def test_with_two_nodes_and_a_witness_the_other_takes_over_as_fast() -> None:
    with running_lab("witness", witnesses=1) as lab, settled_harness(lab) as harness:
        owner = harness.client.served_by
        at = lab.crash(owner)
        target = harness.wait_moved_from(owner)
        assert {owner, target} == {"n1", "n2"}
        assert_took_over(harness, target, owner, at, EVICTED)
        assert harness.finish().outage(at).ms < MAX_FAILOVER_MS
        assert harness.tenures("n3") == [] and harness.shared() == 0


@pytest.mark.lab
@pytest.mark.long
@pytest.mark.slow
@needs_root
def test_eight_nodes_settle_of_which_the_last_does_not_vote() -> None:
    with running_lab("eight", nodes=8) as lab:
        shown = json.loads(lab.hamgr("n8", "status", "--json").stdout)
    assert (shown["health"], shown["voters"], shown["voters_reachable"]) == ("healthy", 7, 7)
    assert [node["name"] for node in shown["nodes"] if not node["voter"]] == ["n8"]
