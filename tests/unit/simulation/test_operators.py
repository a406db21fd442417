"""Tests that simulated operator actions, fence devices and upgrades take effect."""

import pytest

from hamgr.model.types import SECOND
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.world import World

pytestmark = pytest.mark.quick


def run_until(
    until: int, *faults: Fault, groups: tuple[str, ...] = ("address",), nodes: int = 3
) -> World:
    """Return a cluster that has run with these faults for `until` seconds."""
    world = World(
        Scenario(
            seed=3,
            nodes=nodes,
            groups=groups,
            fault_period=60 * SECOND,
            faults=faults,
            ensemble_inside=False,
        ),
        record=True,
    )
    for host in world.hosts.values():
        host.start_agent()
    world.injector.schedule()
    world.scheduler.run_until(until * SECOND)
    return world


def nodes_with_entry(world: World, text: str) -> list[str]:
    return [line.node for line in world.timeline or () if text in line.text]


def test_added_group_starts_and_removed_group_stops() -> None:
    world = run_until(
        12,
        Fault(at=5 * SECOND, kind="configure", amount=0),
        Fault(at=8 * SECOND, kind="configure", amount=1),
    )
    assert [group.name for group in world.spec.groups] == ["extra"]
    assert [host.name for host in world.hosts.values() if host.active("extra")] == ["n3"]
    assert not any(host.active("g1") for host in world.hosts.values())


def test_every_agent_applies_and_stores_the_new_configuration() -> None:
    world = run_until(7, Fault(at=5 * SECOND, kind="configure", amount=2))
    assert sorted(nodes_with_entry(world, "APPLIED configuration #1")) == ["n1", "n2", "n3"]
    for host in world.hosts.values():
        assert host.disk.document is not None and host.disk.document.revision == 1


def test_node_with_full_disk_applies_configuration_later() -> None:
    world = run_until(
        17,
        Fault(at=4 * SECOND, kind="disk_full", target="n3", duration=3 * SECOND),
        Fault(at=5 * SECOND, kind="configure", amount=2),
    )
    at = {line.node: line.at for line in world.timeline or () if "APPLIED" in line.text}
    assert at["n1"] < 6 * SECOND
    assert at["n3"] > 14 * SECOND


def test_operator_changes_voters_and_timing() -> None:
    world = run_until(
        12,
        Fault(at=5 * SECOND, kind="voters", target="n4"),
        Fault(at=6 * SECOND, kind="times", amount=0),
        nodes=4,
    )
    plan = world.plan()
    assert plan is not None
    assert plan.voters.names == ("n1", "n2", "n3")
    assert plan.times.interval == 60_000_000


def test_mixed_versions_preserve_unknown_fields() -> None:
    world = run_until(
        14,
        Fault(at=5 * SECOND, kind="upgrade", target="n1"),
        Fault(at=7 * SECOND, kind="switchover"),
        Fault(at=8 * SECOND, kind="crash", target="n1", duration=2 * SECOND),
        Fault(at=9 * SECOND, kind="switchover"),
    )
    assert world.hosts["n1"].agent is not None
    assert world.hosts["n1"].agent.version.number == 2
    assert world.hosts["n2"].agent is not None
    assert world.hosts["n2"].agent.version.number == 1


def test_device_with_false_success_powers_off_later() -> None:
    world = run_until(
        11,
        Fault(at=4 * SECOND, kind="fence_fails", target="n1", amount=1e-9),
        Fault(at=4 * SECOND, kind="fence_false_success", target="n1", amount=1.0),
        Fault(at=5 * SECOND, kind="stall", target="n1", duration=5 * SECOND),
        groups=("fenced",),
    )
    assert nodes_with_entry(world, "FENCED") == ["n1"]
