"""Test separate and joint failovers of two groups that prefer different nodes."""

import time
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from tests.integration.lab.harness import (
    EVICTED,
    RELEASED,
    WAIT_S,
    Harness,
    assert_took_over,
    assert_uninterrupted,
    healing_harness,
    run_operation,
    running_lab,
)
from tests.lab.lab import Lab
from tests.lab.spec import LabSpec, vips

pytestmark = pytest.mark.nightly


FIRST, SECOND = LabSpec(groups=2).group_names


class Cluster(NamedTuple):
    lab: Lab
    initial_holders: dict[str, str]
    """The node on which each group first started."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_lab("group", groups=2) as lab:
        with healing_harness(lab) as harness:
            initial_holders = {
                group: harness._replace(group=group).plan["holder"]["node"]
                for group in (FIRST, SECOND)
            }
        yield Cluster(lab, initial_holders)


@pytest.fixture
def harnesses(cluster: Cluster) -> Iterator[tuple[Harness, Harness]]:
    """A harness for each of the two groups, on the same cluster."""
    with healing_harness(cluster.lab) as first, cluster.lab.probe(vips(SECOND)[0]) as client:
        client.wait_served(WAIT_S)
        yield first, first._replace(client=client, group=SECOND)


def move(harness: Harness, target: str) -> None:
    """Switch the group over to `target` unless it already runs there."""
    holder, since = harness.client.served_by, time.monotonic_ns()
    if holder != target:
        run_operation(harness, target, "switchover", harness.group, "--to", target)
        assert harness.wait_moved_from(holder) == target
        assert_took_over(harness, target, holder, since, RELEASED)
        harness.lab.wait_settled()


def test_each_group_starts_on_its_preferred_node(cluster: Cluster) -> None:
    assert cluster.initial_holders == {FIRST: "n1", SECOND: "n2"}


def test_crash_of_one_holder_does_not_affect_other_group(
    harnesses: tuple[Harness, Harness],
) -> None:
    first, second = harnesses
    move(first, "n1")
    move(second, "n2")
    with first.lab.watch() as watcher, first.lab.probe(vips(SECOND)[0]) as client:
        client.wait_served(WAIT_S, by=["n2"])
        successor, since = first.plan["successor"]["node"], time.monotonic_ns()
        first.lab.crash("n1")
        assert first.wait_moved_from("n1") == successor
        assert_took_over(first, successor, "n1", since, EVICTED)
        first.lab.heal()
        assert_uninterrupted(second._replace(client=client, watcher=watcher), "n2", since)
    assert first.shared() == 0
    assert first.finish().outage(since).ms < first.max_failover_ms


def test_crash_of_common_holder_moves_each_group_to_its_successor(
    harnesses: tuple[Harness, Harness],
) -> None:
    first, second = harnesses
    holder = first.client.served_by
    move(second, holder)
    successors, since = (
        [harness.plan["successor"]["node"] for harness in harnesses],
        time.monotonic_ns(),
    )
    first.lab.crash(holder)
    assert [harness.wait_moved_from(holder) for harness in harnesses] == successors
    for harness, successor in zip(harnesses, successors, strict=True):
        assert_took_over(harness, successor, holder, since, EVICTED)
        assert harness.finish().outage(since).ms < first.max_failover_ms
    assert first.shared() == 0
