"""Keeps the primary's latest commits restorable, and reports if they are not.

Each round commits, has that WAL file archived, and checks in the repository that a backup reaches
it. Missing files are replaced from pg_wal. If that is impossible, a new backup is requested.
"""

import asyncio
import logging
import math
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.backup.monitor import (
    DISAPPEARED,
    NO_BACKUP,
    ArchiveMonitor,
    describe_foreign,
    require_original,
)
from hamgr.databases.postgresql import archive_state as keys
from hamgr.databases.postgresql import segments, timeline_gap
from hamgr.databases.postgresql.archive import Archiver
from hamgr.databases.postgresql.backup.catalog import Catalog, Chain, ignore_advice, merge_periods
from hamgr.databases.postgresql.backup.commit_order import CommitOrder
from hamgr.databases.postgresql.backup.expiry import CLOCK_REMEDY
from hamgr.databases.postgresql.backup.tablespaces import TablespaceWatch
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.layout import PREDECESSOR_FILE
from hamgr.databases.postgresql.pgbackrest.repository import (
    OTHER_CONTENT,
    PgbackrestError,
    Repository,
    TakenOverError,
    execute,
)
from hamgr.databases.postgresql.pgbackrest.settings import PERMIT_FILE
from hamgr.databases.postgresql.programs import FIRST_USER_OID, WAL_FILE, wal_file_offset
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.postgresql.timelines import Lineage, history_name, timeline_of
from hamgr.databases.promotion.model import SyncReplicas
from hamgr.databases.runtime.system import ServerError
from hamgr.files import write_file

log = logging.getLogger(__name__)

ARCHIVE_WAIT_S = 20.0
FULL_LISTING_S = 900.0
REPLICA_WAIT_S = 20.0
"""How long a new timeline is not archived while another promotion could reuse its number."""
RECORD_ORDER_S = 5.0
"""How long a round reads commit times. The next rounds read the remaining files."""
_POLL_S = 0.1
_SHARED_TIMELINE = (
    "nothing is archived, because another cluster has reached this one's timeline in the "
    "repository, and may have newer data; send all clients there, or set another backup.repository"
)
_HAS_DATA = (
    f"SELECT 1 FROM pg_database WHERE oid >= {FIRST_USER_OID} UNION ALL "
    f"SELECT 1 FROM pg_class WHERE oid >= {FIRST_USER_OID} LIMIT 1"
)


class Primary(NamedTuple):
    """The state of the server at the beginning of a round."""

    system: int
    lineage: Lineage
    offset: int
    segment_bytes: int


async def archive_commit(session: PostgresqlSession, wal: Path, within_s: float) -> bool:
    """Commit an empty transaction, complete its WAL file, and wait for the archiver.

    Return whether it is archived. Raises ServerError or OSError.
    """
    await session.query("SELECT pg_current_xact_id()::text")
    [(name,)] = await session.query("SELECT pg_walfile_name(pg_switch_wal() - 1)", timeout_s=60)
    deadline = time.monotonic() + within_s
    while (wal / f"archive_status/{name}.ready").exists():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(_POLL_S)
    return True


