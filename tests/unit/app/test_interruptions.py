"""Each procedure ends in the old state or the new one, wherever it is interrupted (rule 35.13).

The real worker runs the real steps against `site_model`. A run without a fault lists the moments
before and after each action and each checkpoint, so a new step is tested without a change here.
"""

import inspect
from dataclasses import replace
from typing import get_type_hints

import pytest

from hamgr.app.adopt import AdoptApp, AdoptSteps
from hamgr.app.cluster.actions import AppCluster
from hamgr.app.configure import ConfigureSteps
from hamgr.app.growth import GrowSteps, ReturnSteps
from hamgr.app.restore import RestoreSteps
from hamgr.app.steps import AppProcedure
from hamgr.app.upgrade import DowngradeSteps, UpgradeSteps
from hamgr.config.apps.table import REMOVED, RETURNING
from hamgr.model.operation import OperationState
from hamgr.procedures import PROCEDURES
from tests.unit.app.site_model import PARTS, Violation
from tests.unit.app.trials import ADOPTED, SCENARIOS, Fault, Trial

pytestmark = pytest.mark.ci


@pytest.fixture(autouse=True)
def _model(monkeypatch):
    monkeypatch.setattr(AppCluster, "of", lambda run, app: run._trial.cluster)


def tried(scenario, faults):
    trial = Trial(scenario, faults)
    try:
        return trial.run()
    except Violation as error:
        places = [(fault.name, trial.moments[number].name) for number, fault in faults.items()]
        raise Violation(f"{error} after {places}") from None


def explore(scenario):
    """Try each fault at each moment, and a second one during each distinct way back."""
    plain = tried(scenario, {})
    assert plain.state is OperationState.DONE
    ways_back = {}
    for number, moment in enumerate(plain.moments):
        for fault in Fault if moment.can_fail else (Fault.KILL, Fault.CANCEL):
            moments = tried(scenario, {number: fault}).moments
            if fault is Fault.ERROR:
                ways_back[tuple(each for each in moments if each.is_undoing)] = number, moments
    for first, moments in ways_back.values():
        for number, moment in enumerate(moments[first + 1 :], first + 1):
            tried(scenario, {first: Fault.ERROR, number: Fault.KILL})
            if moment.can_fail:
                tried(scenario, {first: Fault.ERROR, number: Fault.ERROR})


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_procedure_ends_in_the_old_state_or_the_new_one(scenario):
    try:
        explore(scenario)
    except Violation as error:
        pytest.fail(str(error))


@pytest.mark.parametrize(
    ("scenario", "steps", "action", "defect"),
    [
        ("restore", RestoreSteps, "return_files", lambda self: None),
        ("restore", RestoreSteps, "is_replaced", lambda self: False),
        ("restore when stopped", RestoreSteps, "resume", lambda self: self.cluster.downtime.end()),
        ("configure", ConfigureSteps, "withdraw", lambda self: None),
        ("configure", ConfigureSteps, "recover", lambda self: None),
        ("grow", GrowSteps, "copy", lambda self: self.cluster.members.add_members("")),
        ("cancel growth", ReturnSteps, "unpin", lambda self: self.cluster.members.pin("")),
        ("upgrade", DowngradeSteps, "withdraw_release", lambda self: None),
        ("upgrade", RestoreSteps, "replace_files", lambda self: None),
        ("upgrade", UpgradeSteps, "stop_again", lambda self: None),
        ("adopt", AdoptSteps, "resume_old", lambda self: None),
        ("adopt", AdoptSteps, "return_database", lambda s: s.cluster.setup.enter_stage(RETURNING)),
        ("adopt", AdoptSteps, "is_new_open", lambda self: False),
    ],
)
def test_planted_defect_is_found(scenario, steps, action, defect, monkeypatch):
    monkeypatch.setattr(steps, action, defect)
    with pytest.raises(Violation):
        explore(scenario)


def test_each_procedure_has_a_scenario():
    procedures = {each for each in PROCEDURES if issubclass(each, AppProcedure)}
    assert procedures == {type(procedure) for procedure, _ in SCENARIOS.values()}


@pytest.mark.parametrize("part", PARTS)
def test_model_has_the_actions_of_the_real_cluster(part):
    def actions(kind):
        found = inspect.getmembers(kind, inspect.isfunction)
        return {n: [*inspect.signature(f).parameters] for n, f in found if not n.startswith("_")}

    assert actions(PARTS[part]) == actions(get_type_hints(AppCluster)[part])


def test_database_that_does_not_start_under_hamgr_returns_to_debian(monkeypatch):
    monkeypatch.setitem(SCENARIOS, "broken", (AdoptApp("crm"), replace(ADOPTED, has_primary=False)))
    plain = tried("broken", {})
    for number, moment in enumerate(plain.moments):
        for fault in (Fault.KILL, Fault.ERROR if moment.can_fail else Fault.CANCEL):
            site = tried("broken", {number: fault}).site
            assert site.is_old_running and site.stage == REMOVED
    monkeypatch.setitem(
        SCENARIOS, "again", (AdoptApp("crm"), replace(plain.site, has_primary=True))
    )
    assert tried("again", {}).state is OperationState.DONE
