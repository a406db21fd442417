"""A real database leaves a held repository alone, and later archives its logs (rule 28.12)."""

import asyncio
from pathlib import Path

import pytest

from hamgr.adapters.repository_hold import hold_file
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.backups import BACKUP_ERROR
from tests.integration.backup import mariadb_server, postgresql_server
from tests.integration.backup.mariadb_server import Writer
from tests.integration.backup.postgresql_server import BackedUp, in_event_loop

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
machine = postgresql_server.machine
writer = mariadb_server.writer


def contents(directory: Path) -> set[tuple[Path, int]]:
    return {(file, hash(file.read_bytes())) for file in directory.rglob("*") if file.is_file()}


@in_event_loop
async def test_postgresql_pushes_nothing_after_a_boot(machine: BackedUp) -> None:
    async with machine.backed_up():
        machine.insert(1)
        with machine.archiving_blocked():
            machine.fill_wal(2)
            machine.crash()
    original = contents(machine.repository)
    (hold := hold_file(machine.base, str(machine.repository))).touch()
    async with machine.running():
        await machine.promote(2)
        held_at = machine.insert(2)
        machine.fill_wal(2)
        await machine.wait(lambda own: BACKUP_ERROR in own.details)
        assert not await machine.job("backup")
        assert contents(machine.repository) == original
        hold.unlink()
        machine.insert(3)
        await machine.wait_recoverable()
        assert not await machine.restore(held_at)
        assert machine.rows() == [1, 2]


def test_mariadb_stores_nothing(writer: Writer) -> None:
    writer.back_up(0)
    repository = Path(writer.archive.restic.location)
    original = contents(repository)
    base = writer.archive.table.repository
    (hold := hold_file(Path(base), base)).touch()
    writer.query("INSERT crm.t VALUES (0)")
    with pytest.raises(ServerError):
        asyncio.run(writer.archive.store_logs())
    with pytest.raises(ServerError):
        writer.back_up(0)
    assert contents(repository) == original
    hold.unlink()
    assert writer.restored_rows(None) == 2001
