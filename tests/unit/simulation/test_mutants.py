"""Tests that the simulator detects every mutant, and that it can shrink and report a failure."""

from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from hamgr.engine.controller import GroupController
from hamgr.engine.engine import Engine
from hamgr.model.effects import Effect
from hamgr.model.events import Event
from hamgr.model.types import SECOND, Instant
from tests.simulator.generators import scenario_for
from tests.simulator.mutants import MUTANTS, SAFETY_VIOLATIONS, run_mutant
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.shrink import shrink
from tests.simulator.trace import format_timeline
from tests.simulator.world import World

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600)]

QUICK = (
    "eviction-threshold-too-low",
    "successor-dropped-with-holder",
    "successor-before-release",
    "acks-after-expiry",
    "released-before-stopped",
    "generation-bump-for-first-group",
    "suspicion-skips-older-generations",
    "startup-cleanup-skipped",
    "no-margin-for-clock-drift",
    "epoch-reused",
    "duplicate-joins-at-once",
    "other-boot-confirms-stop",
    "same-hardware-confirms-stop",
    "late-ring-changes-identity",
    "rejoined-nodes-fence-at-once",
    "failed-probe-confirms-stop",
    "hooks-assumed-stopped",
    "silent-node-confirms-stop",
    "stray-instance-ignored",
    "stray-instance-not-recorded",
    "unrecorded-stray-forgotten",
    "stop-order-drops-grants",
    "stopped-group-fails-over",
    "replicas-stop-before-primary",
    "failed-stop-ignored",
    "stop-within-not-awaited",
    "fence-not-awaited",
    "all-waiting-nodes-fence",
    "fences-without-lease",
    "mutual-fencing",
    "fences-on-own-suspicion",
    "removed-group-not-stopped",
    "replica-restarted-during-stop",
    "loop-delay-not-compensated",
    "unseen-peer-never-suspected",
    "leader-replaced-on-own-suspicion",
    "stale-suspicions-not-reported",
    "standby-ignored",
    "expiry-stops-maintained-group",
    "maintenance-before-stored",
    "services-start-in-reverse",
    "services-stop-in-start-order",
    "clone-recovered-out-of-order",
    "broken-replica-is-eligible",
    "expiry-stops-clones",
    "start-after-ignored",
    "anti-colocation-ignored",
    "services-not-probed",
    "address-failure-ignored",
)
"""The mutants that are detected within about ten runs."""
FIRST_SEEDS = {
    "rejoined-nodes-fence-at-once": 2,
    "unseen-peer-never-suspected": 1,
    "fences-without-lease": 8,
    "mutual-fencing": 6,
    "evicts-on-own-suspicion": 4,
    "old-suspicions-counted": 68,
    "dead-voters-counted-at-once": 16,
    "zk-lease-renewed-by-read": 8,
    "old-generation-still-used": 42,
    "ack-delay-counted-from-startup": 6,
    "lease-dated-from-ack-arrival": 20,
    "fence-not-cancelled": 34,
    "timing-changes-at-once": 4,
    "isolated-leader-does-not-resign": 4,
    "online-write-not-retried": 14,
}
"""A seed that has detected the mutant. The search begins there, which only saves time."""
SLOW = [
    pytest.param(name, marks=(pytest.mark.nightly, pytest.mark.timeout(3600)))
    for name in MUTANTS
    if name not in QUICK
]


@pytest.mark.parametrize("name", [*QUICK, *SLOW])
def test_mutant_is_detected(name: str) -> None:
    mutant = MUTANTS[name]
    results = run_mutant(mutant, FIRST_SEEDS.get(name, 0))
    assert any(mutant.is_detected(result) for result in results)


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_can_be_applied(name: str) -> None:
    with ExitStack() as stack:
        MUTANTS[name].apply(stack)


def test_retry_without_a_lease_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only about one seed in 2,000 exposes this mutant, so the test uses a stored scenario."""
    monkeypatch.setattr(GroupController, "_stop_if_lease_lost", lambda *_: [])
    path = Path(__file__).parent / "regressions/retry-due-after-lease-expiry.json"
    result = World(msgspec.json.decode(path.read_bytes(), type=Scenario)).run()
    assert any(violation.kind in SAFETY_VIOLATIONS for violation in result.violations)


class FailingEngine(Engine):
    """An engine that fails an assertion as soon as it suspects a peer."""

    def handle(self, event: Event, now: Instant) -> list[Effect]:
        effects = super().handle(event, now)
        assert not any(peer.is_suspected for peer in self.view.detector.peers.values())
        return effects


def test_failure_shrinks_to_its_cause_and_prints_a_reproduction_command() -> None:
    crash = Fault(at=6 * SECOND, kind="crash", target="holder")
    noise = tuple(Fault(at=(4 + i) * SECOND, kind="switchover") for i in range(3))
    scenario = replace(scenario_for(1, fault_period=6 * SECOND), faults=(*noise, crash))

    def fails(candidate: Scenario) -> bool:
        return bool(World(candidate, make_engine=FailingEngine).run().violations)

    small = shrink(scenario, fails)
    assert small.faults == (crash,)
    world = World(small, make_engine=FailingEngine, record=True)
    world.run()
    text = "\n".join(format_timeline(world))
    assert "VIOLATION" in text
    assert "python -m tests.simulator --seed 1 --trace" in text
    assert "FAULT crash" in text