class BackupMonitor(ArchiveMonitor):
    """Runs while the server is the primary."""

    def __init__(self, files: ServerFiles, archiver: Archiver) -> None:
        self._files = files
        self._spool = archiver.spool
        self._state = archiver.state
        self._layout = files.layout
        super().__init__(files.service.name, files.directory, lambda: files.settings.backup)

    def _reset(self) -> None:
        super()._reset()
        self._catalog: Catalog | None = None
        self._order: CommitOrder | None = None
        self.tablespaces = TablespaceWatch(self._files.layout.data, self._state)
        self._verified_file = ""
        self._listed_at = 0.0
        self._step = "waits for a replica"
        self._began = time.monotonic()
        self._state.own.pop(keys.HAS_COPIED, None)

    def forbid_archiving(self) -> None:
        """Make `archive_command` wait for the next successful round."""
        with suppress(OSError):
            (self._files.directory / PERMIT_FILE).unlink()

    async def _verify(self, note: str) -> None:
        try:
            # The note of a finished backup is the number of the gap that it closes.
            if note:
                self._state.merge({keys.CLOSED_GAP: int(note)})
            with closing(PostgresqlSession(self._files.local_conninfo)) as session:
                await self._round(session)
        except Exception:
            self._verified_file = ""
            self._state.own.pop(keys.HAS_COPIED, None)
            raise

    def _gap_count(self) -> int:
        return self._state[keys.GAP]

    async def _round(self, session: PostgresqlSession) -> None:
        files = self._files
        repository = self._files.repository()
        require_original(files.service, repository.settings)
        await self._wait_for_replica(session)
        primary = await self.read_primary(session)
        await self.tablespaces.check(session)
        self._step = f"waits for an answer from {repository.settings.repository}"
        catalog = await self._read_catalog(repository)
        site = await self._require_latest_site(repository)
        if self._begins_history(catalog, primary):
            # Upgrade the stanza only once commits are possible. Until then, the former version can
            # return, and would need the stanza as it is (rule R15).
            while files.role.sync_replicas == SyncReplicas(()):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
            await execute(*repository.command, "stanza-upgrade")
            self._catalog = None
            catalog = await self._read_catalog(repository)
        if await self.is_foreign(catalog, primary):
            self.forbid_archiving()
            raise ServerError(await self._describe_foreign(session, catalog, primary))
        if site < repository.settings.site:
            await catalog.take_over(primary.lineage)
        await self._claim_timelines(catalog, primary.lineage)
        self._step = "archives its latest commits"
        if primary.lineage.key not in catalog.owners:
            await catalog.record_owner(primary.lineage, is_own=True)
            # A survivor that has taken over since the last test has not seen this timeline.
            await self._require_latest_site(repository)
        self._state.merge({f"{keys.REPOSITORY}:{repository.settings.checksum}": 1})
        if await session.query("SHOW archive_mode") != [("on",)]:
            raise ServerError(
                "archiving needs a restart", "run `hamgr group restart GROUP --database`"
            )
        permit = f"{repository.settings.checksum}\n".encode()
        write_file(files.directory / PERMIT_FILE, permit, durable=False)
        has_copied = await self._copy_missing(catalog, primary)
        self._state.own[keys.HAS_COPIED] = 1
        await self._unblock_archiver(session, repository, primary)
        await repository.save_archive_info()
        await catalog.store_creations(self._state)
        await archive_commit(session, self._layout.wal, ARCHIVE_WAIT_S)
        size = primary.segment_bytes
        waiting = filter(WAL_FILE.fullmatch, await run_blocking(self._spool.ready))
        archived = min((primary.offset, *(wal_file_offset(name, size) for name in waiting)))
        await catalog.refresh("" if has_copied else self._verified_file)
        await self.tablespaces.check(session)
        chains = await catalog.chains(self._state)
        stray = await catalog.stray()
        # Let the operator judge a stray timeline: a recovery without a target leaves a history that
        # cannot be told from that of a promotion.
        error = stray and f"{await catalog.describe_fork(stray)}; {ignore_advice(stray)}"
        self._conclude(chains, primary, archived)
        if error:
            self._error = error
            self._verified_file = ""
        for chain in chains:
            if chain.lineage == primary.lineage and chain.end >= archived:
                await self._record_order(catalog, chain)
                break  # The oldest chain has the files of the others.

    async def _require_latest_site(self, repository: Repository) -> int:
        try:
            return await repository.require_latest_site()
        except TakenOverError:
            self.forbid_archiving()
            raise

    def _shares_timeline(self, catalog: Catalog, own: Lineage) -> bool:
        """Return whether this survivor's WAL files could get the names of another cluster's."""
        return any(
            timeline_gap.is_contested(first, catalog.used_timelines)
            for first in self._state.unclaimed_timelines
            if first in own.timelines and first > own.last_restore
        )

    async def _claim_timelines(self, catalog: Catalog, own: Lineage) -> None:
        """Confirm a survivor's timeline, now that the other clusters are excluded (rule 28.10)."""
        unclaimed = self._state.unclaimed_timelines
        if not unclaimed:
            return
        if self._shares_timeline(catalog, own):
            raise ServerError(_SHARED_TIMELINE)

        def claim() -> None:
            # A restore has replaced the data of these files. They would seem to continue the other
            # cluster's timeline.
            for file in self._spool.files():
                if unclaimed[0] <= timeline_of(file.name) < own.last_restore:
                    self._spool.remove(file.name)
            self._state.merge({keys.CLAIMED: own.timeline})
            self._state.save()

        await run_blocking(claim)

    async def _record_order(self, catalog: Catalog, chain: Chain) -> None:
        if self._order is None or self._order.catalog is not catalog:
            self._order = CommitOrder(catalog, self._layout.wal)
        try:
            await self._order.record(chain, RECORD_ORDER_S)
        except (ServerError, OSError) as error:
            log.warning(
                "cannot record the order of the commits, so a restore can take longer: %s; check "
                "the repository",
                error,
            )

    async def _describe_foreign(
        self, session: PostgresqlSession, catalog: Catalog, primary: Primary
    ) -> str:
        if self._shares_timeline(catalog, primary.lineage):
            return _SHARED_TIMELINE
        newest = await catalog.lineage(max(catalog.timelines))
        has_used = self.has_used(catalog.repository)
        is_same_system = catalog.stanza.db[-1].system == primary.system
        if has_used and is_same_system and newest.last_restore > primary.lineage.last_restore:
            return (
                f"nothing is archived, because {await catalog.describe_fork(newest)}. This primary "
                f"has later commits; {ignore_advice(newest)}; if another site has taken over, send "
                "all clients there"
            )
        return describe_foreign(is_served=has_used or bool(await session.query(_HAS_DATA)))

    def _conclude(self, chains: list[Chain], primary: Primary, archived: int) -> None:
        """Decide whether a backup reaches the offset up to which the server has archived."""
        current = [c for c in chains if c.lineage == primary.lineage and c.end >= archived]
        periods = merge_periods(current or chains)
        if periods:
            self._state.note_recoverable(periods[-1].end)
        self._set_period(periods[-1] if periods else None)
        dated = [each for each in chains if not each.is_misdated]
        self._last_backup = dated[-1].backup.timestamp.stop if dated else 0
        self._needs_backup = all(c.limit < math.inf for c in current) or self._state.has_gap
        self._error = self._verified_file = ""
        if not chains:
            self._error = NO_BACKUP
        elif self._needs_backup:
            self._error = (
                "no backup reaches the latest commits, because of a gap in the WAL archive, a "
                "restore, a changed clock or a new tablespace; hamgr takes a new backup"
            )
        else:
            self._verified_file = primary.lineage.file_at(archived, primary.segment_bytes)
            if current[-1].backup.error:
                self._error = (
                    f"backup {current[-1].backup.label} has found pages with wrong checksums; "
                    "switch over, run `hamgr database reinit` for this node, and back up again"
                )
            elif current[-1].is_misdated:
                self._error = (
                    f"backup {current[-1].backup.label} has a future time, which prevents new "
                    f"backups; {CLOCK_REMEDY}"
                )

    async def _wait_for_replica(self, session: PostgresqlSession) -> None:
        while time.monotonic() - self._began < REPLICA_WAIT_S:
            if await session.query(
                "SELECT 1 WHERE current_setting('synchronous_standby_names') = '' OR EXISTS "
                "(SELECT FROM pg_stat_replication WHERE state = 'streaming')"
            ):
                return
            await asyncio.sleep(5 * _POLL_S)

    async def read_primary(self, session: PostgresqlSession) -> Primary:
        """Return the state of the primary. Raises ServerError or OSError."""
        [(system, name, offset, size)] = await session.query(
            "SELECT system_identifier, pg_walfile_name(pg_current_wal_lsn()), "
            "pg_current_wal_flush_lsn() - '0/0', bytes_per_wal_segment "
            "FROM pg_control_system(), pg_control_init()"
        )
        lineage = await run_blocking(lambda: Lineage.read(self._layout.wal, timeline_of(name)))
        return Primary(system % 2**64, lineage, int(offset), size)

    async def _read_catalog(self, repository: Repository) -> Catalog:
        # Ignore a failure of this repair: the next command fails too, with a clearer message.
        with suppress(PgbackrestError):
            if self._error and await repository.restore_archive_info():
                log.warning("restored the deleted archive.info; check the lifecycle rules")
        stanza = await repository.read_stanza()
        catalog = self._catalog
        if stanza is None:
            self._period = None
            self._last_backup = 0
            if self.has_used(repository):
                raise ServerError(DISAPPEARED.format(repository.settings.repository))
            await repository.create_stanza()
        if stanza is None or catalog is None:
            self._catalog = await Catalog.read(repository, self._files.layout.bin)
            self._listed_at = time.monotonic()
            return self._catalog
        if stanza != catalog.stanza or time.monotonic() - self._listed_at > FULL_LISTING_S:
            catalog.stanza = stanza
            self._verified_file = ""
            self._listed_at = time.monotonic()
        await catalog.refresh(self._verified_file)
        return catalog

    def has_used(self, repository: Repository) -> bool:
        """Return whether this cluster has archived to the repository."""
        return bool(self._state[f"{keys.REPOSITORY}:{repository.settings.checksum}"])

    def _begins_history(self, catalog: Catalog, primary: Primary) -> bool:
        """Return whether the data has replaced the stanza's, which has another major version."""
        file = self._layout.data / PREDECESSOR_FILE
        is_other = catalog.stanza.db[-1].system != primary.system
        return is_other and file.exists() and file.read_bytes() == catalog.stanza.key

    async def is_foreign(self, catalog: Catalog, primary: Primary) -> bool:
        """Return whether another cluster has written the repository. Raises like `Catalog`."""
        if catalog.stanza.db[-1].system != primary.system:
            return not self._begins_history(catalog, primary)
        own = primary.lineage
        if self._shares_timeline(catalog, own):
            return True
        archived = await catalog.lineage(max(catalog.timelines))
        if catalog.owners.get(own.key) is False:
            return True  # The first site has kept the repository.
        if archived.last_restore != own.last_restore:
            return archived.last_restore > own.last_restore
        if self.has_used(catalog.repository) or not catalog.segments:
            return False
        # Machines from one image can share a system identifier, so also check that the newest
        # archived WAL file belongs to this server's history.
        newest = max(catalog.segments)
        size = primary.segment_bytes
        offset = wal_file_offset(newest, size)
        return offset + size > primary.offset or own.file_at(offset, size) != newest

    async def _copy_missing(self, catalog: Catalog, primary: Primary) -> bool:
        """Archive the files that only pg_wal has. Return whether there were any."""
        lineage = primary.lineage
        size = primary.segment_bytes
        names = [history_name(t) for t in lineage.timelines if t not in catalog.timelines]
        if not names and await catalog.lineage(lineage.timeline) != lineage:
            names.append(history_name(lineage.timeline))
        oldest = min((each.archive.start or "~" for each in catalog.backups), default="~")
        for name in await run_blocking(lambda: segments.written(self._layout.wal)):
            offset = wal_file_offset(name, size)
            is_complete = offset + size <= primary.offset and lineage.file_at(offset, size) == name
            if is_complete and name >= oldest and name not in catalog.segments:
                names.append(name)
        waiting = await run_blocking(self._spool.ready)
        files = [self._layout.wal / name for name in names if name not in waiting]
        for file in filter(Path.exists, files):
            await catalog.repository.push(file)
            log.info("archived %s, which was missing from the repository", file.name)
        return any(map(Path.exists, files))

    async def _unblock_archiver(
        self, session: PostgresqlSession, repository: Repository, primary: Primary
    ) -> None:
        """Raise the error of a failing archiver. Skip the files that it could never archive."""
        if not await session.query(
            "SELECT 1 FROM pg_stat_archiver "
            "WHERE last_failed_time > coalesce(last_archived_time, '-infinity')"
        ):
            return
        for name in sorted(await run_blocking(self._spool.ready)):
            try:
                await repository.push(self._layout.wal / name)
                return
            except PgbackrestError as error:
                if error.status != OTHER_CONTENT:
                    raise ServerError(f"cannot archive {name}: {error}") from None
            if WAL_FILE.fullmatch(name):
                end = wal_file_offset(name, primary.segment_bytes) + primary.segment_bytes
                self._state.note_gap()
                if timeline_of(name) == primary.lineage.timeline:
                    self._state.merge({f"{keys.CONFLICT}:{timeline_of(name)}": end})
                await run_blocking(self._state.save)
            self._spool.mark_done([name])
