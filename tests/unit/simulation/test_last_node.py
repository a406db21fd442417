"""Tests of the recovery of the last node in the simulator (protocol rule 28)."""

from collections.abc import Callable, Mapping

import pytest
from msgspec.structs import replace

from hamgr.engine import engine, recovery
from hamgr.engine.view import ClusterView
from hamgr.model.records import PLAN, Plan, Record, Recovery
from hamgr.model.types import SECOND, Epoch, GroupName
from tests.simulator.last_node import LastNodeWorld, Procedure
from tests.simulator.scenario import Scenario

pytestmark = [pytest.mark.ci, pytest.mark.timeout(300)]

CASES = {
    "holder-survives": (1, ("address", "service"), Procedure()),
    "successor-survives": (2, ("replicas", "clone"), Procedure(survivor="successor")),
    "fencing-required": (3, ("fenced",), Procedure(survivor="voter")),
    "unseen-epochs": (4, ("units",), Procedure(survivor="voter", unseen_switchovers=2)),
    "survivor-reboots": (5, ("service",), Procedure(unseen_switchovers=1, survivor_reboots=True)),
    "returned-majority": (6, ("address",), Procedure(returned_nodes_are_cut_off=True)),
    "crash-in-finish": (7, ("service",), Procedure(survivor="successor", crash_in_finish=True)),
    "node-destroyed": (8, ("address",), Procedure(survivor="voter", destroyed=1)),
}


def run(case: str) -> LastNodeWorld:
    seed, groups, procedure = CASES[case]
    scenario = Scenario(seed=seed, groups=groups, fault_period=SECOND, recovery_period=200 * SECOND)
    world = LastNodeWorld(scenario, procedure)
    world.run()
    return world


def violations(world: LastNodeWorld) -> set[str]:
    return {violation.kind for violation in world.checker.violations}


def change_first_plan(
    monkeypatch: pytest.MonkeyPatch, change: Callable[[ClusterView, Plan], Plan]
) -> None:
    """Put a bug into the plan with which a recovery begins."""
    correct = recovery.initial_records

    def initial_records(
        view: ClusterView, order: Recovery, maintenance: Mapping[GroupName, Epoch]
    ) -> dict[str, Record]:
        records = correct(view, order, maintenance)
        plan = records[PLAN]
        assert isinstance(plan, Plan)
        return {**records, PLAN: change(view, plan)}

    monkeypatch.setattr(recovery, "initial_records", initial_records)


@pytest.mark.parametrize("case", CASES)
def test_groups_run_on_the_survivor_and_the_cluster_returns(case: str) -> None:
    world = run(case)
    assert world.checker.violations == []
    assert world.checker.overlaps == 0
    assert "run alone" in world.steps
    if not world.procedure.crash_in_finish:
        assert world.checker.activations == world.activations_alone, "a group was restarted"
    plan = world.plan()
    assert plan is not None and plan.recovery is None
    assert sorted(plan.voters.names) == ["n1", "n2", "n3"]
    for group in world.spec.groups:
        serving = [host for host in world.hosts.values() if host.serving(group.name)]
        assert len(serving) == (3 if group.clone else 1)


def test_reuse_of_unseen_epochs_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def continue_from_known_epochs(view: ClusterView, plan: Plan) -> Plan:
        groups = {
            name: replace(group, max_epoch=view.planned[name].max_epoch)
            for name, group in plan.groups.items()
        }
        return replace(plan, groups=groups)

    change_first_plan(monkeypatch, continue_from_known_epochs)
    world = run("unseen-epochs")
    assert violations(world) == {"plan"}
    assert world.steps[-1] == "start"


def test_returned_nodes_that_ignore_the_recovery_are_detected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(engine, "superseding_revision", lambda *_: 0)
    world = run("returned-majority")
    assert violations(world) & {"two active", "epoch order"}
    assert world.steps[-1] == "run alone"


def test_survivor_that_starts_nothing_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    change_first_plan(monkeypatch, lambda view, plan: replace(plan, standby=(view.node,)))
    world = run("holder-survives")
    assert violations(world) == {"downtime"}
    assert world.steps[-1] == "start"
