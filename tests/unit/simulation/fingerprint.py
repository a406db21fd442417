"""Digests a short simulation, so that runs can be compared."""

import hashlib

from hamgr.model.types import SECOND
from tests.simulator.generators import scenario_for
from tests.simulator.world import World

SHORT = 8 * SECOND


def fingerprint(seed: int) -> str:
    """Return a digest of the timeline and the result of a seed."""
    world = World(scenario_for(seed, fault_period=SHORT), record=True)
    result = world.run()
    text = repr([(line.at, line.node, line.text) for line in world.timeline or ()])
    return hashlib.sha256((text + repr(result)).encode()).hexdigest()
