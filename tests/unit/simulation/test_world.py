"""Tests of whole simulated clusters: determinism, failover, and the invariants."""

import json
import os
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest

from hamgr.engine.engine import Engine
from hamgr.engine.preparation import Preparation
from hamgr.model.effects import Effect
from hamgr.model.events import Event
from hamgr.model.types import CLIENTS, SECOND
from tests.simulator.checks.convergence import RETURN_AFTER_REORDERING
from tests.simulator.checks.safety import UNREPORTED_INSTANCE
from tests.simulator.generators import scenario_for
from tests.simulator.incidents import INCIDENTS
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.trace import format_timeline
from tests.simulator.world import World
from tests.support.limitations import expect, known_limitation
from tests.unit.simulation.fingerprint import SHORT, fingerprint

pytestmark = pytest.mark.ci


REGRESSIONS = sorted((Path(__file__).parent / "regressions").glob("*.json"))
"""Reduced scenarios that once failed. `-check-` in a name marks a bug in an invariant check."""
SEEDS = 4
CHILD = """
import sys
from tests.unit.simulation.fingerprint import fingerprint
sys.stdout.write(fingerprint(3) + fingerprint(7))
"""


def test_run_does_not_depend_on_python_hash_seed() -> None:
    found = set()
    for hash_seed in ("0", "1", "4711"):
        environment = {
            **os.environ,
            "PYTHONHASHSEED": hash_seed,
            "PYTHONPATH": str(Path(__file__).parents[3]),
        }
        found.add(
            subprocess.run(
                [sys.executable, "-c", CHILD],
                env=environment,
                check=True,
                capture_output=True,
                text=True,
            ).stdout
        )
    assert len(found) == 1
    assert len(found.pop()) == 128


def test_recording_the_timeline_does_not_change_the_result() -> None:
    scenario = scenario_for(5, fault_period=SHORT)
    recorded, plain = World(scenario, record=True), World(scenario)
    assert recorded.run() == plain.run()


@pytest.mark.parametrize("fault", ["crash", "isolate"])
@pytest.mark.parametrize("target", ["holder", "successor"])
def test_fault_while_clients_are_quiesced(fault: str, target: str) -> None:
    faults = (
        Fault(at=5 * SECOND, kind="switchover"),
        Fault(at=5 * SECOND + SECOND * 6 // 10, kind=fault, target=target, duration=2 * SECOND),
    )
    world = World(
        Scenario(
            seed=1, groups=("replicas",), quiesced=True, fault_period=5 * SECOND, faults=faults
        )
    )
    for host in world.hosts.values():
        host.services.takes["g1", CLIENTS, "prepare"] = SECOND * 9 // 10
    with patch.object(
        Preparation, "quiesce", autospec=True, side_effect=Preparation.quiesce
    ) as spy:
        assert world.run().violations == ()
    assert spy.called


@known_limitation("S4")
def test_group_does_not_start_beside_a_stray_instance_on_a_node_that_has_not_joined() -> None:
    path = Path(__file__).parent / "regressions/stray-instance-on-unjoined-node.json"
    world = World(msgspec.json.decode(path.read_bytes(), type=Scenario))
    world.run()
    expect(not world.counts[UNREPORTED_INSTANCE], "the group runs on one node only")


@known_limitation("L503")
def test_two_holders_with_drifting_clocks_stop_writing_to_zookeeper() -> None:
    world = World(scenario_for(812539092720))
    assert world.run().violations == ()
    expect(not world.counts[RETURN_AFTER_REORDERING], "no lease needs ZooKeeper without a fault")


def test_different_seeds_give_different_runs() -> None:
    assert fingerprint(3) != fingerprint(4)


def test_cluster_without_faults_serves_its_group_and_stops_writing() -> None:
    world = World(Scenario(seed=1, fault_period=5 * SECOND), record=True)
    result = world.run()
    assert result.violations == ()
    assert (result.activations, result.downtime) == (1, 0)
    late = [line for line in world.timeline or () if line.at > 5 * SECOND and "WROTE" in line.text]
    assert late == []


@pytest.mark.parametrize("inside", [True, False])
def test_successor_takes_over_within_failure_timeout_plus_one_interval(inside: bool) -> None:
    scenario = Scenario(
        seed=2,
        fault_period=5 * SECOND,
        ensemble_inside=inside,
        faults=(Fault(at=5 * SECOND, kind="crash", target="holder"),),
    )
    world = World(scenario, record=True)
    assert world.run().violations == ()
    lines = [line for line in world.timeline or () if line.at >= 5 * SECOND]
    died = next(line.at for line in lines if "FAULT crash" in line.text)
    active = next(line.at for line in lines if line.text == "ACTIVE g1")
    timing = world.spec.timing
    assert active - died < timing.failure_timeout + timing.interval


def test_successor_takes_over_while_zookeeper_is_down() -> None:
    scenario = Scenario(
        seed=2,
        fault_period=9 * SECOND,
        ensemble_inside=False,
        faults=(
            Fault(at=5 * SECOND, kind="zk_down"),
            Fault(at=9 * SECOND, kind="crash", target="holder"),
        ),
    )
    world = World(scenario, record=True)
    result = world.run()
    assert result.violations == ()
    down = [line for line in world.timeline or () if 5 * SECOND <= line.at < 13 * SECOND]
    assert not any("WROTE" in line.text for line in down)
    assert any(line.text == "ACTIVE g1" for line in down)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_sample_seed_violates_no_invariant(seed: int) -> None:
    world = World(scenario_for(seed, fault_period=SHORT), record=True)
    assert world.run().violations == (), "\n".join(format_timeline(world))


@pytest.mark.parametrize("name", sorted(INCIDENTS))
def test_incident_violates_no_invariant(name: str) -> None:
    world = World(scenario_for(1, fault_period=SHORT, incident=name), record=True)
    assert world.run().violations == (), "\n".join(format_timeline(world))


@pytest.mark.parametrize("path", REGRESSIONS, ids=lambda path: path.stem)
@pytest.mark.timeout(600)  # A long scenario has taken a minute on a busy machine.
def test_regression_scenario_violates_no_invariant(path: Path) -> None:
    world = World(msgspec.json.decode(path.read_bytes(), type=Scenario), record=True)
    assert world.run().violations == (), "\n".join(format_timeline(world))


def test_scenario_round_trips_through_json() -> None:
    scenario = scenario_for(8)
    text = msgspec.json.encode(scenario)
    assert json.loads(text)["seed"] == 8
    assert msgspec.json.decode(text, type=Scenario) == scenario


def test_engine_time_never_goes_back_after_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """A resumed node would otherwise refuse a handshake that names one of its own heartbeats."""
    times: defaultdict[Engine, list[int]] = defaultdict(list)
    handle = Engine.handle

    def record_time(engine: Engine, event: Event, now: int) -> list[Effect]:
        times[engine].append(now)
        return handle(engine, event, now)

    monkeypatch.setattr(Engine, "handle", record_time)
    pause = Fault(at=5 * SECOND, kind="pause", target="holder", duration=SECOND)
    World(Scenario(seed=1, faults=(pause,), fault_period=3 * SECOND)).run()
    assert times and all(each == sorted(each) for each in times.values())
