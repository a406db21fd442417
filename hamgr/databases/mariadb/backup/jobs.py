"""The commands of the backup job and of the restore drill. They run on the writer, as its user.

Usage: python -m hamgr.databases.mariadb.backup.jobs DIRECTORY
    (backup [full] [repeated] [accept-deletion] | drill)
"""

import asyncio
import math
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from msgspec import json
from msgspec.structs import replace

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.adapters.restic import LockedRepository, MissingRepository, ResticError
from hamgr.databases.backup import job
from hamgr.databases.backup.programs import execute
from hamgr.databases.backup.scratch import copy_reserve, keeping_free, remove_tree
from hamgr.databases.mariadb import binlog, state
from hamgr.databases.mariadb.backup.archive import SERVICE_FILE, LogArchive, scratch
from hamgr.databases.mariadb.backup.recovery import (
    DATA,
    LOGS,
    LogRecovery,
    align_logs,
    program_error,
    require_space,
)
from hamgr.databases.mariadb.backup.rows import count_rows
from hamgr.databases.mariadb.directory import DataDirectory
from hamgr.databases.mariadb.schema_lock import is_schema_lock_awaited, with_schema_lock
from hamgr.databases.mariadb.session import MariadbSession
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.runtime.backup_tasks import Progress
from hamgr.databases.runtime.system import ServerError
from hamgr.model import retention

_PROGRAM = "mariadb-backup"
_BEATS = "SELECT beats FROM hamgr.heartbeat"
_DONOR = "SHOW GLOBAL STATUS WHERE variable_name = 'wsrep_local_state' AND value = '2'"
_BEGIN_BACKUP = "BACKUP STAGE START"
_QUEUED_MAX_S = 10
"""How long a state transfer waits for a backup. That of a small database ends within this time."""
_POLL_S = 2.0
_REPEAT_AFTER_S = 15.0
"""Schema changes come in series, such as an installation or a migration."""
_REPACK = "--max-repack-size=1G"
"""Limits how much data restic rewrites at a time, because no logs can be archived meanwhile."""


async def back_up(archive: LogArchive, arguments: Sequence[str], progress: Progress) -> str:
    """Take a backup, and return a line that describes it. Raises ServerError or OSError."""
    await run_blocking(archive.require_logs)
    try:
        await archive.read_own()
    except MissingRepository:
        job.require_request(arguments)
        await run_blocking(archive.restic.create)
    try:
        content = retention.ContentCount(
            counts=await run_blocking(lambda: count_rows(archive.settings)),
            restores=(await run_blocking(archive.ancestry)).restores,
            is_accepted=retention.ACCEPT_DELETION in arguments,
        )
    except ServerError as error:
        with scratch(archive.settings, "backup") as directory:
            label = await _store_backup(archive, directory, None, progress)
        await job.finish_backup(archive.settings.run_directory, label)
        raise job.uncounted(error) from None
    try:
        # A repository that stalls would block the commits while mariadb-backup holds its lock, so
        # the backup is first written to a local disk.
        with scratch(archive.settings, "backup") as directory:
            label = await _store_backup(archive, directory, content, progress)
    except ResticError:
        # The repository may be full, so try to make room for the next run.
        with suppress(OSError):
            await _expire(archive, content)
        raise
    result = await job.finish_backup(archive.settings.run_directory, label)
    progress("removing expired backups")
    shrinkage = await _expire(archive, content)
    try:
        # Block uploads: the check would report a concurrent snapshot as damaged.
        async with archive.locked(after_others=True):
            await archive.run("check", "--no-lock", "--with-cache", "--quiet", timeout_s=None)
    except ResticError as error:
        remedy = "set another backup.stanza, because new backups would share the damaged data"
        raise ServerError(
            "the repository fails its check", f"if that lasts, {remedy}: {error}"
        ) from None
    return job.with_shrinkage(result, shrinkage, progress)


async def _store_backup(
    archive: LogArchive, directory: Path, content: retention.ContentCount | None, progress: Progress
) -> str:
    settings = archive.settings
    target = f"--target-dir={directory / DATA}"

    async def run(*arguments: str) -> None:
        lock = with_schema_lock(archive.data) if "--backup" in arguments else ()
        argv = (*lock, _PROGRAM, *arguments, target, "--open-files-limit=65535")
        await execute(*argv, timeout_s=None, on_line=lambda line: None, error=program_error)

    progress("copying the data")
    require_space(directory, DataDirectory(archive.data).usage().table_bytes)
    copy = (
        *(f"--defaults-file={settings.config_file}", "--backup", f"--datadir={archive.data}"),
        *(
            f"--socket={settings.socket}",
            f"--user={settings.user}",
            "--databases-exclude=lost+found",
        ),
    )
    reserve = copy_reserve(directory)
    # Begin with the log before the current one, which may still be without a commit.
    earliest_log = binlog.files(archive.data)[-2:][0]

    async def attempt() -> bool:
        return await copy_safely(archive, lambda: keeping_free(reserve, [directory], run(*copy)))

    def does_schema_change_wait() -> bool:
        return is_schema_lock_awaited(archive.data)

    def does_anything_wait() -> bool:
        return does_schema_change_wait() or _is_state_transfer_queued(settings)

    # Only the first attempt gives way to a state transfer. A member whose full copies keep failing
    # would otherwise prevent backups.
    is_usable = await _give_way(attempt(), does_anything_wait)
    while not is_usable:
        progress("a joining member or a migration has disturbed the backup; copying again")
        await asyncio.sleep(_REPEAT_AFTER_S)
        await run_blocking(lambda: remove_tree(directory / DATA))
        is_usable = await _give_way(attempt(), does_schema_change_wait)
    # Include the logs up to a new marker in the backup. All members log that marker, so the logs of
    # any member can continue the backup from there.
    _, entry = await archive.store_logs(is_final=True)
    end = binlog.locate(archive.data, entry.end)
    if end is None:
        raise ServerError("the server has restarted during the backup", "repeat it")
    (directory / LOGS).mkdir()
    # Keep all logs that the backup may need: only the prepared data shows which is the first, and
    # that one can be purged by then.
    await run_blocking(lambda: binlog.collect_remaining(earliest_log, end.file, directory / LOGS))
    await run("--prepare")
    await run_blocking(lambda: align_logs(directory))
    copied = DataDirectory(directory / DATA)
    original = DataDirectory(archive.data)
    if omitted := copied.incomplete_tables() - original.incomplete_tables():
        raise ServerError(f"{_PROGRAM} has omitted the table {min(omitted)}", "repeat the backup")
    progress("storing the backup")
    size = await run_blocking(lambda: sum(each.stat().st_size for each in directory.rglob("*")))
    encoded = json.encode(content).decode() if content else ""
    await archive.store(replace(entry, start="", size=size, content=encoded), directory)
    return entry.label


