"""Work that takes long with a large database holds up nothing that is more urgent."""

import asyncio
import time
from unittest.mock import AsyncMock, Mock

import pytest

from hamgr.adapters.restic import Restic
from hamgr.databases.mariadb.backup import archive as archives
from hamgr.databases.mariadb.backup import jobs
from hamgr.databases.mariadb.backup.archive import LogArchive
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
