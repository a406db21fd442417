"""A bounded check of rule 27.5: an idle engine acts like one that evaluates every monitor."""

from collections.abc import Callable
from functools import cache
from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.engine.controller import GroupController
from hamgr.engine.engine import Engine
from hamgr.model.spec import ServiceSpec
from hamgr.model.types import MILLISECOND, SECOND
from tests.unit.engine.cluster import SPEC, Cluster, settled

pytestmark = pytest.mark.ci

PHASES_MS = (0, 105)
FAULTS: dict[str, Callable[[Cluster], None]] = {
    "one failed monitor": lambda cluster: cluster.failing.update({("n1", "monitor"): 1}),
    "failing monitors": lambda cluster: cluster.failing.update({("n1", "monitor"): 99}),
    "isolation": lambda cluster: cluster.cuts.update(
        {("n1", "n2"), ("n1", "n3"), ("n2", "n1"), ("n3", "n1")}
    ),
    "stall": lambda cluster: cluster.stall("n1", SPEC.timing.failure_timeout),
    "crash": lambda cluster: cluster.crash("n1"),
    "shutdown": lambda cluster: cluster.stop("n1"),
}
APPLY = Engine._apply


def apply_without_evaluation(engine: Engine, event: Any, now: int, effects: Any) -> None:
    was_idle = engine.is_idle(now)
    APPLY(engine, event, now, effects)
    if was_idle:
        engine._changed = False
        engine._idle_from = now


MUTANTS: dict[str, tuple[type, str, object]] = {
    "every-event-is-routine": (Engine, "_apply", apply_without_evaluation),
    "monitors-await-evaluation": (GroupController, "begin_monitors", lambda *_: []),
}


def reaction(fault: str, phase_ms: int, *, is_idle: bool = True) -> list[str]:
    """Return the actions of all nodes after a fault of the holder, with their times."""
    service = ServiceSpec(name="web", monitor_interval=70 * MILLISECOND)
    group = replace(SPEC.groups[0], services=(service,))
    cluster = settled(Cluster(replace(SPEC, groups=(group,))))
    cluster.advance(3 * SECOND + phase_ms * MILLISECOND)
    assert cluster.engines["n1"].is_idle(cluster.now) == is_idle
    cluster.lines.clear()
    FAULTS[fault](cluster)
    cluster.advance(2 * SECOND)
    return cluster.lines


@cache
def reference(fault: str, phase_ms: int) -> list[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Engine, "is_idle", lambda *_: False)
        return reaction(fault, phase_ms, is_idle=False)


@pytest.mark.parametrize("phase_ms", PHASES_MS)
@pytest.mark.parametrize("fault", FAULTS)
def test_idleness_changes_no_action_and_delays_none(fault: str, phase_ms: int) -> None:
    assert reference(fault, phase_ms)
    assert reaction(fault, phase_ms) == reference(fault, phase_ms)


@pytest.mark.parametrize("mutant", MUTANTS)
def test_comparison_finds_a_deliberate_bug(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = {(fault, phase): reference(fault, phase) for fault in FAULTS for phase in PHASES_MS}
    monkeypatch.setattr(*MUTANTS[mutant])
    assert any(reaction(*case) != lines for case, lines in expected.items())
