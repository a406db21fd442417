"""A node executes only the running operation's order, and reports how that has ended."""

import os
from unittest.mock import Mock

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from hamgr.agent.startup import apps
from hamgr.app import tasks
from hamgr.app.node import cutover, orders, task_runner
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import RESTARTING, RUNNING, TESTING, StoredAdoption
from hamgr.config.jobs import job_configs
from hamgr.config.load import parse
from hamgr.model.operation import Checkpoint, Operation, OperationState, StepProgress, TaskOrder
from hamgr.model.records import Request
from tests.unit.config.applications import COMPLETE, stored_text, valid

pytestmark = pytest.mark.quick


def single(stage):
    text = stored_text(profile=COMPLETE)
    stored = valid(text).stored
    adoption = StoredAdoption(node="n2", product="postgresql", port=5432, cluster="main")
    state = replace(stored.app["crm"], stage=stage, adoption=adoption)
    return with_stored(text, replace(stored, app={"crm": state}))


CONFIG = valid(single(TESTING))
APP = CONFIG.application("crm")
SECRETS = AppSecrets()


def report():
    return apps.AppSetup("n2", [APP]).reports()["crm"].task


@pytest.fixture
def run(tmp_path, monkeypatch):
    for module in (orders, apps):
        monkeypatch.setattr(module, "task_report_file", lambda _: tmp_path / "report")
    monkeypatch.setattr(apps, "NEXT_REVISION", tmp_path / "next")
    monkeypatch.setattr(orders, "STATE_DIR", tmp_path)
    monkeypatch.setattr(orders, "ORDER_WAIT_S", 0)
    monkeypatch.setattr(orders, "read_application", lambda _: (CONFIG, APP, SECRETS))

    def run(
        task,
        execute=task_runner.execute,
        stored="1",
        given="1",
        app="crm",
        state=OperationState.RUNNING,
    ):
        checkpoint = Checkpoint(
            state=state, task=TaskOrder(id=stored, caller="step", request=to_builtins(task))
        )
        operation = Operation(name="any", arguments={"app": app}, checkpoint=checkpoint)
        snapshot = Mock(requests=[Request(id="7", kind="operation", operation=operation)])
        monkeypatch.setattr(orders.agent, "status", lambda _: Mock(snapshot=snapshot))
        try:
            orders.run_order("crm", "task", given, execute)
        except SystemExit as end:
            return not end.code
        return True

    return run


def test_status_has_the_start_the_progress_and_the_result(run, tmp_path):
    task = tasks.ReplaceFiles(tasks.FileSelection(label="a", target=None))

    def execute(request, context):
        assert request == task and not report().is_finished
        context.progress(StepProgress(done=1, total=2, unit="files"))
        assert report().progress.done == 1
        return "notes"

    assert run(task, execute)
    assert report().is_finished and report().result == "notes"
    assert (tmp_path / "report").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    "other",
    [
        {"stored": "2"},
        {"app": "erp"},
        {"state": OperationState.PENDING},
        {"task": tasks.BackUpFiles()},
    ],
)
def test_anything_but_the_order_is_refused(run, other):
    execute = Mock()
    assert not run(**{"task": tasks.SetPassword(), "execute": execute, **other})
    assert not execute.called


@pytest.mark.parametrize("kind", [AppError, OSError, ValueError])
def test_error_is_masked_and_bounded(run, kind):
    password = SECRETS.value("database.password")
    assert not run(tasks.SetPassword(), Mock(side_effect=kind(f"\udcff {password}" * 900)))
    assert report().is_finished and 1000 < len(str(report().error)) < 2100
    assert password[:8] not in str(report().error)


def test_migration_runs_once_even_after_a_reboot(run, tmp_path):
    execute = Mock(return_value=None)
    assert run(tasks.MigrateData(), execute) and run(tasks.MigrateData(), execute)
    (tmp_path / "report").unlink()
    assert not run(tasks.MigrateData(), execute)
    assert execute.call_count == 1


def test_abandoned_task_leaves_the_report_of_a_later_one(run):
    run(tasks.SetPassword(), lambda *_: run(tasks.SetPassword(), lambda *_: None, "2", "2"))
    assert report().id == "2"


@pytest.mark.parametrize("stage", [RESTARTING, TESTING, RUNNING])
def test_job_exists_at_each_stage_without_a_timeout(stage):
    jobs = job_configs(parse(single(stage)).config)
    assert [job.timeout for job in jobs if job.name == "task"] == [0]


@pytest.fixture
def server(monkeypatch):
    """The old server after an interrupted cutover."""
    server = Mock()
    server.client.read_from_agent().parsed.config = CONFIG
    monkeypatch.setenv("HAMGR_NODE", "n2")
    monkeypatch.setattr(os, "umask", Mock())
    monkeypatch.setattr(cutover, "ConfigClient", lambda *_: server.client)
    monkeypatch.setattr(cutover, "old", server)
    monkeypatch.setattr(cutover, "_mirrors", lambda _: [server])
    return server


def test_repeated_cutover_lets_users_work_while_it_copies(run, server):
    assert run(tasks.StopOldInstallation())
    steps = ["resume", "verify_directories", "update", "stop", "update", "verify_directories"]
    assert [call[0] for call in server.mock_calls if call[0] in steps] == steps


@pytest.mark.parametrize(
    "task", [tasks.ResumeOldInstallation(), tasks.CopyOldFiles(), tasks.StopOldInstallation()]
)
@pytest.mark.parametrize("is_known", [True, False])
def test_nothing_is_copied_or_resumed_after_the_cutover(run, server, task, is_known):
    if is_known:
        server.client.read_from_agent().parsed.config = valid(single(RUNNING))
    else:
        server.client.amend.side_effect = AppError("the record has changed")
    assert not run(task)
    assert not server.resume.called and not server.update.called
