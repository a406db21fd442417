"""The commands of the backup job and of the restore drill. They run on the primary, as its user.

Usage: python -m hamgr.databases.postgresql.backup.jobs DIRECTORY
    (backup [full] [repeated] [accept-deletion] [discard-future] | drill)
"""

import asyncio
import math
import sys
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

from hamgr.databases.backup import job
from hamgr.databases.backup.monitor import require_original
from hamgr.databases.postgresql.archive_state import GAP, ArchiveState
from hamgr.databases.postgresql.backup import expiry, host, scratch
from hamgr.databases.postgresql.backup.catalog import Catalog
from hamgr.databases.postgresql.backup.monitor import archive_commit
from hamgr.databases.postgresql.backup.recovery import BackupRecovery
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.layout import LayoutError
from hamgr.databases.postgresql.pgbackrest.repository import (
    WRONG_HOST,
    BackupInfo,
    PgbackrestError,
    Stanza,
    execute,
    percentage,
)
from hamgr.databases.postgresql.pgbackrest.settings import KEEP_ALL, PERMIT_FILE
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.postgresql.timelines import Lineage, timeline_of
from hamgr.databases.postgresql.volumes import WAL
from hamgr.databases.runtime.backup_tasks import Progress
from hamgr.databases.runtime.system import ServerError
from hamgr.model import retention
from hamgr.model.database.backups import DISCARD_FUTURE
from hamgr.model.types import SECOND
from hamgr.options.times import format_time

ARCHIVE_WAIT_S = 300.0
FULL_MARGIN_S = 600
"""A full backup is due this much early, so that the jitter of a schedule does not postpone it."""


async def back_up(
    files: ServerFiles, state: ArchiveState, arguments: Sequence[str], progress: Progress
) -> str:
    """Take a backup, and return a line that describes it. Raises ServerError or OSError."""
    repository = files.repository()
    require_original(files.service, repository.settings)
    gap = state[GAP]
    stanza = await repository.read_stanza()
    if stanza is None:
        job.require_request(arguments)
        await repository.create_stanza()
    # The permit can date from before an outage of the repository, during which another site has
    # taken over. This job would then expire that site's backups.
    await repository.require_latest_site()
    if not await job.wait((files.directory / PERMIT_FILE).exists):
        raise ServerError("the primary does not archive its WAL", "see `hamgr status`")
    if stanza and DISCARD_FUTURE in arguments:
        await expiry.discard_future(repository, stanza.backup, time.time())
        stanza = await repository.read_stanza()
    backups = stanza.backup if stanza else []
    now = time.time()
    _require_later(backups, now)
    try:
        counts = await _count(files, now, is_accepted=retention.ACCEPT_DELETION in arguments)
    except ServerError as error:
        label = await _store_backup(files, stanza, arguments, -math.inf, progress)
        await job.finish_backup(files.directory, label, str(gap))
        raise job.uncounted(error) from None
    shrinkage = retention.find_shrinkage((each.content for each in counts), retention.ROW_UNIT)
    start = -math.inf
    if shrinkage is None:
        # Include the times of the counts: they also cover the days whose backups the option
        # `retention-diff` has removed.
        times = [*(each.timestamp.stop for each in backups), *(each.time for each in counts)]
        start = job.retention_start(repository.settings, times, now)
    label = await _store_backup(files, stanza, arguments, start, progress)
    await repository.require_latest_site()  # A backup can take longer than a recovery.
    expired = retention.expired_count([each.time for each in counts], start, now)
    await expiry.write_counts(repository, counts[expired:])
    result = await job.finish_backup(files.directory, label, str(gap))
    if repository.settings.point_days:
        await expiry.thin_out(repository, start, time.time())
    return job.with_shrinkage(result, shrinkage, progress)


def _require_later(backups: Sequence[BackupInfo], now: float) -> None:
    """Explain why pgBackRest would refuse a backup: it orders them by their times.

    This node cannot know which clock is wrong, so it must not remove the other backup.
    """
    latest = max((each.timestamp.start for each in backups), default=0)
    if retention.is_future(latest, now):
        raise ServerError(
            f"a backup has the future time {format_time(latest)}", f"{expiry.CLOCK_REMEDY}"
        )


async def _count(files: ServerFiles, now: float, *, is_accepted: bool) -> list[expiry.DatedCount]:
    """Return the repository's counts of the rows, followed by a new one."""
    content = retention.ContentCount(
        counts=await expiry.count_rows(files.local_conninfo),
        restores=(str(await _last_restore(files)),),
        is_accepted=is_accepted,
    )
    return [*await expiry.read_counts(files.repository()), expiry.DatedCount(now, content)]