async def _give_way(copy: Coroutine[Any, Any, bool], is_awaited: Callable[[], bool]) -> bool:
    """Return the result of `copy`, or cancel it and return False once `is_awaited` is true."""
    task = asyncio.create_task(copy)
    try:
        while not (await asyncio.wait([task], timeout=_POLL_S))[0]:
            with suppress(ServerError):  # The copy fails by itself if the server has.
                if await run_blocking(is_awaited):
                    return False
        return task.result()
    finally:
        if task.cancel():
            await asyncio.wait([task])


def _is_state_transfer_queued(settings: MariadbSettings) -> bool:
    """Return whether a state transfer waits, because a server admits one mariadb-backup at a time.

    The joining member would receive nothing until the end of the backup's copy, and be killed again
    and again for its lack of progress (rule M26).
    """
    with closing(MariadbSession(settings)) as session:
        if not session.query(_DONOR):
            return False
        waits = (each.seconds for each in session.threads() if each.statement == _BEGIN_BACKUP)
        return max(waits, default=0) >= _QUEUED_MAX_S


async def copy_safely(archive: LogArchive, copy: Callable[[], Awaitable[None]]) -> bool:
    """Run `copy`, and return whether its result can be used. Raises its other errors.

    The donor of a full copy ignores the lock with which mariadb-backup excludes schema changes.
    That program then fails, or omits a table that precedes the backup's position in the log.
    """
    [(name, offset, *_)] = await archive.query("SHOW MASTER STATUS")
    began = binlog.LogPosition(archive.data / name, offset)
    was_donor = await archive.query(_DONOR)

    async def was_protected() -> bool:
        if not (was_donor or await archive.query(_DONOR)):
            return True
        # Commit once before reading the log: the commit waits until a running schema change has
        # been logged.
        await archive.query(state.HEARTBEAT)
        return not await run_blocking(lambda: binlog.has_schema_change(began))

    try:
        await copy()
    except ServerError:
        if await was_protected():
            raise
        return False
    return await was_protected()


async def _expire(
    archive: LogArchive, present: retention.ContentCount
) -> retention.Shrinkage | None:
    """Remove what no restore needs. Return the shrinkage that keeps all backups, if any."""
    async with archive.locked():
        catalog = await archive.read_own()
        shrinkage = retention.find_shrinkage([*catalog.counts, present], retention.ROW_UNIT)
        now = time.time()
        since = -math.inf
        if shrinkage is None:
            since = job.retention_start(archive.table, (each.time for each in catalog.backups), now)
        expired = [each.id for each in catalog.expired(since, now, archive.table.point_days)]
        if not expired:
            return shrinkage
        try:
            await run_blocking(lambda: archive.restic.remove(expired, _REPACK))
        except LockedRepository:
            # Leave the expiry to a later run: the lock of a failed writer lasts half an hour.
            return shrinkage
    with suppress(LockedRepository):
        await _finish_pruning(archive)
    return shrinkage


async def _finish_pruning(archive: LogArchive) -> None:
    """Remove the remaining unused data in portions, between which the logs are archived."""
    has_pruned = True
    while has_pruned:
        async with archive.locked(after_others=True):
            has_pruned = await run_blocking(lambda: archive.restic.prune(_REPACK))


async def drill(archive: LogArchive, progress: Progress) -> str:
    """Commit, restore that commit, and return a line that says so. Raises like `back_up`."""
    began = time.monotonic()
    progress("archiving a new commit")
    await archive.query(state.HEARTBEAT)
    committed = await archive.query(_BEATS)
    target = math.floor(time.time()) + 1
    await asyncio.sleep(target - time.time() + 0.01)
    await archive.store_logs()
    chain = (await archive.read()).choose(target)

    def examine(restored: MariadbSession) -> None:
        if restored.query(_BEATS) < committed:
            raise ServerError("the restored database lacks a new commit", "take a new backup")

    with scratch(archive.settings, "drill") as directory:
        await LogRecovery(archive, chain, target).run(directory, progress, examine)
    return job.describe_drill(target, chain[0].label, began)


async def main(directory: str, command: str, *arguments: str) -> int:
    """Run a job, and return its exit status."""

    async def work(progress: Progress) -> str:
        if not await job.wait(Path(directory, SERVICE_FILE).exists):
            raise ServerError("the primary does not archive its logs", "see `hamgr status`")
        archive = LogArchive.load(Path(directory))
        if command == "drill":
            return await drill(archive, progress)
        return await back_up(archive, arguments, progress)

    return await job.run(work)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(*sys.argv[1:])))
