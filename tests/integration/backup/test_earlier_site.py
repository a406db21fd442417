"""A recovery after a break-in, with a real S3 server, rclone, restic and both databases."""

import asyncio
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec import structs

from hamgr.adapters.rclone import ObjectStore
from hamgr.adapters.restic import ResticError
from hamgr.adapters.s3 import request
from hamgr.app.drafts import lost_site as drafts
from hamgr.app.drafts import old_repository
from hamgr.app.drafts.old_repository import WorkingCopy, require_unused
from hamgr.app.node import history_protection, repository
from hamgr.app.node.backup import AppBackupRun, BackupOptions
from hamgr.app.node.repository import AppRepository
from hamgr.app.secrets import AppError
from hamgr.cli import lost_site
from hamgr.cli.lost_site import RecoveryOptions
from hamgr.config.apps.table import AppBackup
from hamgr.databases.mariadb.backup.archive import LogArchive
from hamgr.databases.mariadb.driver import MariadbDriver
from hamgr.model.database.backups import TaskKind
from tests.integration.app.backups import moment
from tests.integration.backup import buckets
from tests.integration.backup import mariadb_server as mariadb
from tests.integration.backup import postgresql_server as postgresql
from tests.support import s3
from tests.support.lost_sites import PASSPHRASE, ROOT_JOB, draft, site

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
store, protected = buckets.store, buckets.protected
writer, machine = mariadb.writer, postgresql.machine


@pytest.fixture
def authority(tmp_path: Path) -> Iterator[Path]:
    """Start a server for each test, because `machine` has a network namespace of its own."""
    with s3.s3_server(tmp_path / "s3", "localhost", "127.0.0.1") as ca_file:
        yield ca_file


@pytest.fixture(autouse=True)
def _this_machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(repository, "CACHE", tmp_path / "cache")
    monkeypatch.setattr(old_repository, "require_mounted", Mock())
    monkeypatch.setattr(lost_site, "silence_s", lambda _: 1)
    monkeypatch.setattr(drafts, "secrets_key", lambda _: bytes(32))
    monkeypatch.setattr(drafts, "sealed_key", lambda *_: "sealed")


def destroy(bucket: ObjectStore) -> None:
    for number, name in enumerate(bucket.sizes()):
        assert request(bucket, "PUT", f"crm/{name}", body=b"ransom").ok
        assert number % 2 or request(bucket, "DELETE", f"crm/{name}").ok


def after_break_in(directory: Path, bucket: ObjectStore, new: Path) -> str:
    """Upload and destroy a repository. Return the database's part of its working copy."""
    ObjectStore.directory(directory).copy_to(bucket)
    request(bucket, "PUT", "crm/application/config", body=b"identity")
    earlier = replace(bucket, as_of=moment())
    destroy(bucket)
    copy = WorkingCopy(source=earlier, parent=ObjectStore.directory(new), name="copy")
    copy.fill()
    subprocess.run(["chown", "-R", f"--reference={new}", new], check=True)
    return f"{copy.location}/database"


def test_configuration_returns_without_the_planted_job(
    protected: ObjectStore, tmp_path: Path
) -> None:
    names = ("repository", "s3_endpoint", "ca_file")
    access = {name: getattr(protected.settings, name) for name in names}
    texts = {"s3_key_file": s3.KEY, "s3_secret_file": s3.SECRET, "encryption_key_file": PASSPHRASE}
    for key, text in texts.items():
        (tmp_path / key).write_text(text)
        access[key] = str(tmp_path / key)
    keys = {f"backup.{key}": value for key, value in access.items()}
    old = site()
    app = old.config.application("crm")
    app = replace(app, table=structs.replace(app.table, backup=access))
    secrets = structs.replace(old.saved.secrets, copies={access[k]: v for k, v in texts.items()})
    list(AppBackupRun(app, secrets).run(old.saved, BackupOptions(creates_repository=True)))
    at = moment()
    list(AppBackupRun(app, secrets).run(site(ROOT_JOB).saved, BackupOptions()))

    before = protected.sizes()
    scratch = RecoveryOptions(rehearse=True, backup=f"{protected}-scratch")
    assert "canary" in lost_site.examine_site(keys, scratch).saved.document
    assert protected.sizes() == before

    options = RecoveryOptions(
        to=at, as_of=moment(), backup=f"{protected}-new", old_site_down=True, keep_passwords=True
    )
    destroy(protected)
    lost = lost_site.examine_site(keys, options)
    new = lost_site.with_new_repository(draft(lost))
    assert "canary" not in new.text
    backup = new.app.backup
    assert backup and backup.repository == options.backup
    backup = structs.replace(backup, ca_file=access["ca_file"])
    assert AppRepository(backup, new.secrets.copies).snapshots == []
    stolen = new.secrets.copies | {backup.encryption_key_file: PASSPHRASE}
    with pytest.raises(ResticError):
        AppRepository(backup, stolen).restic.snapshots()
    with pytest.raises(AppError):
        lost_site.examine_site(keys, options)


