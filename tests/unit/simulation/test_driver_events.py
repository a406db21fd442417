"""Tests that promotion scores, node attributes and replica notifications reach a simulated run."""

import pytest

from hamgr.model.types import SECOND
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.world import World

pytestmark = pytest.mark.quick


def run(*faults: Fault) -> tuple[World, str]:
    """Run a replicated group without violations. Return the world and the final holder."""
    world = World(Scenario(seed=3, groups=("replicas",), faults=faults, ensemble_inside=False))
    assert world.run().violations == ()
    [holder] = [host.name for host in world.hosts.values() if host.serving("g1")]
    return world, holder


CRASH = Fault(at=14 * SECOND, kind="crash", target="n1")


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["replica_lags", "unhealthy"])
@pytest.mark.parametrize(("ineligible", "other"), [("n2", "n3"), ("n3", "n2")])
def test_ineligible_node_is_not_promoted_even_after_its_agent_restarts(
    kind: str, ineligible: str, other: str
) -> None:
    restart = Fault(at=5 * SECOND, kind="restart_agent", target=ineligible)
    _, holder = run(Fault(at=4 * SECOND, kind=kind, target=ineligible), restart, CRASH)
    assert holder == other


@pytest.mark.ci
def test_replicas_are_notified_of_the_new_primary() -> None:
    world, holder = run(CRASH)
    replicas = [host for host in world.hosts.values() if host.name != holder]
    assert [host.services.primaries["g1"].node for host in replicas] == [holder] * 2
