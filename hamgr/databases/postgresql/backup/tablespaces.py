"""Notices CREATE TABLESPACE, which `recovery.BackupRecovery` does not replay."""

import asyncio
import time
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.postgresql.archive_state import CHECKED, CREATION, TABLESPACE, ArchiveState
from hamgr.databases.postgresql.session import PostgresqlSession


class TablespaceWatch:
    """Watches a server for as long as it is the primary."""

    def __init__(self, data: Path, state: ArchiveState) -> None:
        self._directory = data / "pg_tblspc"
        self._state = state
        self._seen: tuple[int, set[int]] | None = None

    async def check(self, session: PostgresqlSession) -> None:
        """Record a creation since the last check on any primary. Raises ServerError or OSError."""
        state = self._state
        began = int(time.time())
        # Commit a transaction. A recovery to `began` stops at this commit, and so never replays the
        # creation of a later tablespace.
        await session.query("SELECT pg_current_xact_id()::text")
        changed_at, oids = seen = await run_blocking(self._read)
        before = self._seen or seen
        self._seen = seen
        newest = max(oids, default=1)
        # Compare the directory's time too: it reveals a tablespace that was created and dropped
        # between two checks.
        has_changed = changed_at != before[0] and not oids < before[1]
        if is_new := has_changed or newest > state[TABLESPACE] > 0:
            state.merge({f"{CREATION}:{state[CHECKED]}": int(time.time()) + 1})
        state.merge({TABLESPACE: newest, CHECKED: began})
        if is_new:
            await asyncio.sleep(1)  # The next backup must begin after the recorded time.

    def _read(self) -> tuple[int, set[int]]:
        names = (link.name for link in self._directory.iterdir())
        return self._directory.stat().st_mtime_ns, {int(name) for name in names if name.isdigit()}
