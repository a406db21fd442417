"""The dialogues about an application's backups, and the list of its periods."""

import json
from typing import Any
from unittest.mock import Mock

import click
import pytest
from click.testing import CliRunner

from hamgr.app.drafts.changes import AppChanges
from hamgr.cli import app, app_backup, lost_site, screen
from hamgr.config.jobs import job_configs
from hamgr.config.load import parse
from hamgr.model.database.backups import Period, TaskResult
from hamgr.model.jobs import RunState
from hamgr.model.retention import ACCEPT_DELETION
from tests.unit.config.applications import COMPLETE, TABLE, stored_text, valid

pytestmark = pytest.mark.quick

BACKUP = 'backup = { repository = "s3://b/acme", encryption_key_file = "/key" }\n'


@pytest.mark.parametrize(
    ("files", "both"), [([(5, 20), (30, 60), (70, 80)], [(10, 20), (30, 50)]), ([], [])]
)
def test_only_periods_with_database_and_files_are_recoverable(monkeypatch, files, both):
    config = valid(stored_text(TABLE + BACKUP, COMPLETE))
    monkeypatch.setattr(AppChanges, "applied", lambda _: ("", config, 1))
    found = TaskResult(periods=(Period(10, 50),))
    monkeypatch.setattr(app_backup, "backups", Mock(complete=lambda *_: (found, None)))
    repository = Mock(periods=lambda: [Period(*each) for each in files])
    monkeypatch.setattr(app_backup.AppRepository, "open", lambda *_: repository)
    output = (
        CliRunner().invoke(app.app, ["backup", "--list", "--json"], catch_exceptions=False).output
    )
    assert [(each["start"], each["end"]) for each in json.loads(output)["periods"]] == both
    text = CliRunner().invoke(app.app, ["backup", "--list"], catch_exceptions=False).output
    assert text.count("recoverable:") == max(1, len(both))


@pytest.mark.parametrize(("typed", "status"), [("wrong\n", 1), ("wrong\nright\n", 0)])
def test_installation_continues_only_after_the_passphrase_was_entered(monkeypatch, typed, status):
    monkeypatch.setattr(screen, "is_interactive", lambda: True)
    answers = iter(typed.split())
    monkeypatch.setattr(click, "prompt", lambda *_, **__: next(answers))
    draft = Mock(app=valid(stored_text(TABLE + BACKUP)).application("crm"))
    draft.secrets.copies = {"/key": "right\n"}
    command = click.Command("", callback=lambda: app._have_passphrase_saved(draft, yes=False))
    assert CliRunner().invoke(command).exit_code == status


def test_recovery_asks_for_the_credentials_and_the_passphrase(monkeypatch):
    monkeypatch.setattr(screen, "is_interactive", lambda: True)
    given: dict[str, Any] = {}

    def read(access, texts):
        given.update({key: texts.get(value, value).strip() for key, value in access.items()})

    keys = {"backup.repository": "s3://b"}
    command = click.Command("", callback=lambda: read(*lost_site._credentials(keys)))
    output = CliRunner().invoke(command, input="id\nhush\nopen sesame\n").output
    assert given == {
        "repository": "s3://b",
        "s3_key_file": "id",
        "s3_secret_file": "hush",
        "encryption_key_file": "open sesame",
    }
    assert "hush" not in output and "sesame" not in output


@pytest.mark.parametrize("options", [[], ["--accept-deletion"]])
def test_deletion_is_accepted_for_files_and_database_only_on_request(monkeypatch, options):
    config = valid(stored_text(TABLE + BACKUP, COMPLETE))
    monkeypatch.setattr(AppChanges, "applied", lambda _: ("", config, 1))
    jobs = Mock()
    jobs.repeat_if_interrupted.return_value = Mock(state=RunState.SUCCEEDED, message="")
    monkeypatch.setattr(app_backup, "jobs", jobs)
    CliRunner().invoke(app.app, ["backup", *options], catch_exceptions=False)
    assert [ACCEPT_DELETION in call.args[-2] for call in jobs.method_calls] == [bool(options)] * 4


@pytest.mark.parametrize("options", [[], ["--old-site-down"]])
def test_hold_ends_only_on_request_and_before_the_backups(monkeypatch, options):
    config = valid(stored_text(TABLE + BACKUP, COMPLETE))
    monkeypatch.setattr(AppChanges, "applied", lambda _: ("", config, 1))
    calls = Mock()
    calls.repeat_if_interrupted.return_value = Mock(state=RunState.SUCCEEDED, message="")
    monkeypatch.setattr(app_backup, "jobs", calls)
    monkeypatch.setattr(app_backup, "confirm_old_site_down", calls.confirm)
    CliRunner().invoke(app.app, ["backup", *options], catch_exceptions=False)
    assert calls.method_calls[0][0] == ("confirm" if options else "run")
    assert calls.confirm.call_count == len(options)


def test_second_repository_has_its_own_keys_and_a_job():
    second = ', second_repository = "s3://c/acme", second_s3_endpoint = "other" }'
    config = valid(stored_text(TABLE + BACKUP.replace(" }", second), COMPLETE))
    settings = config.application("crm").backup.second
    assert (settings.repository, settings.s3_endpoint) == ("s3://c/acme", "other")
    assert {"protection", "second-repository"} <= {each.name for each in job_configs(config)}


@pytest.mark.parametrize("place", ["s3://b/acme/copy", "s3://b", "tls://host/a", "relative"])
def test_unusable_second_repository_is_refused(place):
    table = BACKUP.replace(" }", f', second_repository = "{place}" }}')
    errors = parse(stored_text(TABLE + table, COMPLETE), placeholders=True).errors
    assert [each.key for each in errors] == ["app.crm.backup.second_repository"]
