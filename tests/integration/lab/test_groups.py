"""Two groups that prefer different nodes, each with a client: failing over apart, and together."""

import os
import time
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from hamgr.lab.lab import Lab
from hamgr.lab.spec import LabSpec, vips
from tests.integration.lab.harness import (
    EVICTED,
    MAX_FAILOVER_MS,
    RELEASED,
    WAIT_S,
    Harness,
    assert_took_over,
    assert_uninterrupted,
    healing_harness,
    run_operation,
    running_lab,
)

pytestmark = [pytest.mark.lab, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

ONE, TWO = LabSpec(groups=2).group_names


class Cluster(NamedTuple):
    lab: Lab
    began: dict[str, str]
    """Where each group was at first."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_lab("group", groups=2) as lab:
        with healing_harness(lab) as harness:
            began = {
                group: harness._replace(group=group).plan["holder"]["node"] for group in (ONE, TWO)
            }
        yield Cluster(lab, began)


@pytest.fixture
def harnesses(cluster: Cluster) -> Iterator[tuple[Harness, Harness]]:
    """The same cluster, seen with the eyes of either group."""
    with healing_harness(cluster.lab) as one, cluster.lab.probe(vips(TWO)[0]) as client:
        client.wait_served(WAIT_S)
        yield one, one._replace(client=client, group=TWO)


def move(harness: Harness, target: str) -> None:
    """Have a group on this node."""
    owner, since = harness.client.served_by, time.monotonic_ns()
    if owner != target:
        run_operation(harness, target, "switchover", harness.group, "--to", target)
        assert harness.wait_moved_from(owner) == target
        assert_took_over(harness, target, owner, since, RELEASED)
        harness.lab.wait_settled()


def test_each_starts_on_the_node_that_it_prefers(cluster: Cluster) -> None:
    assert cluster.began == {ONE: "n1", TWO: "n2"}


def test_the_crash_of_one_owner_moves_its_group_and_the_other_feels_nothing(
    harnesses: tuple[Harness, Harness],
) -> None:
    one, two = harnesses
    move(one, "n1")
    move(two, "n2")
    with one.lab.watch() as watcher, one.lab.probe(vips(TWO)[0]) as client:
        client.wait_served(WAIT_S, by=["n2"])
        successor, since = one.plan["successor"]["node"], time.monotonic_ns()
        one.lab.crash("n1")
        assert one.wait_moved_from("n1") == successor
        assert_took_over(one, successor, "n1", since, EVICTED)
        one.lab.heal()
        assert_uninterrupted(two._replace(client=client, watcher=watcher), "n2", since)
    assert one.shared() == 0
    assert one.finish().outage(since).ms < MAX_FAILOVER_MS


def test_the_crash_of_the_owner_of_both_moves_both_each_to_its_own_heir(
    harnesses: tuple[Harness, Harness],
) -> None:
    one, two = harnesses
    owner = one.client.served_by
    move(two, owner)
    heirs, since = [harness.plan["successor"]["node"] for harness in harnesses], time.monotonic_ns()
    one.lab.crash(owner)
    assert [harness.wait_moved_from(owner) for harness in harnesses] == heirs
    for harness, successor in zip(harnesses, heirs, strict=True):
        assert_took_over(harness, successor, owner, since, EVICTED)
        assert harness.finish().outage(since).ms < MAX_FAILOVER_MS
    assert one.shared() == 0
