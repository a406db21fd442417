"""`hamgr database backup` follows a primary that moves."""

from itertools import chain, repeat
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from hamgr.cli import backup
from hamgr.client import jobs
from hamgr.client.agent import AgentRefused
from hamgr.control import ErrorCode
from hamgr.model.database.backups import DISCARD_FUTURE, REPEATED
from hamgr.model.jobs import Run, RunState, Trigger
from hamgr.model.retention import ACCEPT_DELETION

pytestmark = pytest.mark.quick


NO_HOLDER = AgentRefused("no holder", ErrorCode.NOT_ALLOWED)
INTERRUPTED, SUCCEEDED, FAILED = (
    Run(id=1, node="n1", trigger=Trigger.REQUEST, queued_at=1, state=state)
    for state in (RunState.INTERRUPTED, RunState.SUCCEEDED, RunState.FAILED)
)


@pytest.mark.parametrize(
    ("replies", "wait_s", "status"),
    [
        ([INTERRUPTED, NO_HOLDER, INTERRUPTED, SUCCEEDED], 60, 0),
        ([INTERRUPTED, NO_HOLDER], 0.05, 1),
        ([INTERRUPTED], 60, 1),
        ([FAILED, SUCCEEDED], 60, 1),
    ],
)
def test_only_an_interrupted_backup_is_repeated(monkeypatch, replies, wait_s, status):
    start = Mock(side_effect=chain(replies, repeat(replies[-1])))
    job = SimpleNamespace(group="crm", name="db-backup")
    monkeypatch.setattr(backup.DatabaseClient, "find", lambda *_: Mock(group="crm", service="db"))
    monkeypatch.setattr(backup.agent, "status", lambda _: Mock(jobs=[job]))
    monkeypatch.setattr(jobs, "start", start)
    monkeypatch.setattr(jobs, "POLL_S", 0.001)
    monkeypatch.setattr(jobs, "SILENCE_S", wait_s)
    assert CliRunner().invoke(backup.backup, ["--full"], catch_exceptions=False).exit_code == status
    assert all(call.args[-1] == ("full", REPEATED) for call in start.call_args_list[1:])


@pytest.mark.parametrize("argument", [ACCEPT_DELETION, DISCARD_FUTURE])
def test_option_reaches_the_job(monkeypatch, argument):
    run_job = Mock()
    monkeypatch.setattr(backup, "_run_job", run_job)
    CliRunner().invoke(backup.backup, [f"--{argument}"], catch_exceptions=False)
    assert run_job.call_args.args[2] == (argument,)
