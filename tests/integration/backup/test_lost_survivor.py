"""A survivor is lost after it has saved its database, and before it has saved its files."""

import asyncio
import time
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr.app.drafts.lost_site import LostSite
from hamgr.app.node.repository import FILES, AppRepository, database_key
from hamgr.app.secrets import AppError
from hamgr.cli import lost_site
from hamgr.cli.lost_site import RecoveryOptions
from hamgr.databases.mariadb.backup.archive import LogArchive
from hamgr.databases.mariadb.driver import MariadbDriver
from tests.integration.backup import mariadb_server as mariadb
from tests.integration.backup import postgresql_server as postgresql
from tests.integration.backup import saved_files
from tests.support.file_backups import SavedApplication
from tests.support.lost_sites import BACKUP, site
from tests.unit.config.applications import COMPLETE, TABLE, stored_text

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
own, writer, machine = saved_files.own, mariadb.writer, postgresql.machine

SURVIVOR = int(time.time())
NEXT_CLUSTER = SURVIVOR + 10**6
"""So late that this takeover is no reason to refuse any time."""
TEXTS = SavedApplication.secrets.copies
DATABASE_SECRETS = {"encryption_key_file": database_key(TEXTS["/key"])}


def assert_recovery_needs_the_survivors_files(
    own: SavedApplication, product: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    access = {"repository": str(own.storage), "encryption_key_file": "/key"}
    monkeypatch.setattr(lost_site, "APPLIED", "/nonexistent")
    monkeypatch.setattr(lost_site, "_credentials", lambda _: (access, TEXTS))
    monkeypatch.setattr(lost_site, "require_unused", Mock())
    monkeypatch.setattr(LostSite, "require_not_serving", Mock())
    document = stored_text(f'{TABLE}{BACKUP}database.product = "{product}"\n', COMPLETE)
    saved = replace(site().saved, document=document)
    monkeypatch.setattr(AppRepository, "configuration", lambda *_: saved)
    own.repository().restic.create()
    own.back_up()
    options = RecoveryOptions(old_site_down=True)
    with pytest.raises(AppError, match="--accept-former-files"):
        lost_site.examine_site({}, options)
    lost_site.examine_site({}, RecoveryOptions(old_site_down=True, accept_former_files=True))
    LostSite.read(access, TEXTS).require_matching_files(SURVIVOR - 1)
    # The former nodes have saved these files after the takeover, which only the database records.
    late = own.repository().part(FILES)[-1].began
    own.site = NEXT_CLUSTER
    own.back_up()
    # The next cluster has saved only files. With MariaDB, its database may still be missing.
    refusal = pytest.raises(AppError, match="--accept-former-files")
    with refusal if product == "mariadb" else nullcontext():
        lost_site.examine_site({}, options)
    with pytest.raises(AppError, match="--accept-former-files"):
        LostSite.read(access, TEXTS).require_matching_files(late)


def test_mariadb_is_not_paired_with_the_former_files(
    own: SavedApplication, writer: mariadb.Writer, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = Path(own.storage, "database")
    database.mkdir()
    table = replace(writer.archive.table, repository=str(database), stanza="crm", site=SURVIVOR)
    settings = MariadbDriver.worker_settings(replace(writer.settings, backup=table))
    configure = Mock(secrets=DATABASE_SECRETS, settings=settings, run_dir="/nonexistent")
    writer.archive = LogArchive(configure)
    asyncio.run(writer.archive.create())
    writer.back_up(0)
    assert_recovery_needs_the_survivors_files(own, "mariadb", monkeypatch)


@postgresql.in_event_loop
async def test_postgresql_is_not_paired_with_the_former_files(
    own: SavedApplication, machine: postgresql.BackedUp, monkeypatch: pytest.MonkeyPatch
) -> None:
    own.storage = machine.repository
    database = machine.directory("repository/database")
    machine.backup |= {"repository": str(database), "stanza": "crm", "site": SURVIVOR}
    machine.secrets = DATABASE_SECRETS
    async with machine.backed_up():
        machine.insert(1)
    machine.crash()
    assert_recovery_needs_the_survivors_files(own, "postgresql", monkeypatch)
