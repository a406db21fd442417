"""Work that takes long with a large database holds up nothing that is more urgent."""

import asyncio
import time
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from hamgr.adapters.restic import Restic, ResticError
from hamgr.databases.mariadb.backup import archive as archives
from hamgr.databases.mariadb.backup import jobs, recovery
from hamgr.databases.mariadb.backup.archive import LogArchive
from hamgr.databases.mariadb.backup.catalog import ArchiveEntry
from hamgr.databases.runtime.system import ServerError
from hamgr.model.retention import ContentCount

pytestmark = pytest.mark.quick


def test_logs_are_archived_while_expired_backups_are_removed(tmp_path, monkeypatch):
    packs = [f"pack{number}" for number in range(5)]
    """Each stands for a gigabyte that restic must rewrite."""
    remaining_at_rounds = set()

    def restic(_, command, *arguments, **options):
        if command == "prune":
            time.sleep(0.01)
            del packs[: 1 if "--max-repack-size=1G" in arguments else None]
        return "\n".join(packs)

    monkeypatch.setattr(Restic, "run", restic)
    monkeypatch.setattr(archives, "_POLL_S", 0.01)
    monkeypatch.setattr(jobs.job, "retention_start", lambda *_: 0)
    archive = LogArchive.__new__(LogArchive)
    archive.settings, archive.table = Mock(run_directory=tmp_path), Mock()
    archive.restic = Restic(Mock(), {})
    catalog = Mock(counts=[], backups=[], expired=lambda *_: [Mock(id="old")])
    archive.read_own = AsyncMock(return_value=catalog)

    async def scenario():
        expiry = asyncio.create_task(jobs._expire(archive, ContentCount(counts={})))
        while not expiry.done():
            async with archive.locked():
                remaining_at_rounds.add(len(packs))
            await asyncio.sleep(0.001)
        await expiry

    asyncio.run(scenario())
    assert not packs
    assert remaining_at_rounds >= {1, 2, 3, 4}


@pytest.mark.parametrize(("last", "damaged"), [(19, None), (9, 10), (9, 9)])
def test_restore_fetches_a_few_logs_ahead_and_replays_them_in_order(last, damaged, tmp_path):
    chain = [ArchiveEntry(id=str(n), start="s", end="e", time=0, history="") for n in range(20)]
    replayed, leads = [], []

    async def restic(*arguments, **options):
        number = int(arguments[-1])
        leads.append(number - len(replayed))
        await asyncio.sleep(0.01 * (number % 3))
        if number == damaged:
            raise ResticError("damaged")
        target = Path(arguments[-2].removeprefix("--target="))
        await asyncio.to_thread(Path.mkdir, target / str(number), parents=True)

    async def replay(session, entry, directory):
        if replayed:
            (directory / recovery.LOGS / entry.id).rmdir()
            (directory / recovery.LOGS).rmdir()
        replayed.append(int(entry.id))
        return replayed[-1] == last

    restore = recovery.LogRecovery(Mock(run=restic), chain, None)
    restore._replay = replay
    with pytest.raises(ServerError) if damaged == last else nullcontext():
        asyncio.run(restore._replay_chain(Mock(), tmp_path, Mock()))
    assert replayed == [n for n in range(last + 1) if n != damaged]
    assert 1 < max(leads) < 10
