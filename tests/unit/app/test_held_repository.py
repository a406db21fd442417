"""No writer starts a program for a repository that the agent holds (rule 28.12)."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec import structs

from hamgr.adapters.repository_hold import hold_file
from hamgr.adapters.restic import Restic
from hamgr.agent.jobs.supervisor import shortened
from hamgr.agent.startup.repository_owners import configured_repositories
from hamgr.app.node import repository, second_repository
from hamgr.app.node.backup import CREATE
from hamgr.databases.mariadb.backup import jobs as mariadb_jobs
from hamgr.databases.mariadb.backup.archive import LogArchive
from hamgr.databases.postgresql.backup import jobs as postgresql_jobs
from hamgr.databases.postgresql.backup.monitor import BackupMonitor
from hamgr.databases.postgresql.backup.tasks import PostgresBackups
from hamgr.model.database.backups import Task, TaskKind
from hamgr.model.errors import HamgrError
from hamgr.options.backup import BackupSettings
from tests.support.file_backups import SavedApplication
from tests.unit.config import applications

pytestmark = pytest.mark.quick

REMEDY = "--old-site-down"
TABLE = BackupSettings(repository="s3://backups/crm/database")


@pytest.fixture
def service(tmp_path: Path) -> Mock:
    hold_file(tmp_path, TABLE.repository).touch()
    return Mock(run_dir=str(tmp_path))


@pytest.fixture
def saved(tmp_path: Path, monkeypatch) -> SavedApplication:
    monkeypatch.setattr(repository, "RUN_DIR", tmp_path)
    monkeypatch.setattr(repository, "CACHE", tmp_path)
    monkeypatch.setattr(Restic, "run", Mock(side_effect=AssertionError("restic has run")))
    return SavedApplication(tmp_path / "files", tmp_path / "storage")


@pytest.mark.parametrize(
    "write",
    [
        lambda saved: saved.back_up(),
        lambda saved: saved.back_up(CREATE),
        lambda saved: saved.job().save_directories(),
    ],
    ids=["scheduled", "requested", "operation"],
)
def test_files_are_not_saved(saved, tmp_path, write):
    hold_file(tmp_path, str(saved.storage)).touch()
    with pytest.raises(HamgrError, match=REMEDY):
        write(saved)


def test_second_repository_gets_no_copy(saved, tmp_path, monkeypatch):
    app = Mock(backup=structs.replace(saved.app.backup, second_repository="s3://second/crm"))
    monkeypatch.setattr(second_repository, "read_application", lambda _: (Mock(), app, Mock()))
    monkeypatch.setattr(second_repository, "os", Mock())
    hold_file(tmp_path, "s3://second/crm").touch()
    with pytest.raises(SystemExit, match=REMEDY):
        second_repository.main("crm", second_repository.PROVE)


@pytest.mark.parametrize(
    "write",
    [
        lambda files: BackupMonitor(files, Mock())._round(Mock()),
        lambda files: postgresql_jobs.back_up(files, Mock(), (), Mock()),
        lambda files: PostgresBackups(files, Mock(), Mock(), Mock()).execute(
            Task(id="1", kind=TaskKind.IGNORE), Mock()
        ),
    ],
    ids=["archiving", "backup", "ignore-timeline"],
)
def test_postgresql_writes_nothing(service, tmp_path, write):
    stanza = Mock(spec=["settings"], settings=TABLE)
    files = Mock(service=service, directory=tmp_path, repository=lambda: stanza)
    files.layout.data = tmp_path
    with pytest.raises(HamgrError, match=REMEDY) as refusal:
        asyncio.run(write(files))
    message = f"exit status 1: {refusal.value}"
    assert shortened(message) == message


@pytest.mark.parametrize(
    "write",
    [LogArchive.store_logs, lambda archive: mariadb_jobs.back_up(archive, (), Mock())],
    ids=["archiving", "backup"],
)
def test_mariadb_writes_nothing(service, tmp_path, write):
    archive = LogArchive.__new__(LogArchive)
    archive.settings, archive.table = Mock(run_directory=tmp_path), TABLE
    archive._configure, archive.require_logs = service, Mock()
    with pytest.raises(HamgrError, match=REMEDY):
        asyncio.run(write(archive))


def test_all_repositories_of_a_configuration_are_recorded():
    keys = 'repository = "s3://a/b/", second_repository = "s3://c/d", encryption_key_file = "/key"'
    text = applications.stored_text(
        f"{applications.TABLE}backup = {{ {keys} }}\n", applications.COMPLETE
    )
    found = configured_repositories(applications.valid(text))
    assert found == {"s3://a/b", "s3://a/b/database", "s3://c/d"}
