"""`hamgr recover` waits for the survivor's first backup, however large it is (rule 28.7)."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr import waiting
from hamgr.admin.recovery import services
from hamgr.model.database.backups import BACKUP_JOB
from hamgr.model.errors import HamgrError
from hamgr.model.jobs import RunState

pytestmark = pytest.mark.quick

TIMEOUT_S = 100


@pytest.mark.parametrize(
    ("job", "runs", "succeeds"),
    [
        pytest.param(BACKUP_JOB.format("db"), lambda now: now > 10, True, id="runs"),
        pytest.param(BACKUP_JOB.format("db"), lambda now: now % 2, False, id="keeps failing"),
        pytest.param("another", lambda now: True, False, id="does not run"),
    ],
)
def test_time_of_a_running_backup_does_not_count(job, runs, succeeds, monkeypatch):
    clock = Mock(now=0)
    clock.monotonic = lambda: clock.now
    clock.sleep = lambda _: setattr(clock, "now", clock.now + 1)

    def status(_):
        run = Mock(state=RunState.RUNNING if runs(clock.now) else RunState.FAILED)
        found = Mock(group="crm", runs=[run])
        found.name = job
        return Mock(jobs=[found], databases={"crm": {"db": Mock()}}, snapshot=None)

    def obstacles(*_):
        return ["the backups"] if clock.now < 3 * TIMEOUT_S else []

    monkeypatch.setattr(waiting, "time", clock)
    monkeypatch.setattr(services, "time", clock, raising=False)
    monkeypatch.setattr(services.agent, "status", status)
    monkeypatch.setattr(services, "_backup_obstacles", obstacles)
    with nullcontext() if succeeds else pytest.raises(HamgrError):
        services.take_over_backups(Mock(applications={}), Path(), TIMEOUT_S, Mock())