async def _store_backup(
    files: ServerFiles,
    stanza: Stanza | None,
    arguments: Sequence[str],
    start: float,
    progress: Progress,
) -> str:
    """Return the label of a new backup. Expire what no restore from the time `start` on needs."""
    repository = files.repository()
    own = [b for b in stanza.backup if b.database.id == stanza.db[-1].id] if stanza else []
    fulls = [each for each in own if each.type == "full"]
    damaged = await repository.incomplete_backups(fulls) if fulls else set()
    has_base = bool(fulls) and fulls[-1].label not in damaged and "full" not in arguments
    kind = "diff" if has_base and not await _is_outdated(files, fulls[-1]) else "full"
    kept = expiry.fulls_to_keep(stanza.backup if stanza else [], damaged, start, time.time())
    if repository.settings.point_days:
        kept = KEEP_ALL  # `thin_out` replaces pgBackRest's expiry.
    kept_after = min(kept + 1, KEEP_ALL) if kind == "full" else kept
    # Expire first to make room, because pgBackRest by itself expires only after a backup. Do not if
    # a backup is damaged: expiry might keep only that one.
    expire_first = len(fulls) > 1 and not damaged and not any(each.error for each in fulls)
    if expire_first:
        with suppress(PgbackrestError):
            if repository.settings.point_days:
                await expiry.thin_out(repository, start, time.time())
            await execute(
                *repository.command, "expire", f"--repo1-retention-full={kept}", timeout_s=None
            )
    try:
        await execute(
            # Compare checksums (--delta): file times differ between the members, so they do not
            # show what has changed since another member's backup.
            *(*repository.command, "backup", f"--type={kind}", "--start-fast", "--delta"),
            f"--repo1-retention-full={kept_after}",
            "--log-level-console=detail",
            timeout_s=None,
            on_line=percentage(f"taking a {kind} backup", progress),
        )
    except PgbackrestError as error:
        if error.status != WRONG_HOST:
            raise
        kept_before = kept if expire_first else None
        await host.request_backup(
            files, kind, progress, kept_before=kept_before, kept_after=kept_after
        )
    stanza = await repository.read_stanza()
    if stanza is None or not stanza.backup:
        raise ServerError("the repository has lost the new backup", "check its storage")
    return stanza.backup[-1].label


async def _last_restore(files: ServerFiles) -> int:
    """Return `Lineage.last_restore` of the running primary."""
    with closing(PostgresqlSession(files.local_conninfo)) as session:
        [(name,)] = await session.query("SELECT pg_walfile_name(pg_current_wal_lsn())")
    return Lineage.read(files.layout.data / WAL, timeline_of(name)).last_restore


async def _is_outdated(files: ServerFiles, full: BackupInfo) -> bool:
    """Return whether a full backup has page errors, is too old, or precedes the last restore."""
    restored = await _last_restore(files)
    due = full.timestamp.start + files.repository().settings.full_interval / SECOND - FULL_MARGIN_S
    return time.time() > due or bool(full.error) or timeline_of(full.archive.stop or "0") < restored


async def drill(files: ServerFiles, state: ArchiveState, progress: Progress) -> str:
    """Commit, restore that commit, and return a line that says so. Raises like `back_up`."""
    layout = files.layout
    began = time.monotonic()
    progress("archiving a new commit")
    with closing(PostgresqlSession(files.local_conninfo)) as session:
        [(transaction,)] = await session.query("SELECT pg_current_xact_id()::text")
        target = math.ceil(time.time())
        await asyncio.sleep(target - time.time() + 0.01)
        if not await archive_commit(session, layout.data / WAL, ARCHIVE_WAIT_S):
            raise ServerError("a new commit does not reach the repository", "see `hamgr status`")

    async def examine(restored: PostgresqlSession) -> None:
        rows = await restored.query("SELECT pg_xact_status(%s::xid8)", [transaction], 60)
        if rows != [("committed",)]:
            raise ServerError("the restored database lacks a new commit", "take a full backup")

    catalog = await Catalog.read(files.repository(), layout.bin)
    chain = await catalog.choose(state, target)
    with scratch.directory(files) as directory:
        await BackupRecovery(files, catalog, chain, target).run_within(directory, progress, examine)
    return job.describe_drill(target, chain.backup.label, began)


async def main(directory: str, command: str, *arguments: str) -> int:
    """Run a job, and return its exit status."""

    async def work(progress: Progress) -> str:
        try:
            files = ServerFiles.load(Path(directory))
        except LayoutError as error:
            raise ServerError(str(error)) from None
        state = ArchiveState(files.layout, files.service.name)
        state.load()
        if command == "drill":
            return await drill(files, state, progress)
        return await back_up(files, state, arguments, progress)

    return await job.run(work)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(*sys.argv[1:])))
