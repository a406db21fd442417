"""Options that select what a command does."""

import json
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.operations.groups import RestartGroup
from hamgr.app.drafts.changes import AppChanges
from hamgr.cli import app_restore, backup, group
from hamgr.cli.main import EX_USAGE, main
from hamgr.config.load import parse
from hamgr.model.database.backups import Period, TaskResult
from hamgr.model.types import SECOND
from tests.unit.config.applications import CLUSTER, stored_text, valid

pytestmark = pytest.mark.quick


def run(command: str, status: int = 0) -> str:
    result = CliRunner().invoke(main, command.split())
    assert result.exit_code == status, result.output
    return result.stdout


@pytest.mark.parametrize(
    ("options", "procedure"),
    [
        ("", RestartGroup("crm")),
        ("--node n1", RestartGroup("crm", "n1")),
        ("--database", RestartDatabase("crm")),
        ("--database --node n1", RestartDatabase("crm", "n1")),
        ("--pending", RestartDatabase("crm", pending=True)),
    ],
)
def test_restart_of_a_group_or_its_database(monkeypatch, options, procedure):
    operation = Mock()
    monkeypatch.setattr(group, "run_operation", operation)
    run(f"group restart crm {options}")
    assert operation.call_args.args == (procedure,)


@pytest.mark.parametrize(
    "command",
    [
        "group restart crm --pending --node n1",
        "app restore --yes",
        "app restore --copy",
        "app restore --remove-copy --to latest",
        "app backup --list --accept-deletion",
        "app backup --json",
        "database backup --list --full",
        "database restore --yes",
        "config show --completed --applied",
        "config show --timing 250ms",
    ],
)
def test_missing_or_conflicting_options_are_refused(command):
    run(command, EX_USAGE)


def test_removal_of_a_copy_restores_nothing(monkeypatch):
    config = valid(stored_text())
    calls = Mock()
    monkeypatch.setattr(AppChanges, "applied", lambda _: ("", config, 1))
    monkeypatch.setattr(app_restore.copies, "remove", calls.remove)
    monkeypatch.setattr(app_restore, "run_operation", calls.restore)
    run("app restore --remove-copy crm")
    calls.restore.assert_not_called()
    run("app restore --to latest --yes")
    calls.remove.assert_called_once()
    assert {*calls.restore.call_args.kwargs} == {"yes", "timeout", "no_wait", "as_json", "run_dir"}


def test_backups_of_a_database_are_listed(monkeypatch):
    found = TaskResult(periods=(Period(10, 50),))
    monkeypatch.setattr(backup, "DatabaseClient", Mock())
    monkeypatch.setattr(backup, "backups", Mock(complete=lambda *_: (found, None)))
    assert json.loads(run("database backup --list --json"))["periods"][0]["end"] == 50


def test_completed_file_is_valid(tmp_path):
    file = tmp_path / "hamgr.toml"
    file.write_text('[cluster]\nname = "acme"\n' + CLUSTER[CLUSTER.index("[node") :])
    config = parse(run(f"config show --completed --timing 250ms {file}")).config
    assert config is not None
    assert config.heartbeat.interval == SECOND // 4
