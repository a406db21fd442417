"""What the operator learns of a procedure that can neither finish nor be undone."""

import pytest

from hamgr.admin.operations import worker
from hamgr.admin.operations.execution import DETAIL_LENGTH_MAX, OperationError
from hamgr.app.adopt import AdoptApp
from hamgr.app.cluster.actions import AppCluster
from hamgr.app.restore import RestoreApp
from hamgr.model.records import StopOrder
from hamgr.procedures import PROCEDURES
from tests.unit.app.trials import Attempt, Trial

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def _model(monkeypatch):
    monkeypatch.setattr(AppCluster, "of", lambda run, app: run._trial.cluster)


def result_of(trial):
    return worker._outcome(Attempt(trial), trial.operation(), PROCEDURES)[1][:DETAIL_LENGTH_MAX]


def fail(*_):
    raise OperationError("a long cause " * 400)


@pytest.mark.parametrize("broken", ["db", "proxy"])
def test_adoption_that_leaves_users_unserved_sends_alerts(broken):
    trial = Trial("adopt", {})
    trial.procedure = AdoptApp("crm", enables_alerts=True)
    trial.site.has_primary = broken != "db"
    watched, enabled = [], []
    setup = trial.cluster.setup
    setup.await_groups = lambda *groups: broken in groups and fail()
    setup.announce = lambda in_use, **_: watched.append(in_use)
    setup.enable_alerts = lambda: enabled.append(True)
    result_of(trial)
    assert enabled
    assert broken in watched[-1]


def test_restore_that_cannot_return_the_files_stays_stopped_and_names_them():
    trial = Trial("restore", {})

    def install(_):
        trial.site.has_primary = False
        fail()

    trial.cluster.database.install = install
    trial.cluster.nodes.call = lambda *_: "/kept/files" if trial.site.has_primary else fail()
    assert "/kept/files" in result_of(trial)
    assert trial.site.order.until


@pytest.mark.parametrize("scenario", ["restore", "downgrade"])
def test_failed_start_does_not_advise_replacing_the_data_again(scenario):
    trial = Trial(scenario, {})
    trial.cluster.downtime.end = fail
    assert "do not repeat" in result_of(trial)


@pytest.mark.parametrize("has_kept_files", [False, True])
def test_database_alone_is_not_restored_beside_files_of_an_unfinished_restore(has_kept_files):
    trial = Trial("restore", {})
    trial.procedure = RestoreApp("crm", database_only=True)
    trial.site.order = StopOrder(until=RestoreApp("crm", database_only=has_kept_files).command)
    result_of(trial)
    assert trial.site.is_served == bool(trial.site.installed) == has_kept_files


@pytest.mark.parametrize(
    ("scenario", "last"), [("upgrade", "try_new_version"), ("adopt", "stop_old")]
)
def test_each_undoing_action_shows_its_own_line(monkeypatch, scenario, last):
    trial = Trial(scenario, {})
    monkeypatch.setattr(trial.procedure.step_list, last, fail)
    result_of(trial)
    checkpoint = trial.operation().checkpoint
    position = checkpoint.data["position"]
    lines = [line for line in checkpoint.log if line.startswith("going back")]
    assert len(lines) == position["undone"] > 1
