"""No restore combines a survivor's database with the former site's files unasked (rule 28.7)."""

from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from click.testing import CliRunner

from hamgr.app.drafts import old_repository
from hamgr.app.node.repository import AppRepository
from hamgr.cli import app_restore
from hamgr.options.times import format_time
from tests.support.file_backups import SavedApplication

pytestmark = pytest.mark.quick

FILES_SAVED = 1_700_000_000
SURVIVOR = FILES_SAVED + 1000


@pytest.fixture
def restores(monkeypatch):
    """A function that runs `hamgr app restore` on a survivor, and tells whether it has begun."""
    own = SavedApplication(Path("/mount"), Path("/storage"), site=SURVIVOR)
    monkeypatch.setattr(app_restore, "app_changes", MagicMock())
    monkeypatch.setattr(app_restore, "installed", lambda *_: own.app)
    monkeypatch.setattr(app_restore, "read_application", lambda _: (None, own.app, own.secrets))

    def run(at, *options, database=SURVIVOR, files=0):
        snapshot = Mock(began=FILES_SAVED + 0.5, value={"part": "files", "site": files}.get)
        monkeypatch.setattr(AppRepository, "snapshots", [snapshot])
        monkeypatch.setattr(old_repository, "database_site", lambda *_: database)
        monkeypatch.setattr(app_restore, "run_operation", operation := Mock())
        target = format_time(at) if at else "latest"
        result = CliRunner().invoke(app_restore.restore, ["--yes", "--to", target, *options])
        assert operation.called or "--accept-former-files" in f"{result.output}{result.exception}"
        return operation.called

    return run


def test_living_survivor_needs_its_own_files_or_consent(restores):
    assert not restores(None)
    assert restores(None, files=SURVIVOR)
    assert restores(None, "--database-only")
    assert restores(None, "--accept-former-files")


def test_survivor_that_has_saved_nothing_may_restore_the_former_site(restores):
    assert restores(None, database=0)


def test_time_before_the_last_takeover_can_be_that_of_an_earlier_survivor(restores):
    assert not restores(SURVIVOR - 1)
    assert restores(FILES_SAVED)


def test_late_backup_of_a_former_node_does_not_match(restores):
    assert not restores(FILES_SAVED, database=FILES_SAVED - 10)
