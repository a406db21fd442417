"""No restore combines a survivor's database with the former site's files unasked (rule 28.7)."""

import asyncio
from datetime import UTC, datetime
from functools import partial
from itertools import starmap
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from click.testing import CliRunner

from hamgr.adapters.restic import ResticSnapshot
from hamgr.app.drafts import old_repository
from hamgr.app.node.repository import AppRepository
from hamgr.app.secrets import AppError
from hamgr.cli import app_restore
from hamgr.databases.postgresql.pgbackrest.repository import Repository, decode_sites, sites_path
from hamgr.options.backup import BackupSettings
from hamgr.options.times import format_time
from tests.support.file_backups import SavedApplication

pytestmark = pytest.mark.quick

FILES_SAVED = 1_700_000_000
SURVIVOR = FILES_SAVED + 1000
NEXT_CLUSTER = SURVIVOR + 1000
FORMER_FILES = {FILES_SAVED - 100: 0, FILES_SAVED: 0}


def snapshot(began, site):
    tags = ("part=files", f"site={site}")
    return ResticSnapshot(str(began), datetime.fromtimestamp(began + 0.5, UTC), tags=tags)


@pytest.fixture
def restores(monkeypatch):
    """A function that runs `hamgr app restore` on the last cluster, and tells whether it has begun.

    `database` has the sites that have saved the database. `files` has the site of each snapshot
    that follows FORMER_FILES, by its time.
    """
    monkeypatch.setattr(app_restore, "app_changes", MagicMock())

    def run(at, *options, database=(SURVIVOR,), files=None):
        files = FORMER_FILES | (files or {})
        site = max(SURVIVOR, *database, *files.values())
        own = SavedApplication(Path("/mount"), Path("/storage"), site=site)
        monkeypatch.setattr(app_restore, "installed", lambda *_: own.app)
        monkeypatch.setattr(app_restore, "read_application", lambda _: (None, own.app, own.secrets))
        monkeypatch.setattr(AppRepository, "snapshots", [*starmap(snapshot, files.items())])
        monkeypatch.setattr(old_repository, "database_sites", lambda *_: {*database})
        monkeypatch.setattr(app_restore, "run_operation", operation := Mock())
        target = format_time(at) if at else "latest"
        result = CliRunner().invoke(app_restore.restore, ["--yes", "--to", target, *options])
        assert operation.called or "--accept-former-files" in f"{result.output}{result.exception}"
        return operation.called

    return run


def test_living_survivor_needs_its_own_files_or_consent(restores):
    assert not restores(None)
    assert restores(None, files={SURVIVOR + 100: SURVIVOR})
    assert restores(None, "--database-only")
    assert restores(None, "--accept-former-files")


def test_survivor_that_has_saved_nothing_may_restore_the_former_site(restores):
    assert restores(None, database=())


def test_takeover_can_precede_its_number(restores):
    assert not restores(SURVIVOR - 1)
    assert restores(FILES_SAVED)


def test_late_backup_of_a_former_node_does_not_match(restores):
    assert not restores(SURVIVOR + 100, files={SURVIVOR + 100: 0})


@pytest.mark.parametrize("database", [(SURVIVOR, NEXT_CLUSTER), ()])
def test_time_before_the_first_files_of_each_cluster_stays_refused(restores, database):
    files = {site + delay: site for site in (SURVIVOR, NEXT_CLUSTER) for delay in (100, 200)}
    for site in (SURVIVOR, NEXT_CLUSTER):
        assert not restores(site + 99, database=database, files=files)
        assert restores(site + 100, database=database, files=files)
        assert restores(site + 200, database=database, files=files)
    assert restores(FILES_SAVED, database=database, files=files)
    assert restores(None, database=database, files=files)


def test_survivor_that_never_saved_files_is_remembered(restores):
    files = {SURVIVOR + 100: 0, NEXT_CLUSTER + 100: NEXT_CLUSTER}
    assert not restores(SURVIVOR + 50, database=(SURVIVOR, NEXT_CLUSTER), files=files)
    assert restores(SURVIVOR - 1, database=(SURVIVOR, NEXT_CLUSTER), files=files)


def test_repository_of_postgresql_keeps_each_takeover(tmp_path):
    stored = {}

    async def take_over(site):
        repository = Repository(BackupSettings(repository="/storage", site=site), tmp_path, "crm")
        repository.read_plain = AsyncMock(side_effect=lambda path: stored.get(path, b"").decode())
        repository.write_plain = AsyncMock(side_effect=stored.__setitem__)
        await repository.record_site()
        assert await repository.require_latest_site() == site

    for site in (SURVIVOR, NEXT_CLUSTER):
        asyncio.run(take_over(site))
    assert decode_sites(stored[sites_path("crm")].decode()) == {SURVIVOR, NEXT_CLUSTER}


def test_latest_files_need_a_backup_of_their_own_mariadb(monkeypatch):
    own = SavedApplication(Path("/mount"), Path("/storage"), site=SURVIVOR)
    app = Mock(wraps=own.app, product="mariadb", backup=own.app.backup)
    files = FORMER_FILES | {SURVIVOR + 100: SURVIVOR}
    monkeypatch.setattr(AppRepository, "snapshots", [*starmap(snapshot, files.items())])
    sites = set()
    monkeypatch.setattr(old_repository, "database_sites", lambda *_: sites)
    check = partial(old_repository.require_matching_files, app, app.backup, own.secrets.copies)
    check(FILES_SAVED)
    with pytest.raises(AppError):
        check(None)
    sites.add(SURVIVOR)
    check(None)
