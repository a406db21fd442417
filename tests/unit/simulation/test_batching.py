"""The safety invariants hold while the engine postpones evaluations (rule 27.4).

The generated scenarios have too few groups to reach that rule, so the tests force its delay.
"""

import pytest

from hamgr.engine import engine
from hamgr.model.types import MILLISECOND
from tests.simulator.generators import scenario_for
from tests.simulator.mutants import SAFETY_VIOLATIONS
from tests.simulator.world import World

pytestmark = pytest.mark.ci


_QUICK, _ALL = 4, 100


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=() if seed < _QUICK else pytest.mark.nightly)
        for seed in range(_ALL)
    ],
)
def test_postponed_evaluations_are_safe(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    delay = engine.BATCH_DELAY_MAX if seed % 2 else 25 * MILLISECOND
    monkeypatch.setattr(engine.Engine, "_batch_delay", lambda self: delay)
    monkeypatch.setattr(engine, "BATCH_BURST", 0)
    scenario = scenario_for(seed)
    result = World(scenario).run()
    assert result.activations or set(scenario.groups) == {"clone"}
    assert [each for each in result.violations if each.kind in SAFETY_VIOLATIONS] == []