def test_repository_of_a_running_site_is_refused(protected: ObjectStore) -> None:
    # SeaweedFS allocates a bucket's volumes during the first write, which can outlast the watch.
    assert request(protected, "PUT", "crm/database/first", body=b"log").ok
    with ThreadPoolExecutor() as pool:
        watch = pool.submit(require_unused, protected, 10)
        while not watch.done():
            request(protected, "PUT", f"crm/database/{moment()}", body=b"log")
    assert isinstance(watch.exception(), AppError)


def test_site_of_the_database_is_read_from_a_bucket(protected: ObjectStore) -> None:
    app = site().config.application("crm")
    backup = AppBackup(**structs.asdict(protected.settings))
    assert request(protected, "PUT", "crm/application/config", body=b"identity").ok
    assert old_repository.database_sites(app, backup, protected.texts) == set()
    assert request(protected, "PUT", "crm/database/hamgr/crm.sites", body=b"[7,9]").ok
    assert old_repository.database_sites(app, backup, protected.texts) == {7, 9}


def test_each_node_reports_a_lost_protection(
    protected: ObjectStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def alerts(node: str, *, accepts: bool = False) -> bool:
        (tmp_path / node).mkdir(exist_ok=True)
        monkeypatch.setattr(history_protection, "STATE_DIR", tmp_path / node)
        state = history_protection.examine(protected).state
        return history_protection.has_lost_protection(protected, state, accepts=accepts)

    assert not alerts("n1")
    bucket = protected.settings.url.netloc
    weaker = s3.shipped_policy(bucket).replace(b'"s3:DeleteObjectVersion",', b"")
    s3.request("127.0.0.1", (), f"{bucket}?policy=", weaker)
    assert alerts("n2")
    protected.delete(protected.sizes())
    assert alerts("n1")
    assert not alerts("n1", accepts=True)
    assert not alerts("n1")


def test_mariadb_returns_and_begins_a_new_repository(
    writer: mariadb.Writer, protected: ObjectStore, tmp_path: Path
) -> None:
    def use(place: object, key: str) -> None:
        assert writer.settings.backup
        backup = structs.replace(writer.settings.backup, repository=str(place))
        configure = Mock(cluster="test", run_dir="", secrets={"encryption_key_file": key})
        configure.name = "db"
        settings = structs.replace(writer.settings, backup=backup)
        configure.settings = MariadbDriver.worker_settings(settings)
        writer.archive = LogArchive(configure)

    for name in ("old", "new"):
        (tmp_path / name / "database").mkdir(parents=True)
    use(tmp_path / "old/database", "exposed")
    asyncio.run(writer.archive.create())
    writer.back_up(0)
    at = moment()
    writer.query("DELETE FROM crm.t LIMIT 5")
    asyncio.run(writer.archive.store_logs())
    use(after_break_in(tmp_path / "old", protected, tmp_path / "new"), "exposed")
    assert writer.restored_rows(at) == 2000
    use(tmp_path / "new/database", "new")
    asyncio.run(writer.archive.create())
    writer.back_up(0)
    assert writer.restored_rows(None) == 1995


@postgresql.in_event_loop
async def test_postgresql_returns_and_begins_a_new_repository(
    machine: postgresql.BackedUp, protected: ObjectStore
) -> None:
    machine.backup["repository"] = str(machine.directory("repository/database"))
    async with machine.backed_up():
        machine.insert(1)
        at = moment()
        machine.insert(2)
        await machine.result(TaskKind.LIST)
    machine.crash()
    fresh = postgresql.BackedUp(machine.directory("fresh"))
    fresh.backup["repository"] = after_break_in(machine.repository, protected, fresh.repository)
    try:
        async with fresh.running():
            await fresh.promote(1)
            assert await fresh.restore(at, is_old_site_down=True) == ""
            assert fresh.rows() == [1]
            fresh.backup["repository"] = str(fresh.directory("repository/database"))
            fresh.backup["encryption_key_file"] = "/new.key"
            fresh.secrets["encryption_key_file"] = "new"
            await fresh.act("monitor", 1)
            await fresh.wait(lambda _: any(fresh.repository.glob("database/archive/*/*/*/*")))
            await fresh.take_needed_backup()
            assert await fresh.job("drill")
    finally:
        fresh.crash()
