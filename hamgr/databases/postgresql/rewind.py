"""Rewinds the data directory, and records whether a failed rewind has changed it (rule R8)."""

import logging
import re
import shutil
import stat
from contextlib import closing
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.postgresql import diagnosis, programs, rebuild, segments, volumes
from hamgr.databases.postgresql.archive import Archiver
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.layout import Layout
from hamgr.databases.postgresql.programs import ControlData
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.postgresql.transfer import transfer
from hamgr.databases.postgresql.volumes import WAL, Inventory
from hamgr.databases.promotion.model import Rewind
from hamgr.databases.runtime.backup_tasks import Progress
from hamgr.databases.runtime.system import ServerError, run
from hamgr.files import make_directory, sync_directory, sync_tree, write_file

log = logging.getLogger(__name__)

_PERMANENT = re.compile(
    "could not (find previous WAL record|read WAL record|find common ancestor)"
    "|needs to use either data checksums|full_page_writes.? must be enabled"
    r"|\.history.*No such file"
)
"""The failures that a repetition cannot cure. pg_rewind has one exit status for all failures."""


class RewindImpossibleError(ServerError):
    """The data can never be rewound to this source."""


async def rewind(
    files: ServerFiles, archiver: Archiver, action: Rewind, on_progress: Progress
) -> None:
    """Run pg_rewind on the stopped server. Raises ServerError or OSError.

    `Layout.rewind_marker` exists afterwards unless the data is unchanged.
    """
    layout = files.layout
    conninfo = files.conninfo(action.source, "hamgr rewind")
    data = layout.data
    keep_from = action.keep_from
    kept = None
    await archiver.preserve(is_rebuild=True)
    control = await ControlData.read(layout.bin, data)
    # pg_rewind would find an unreadable file only after it has made the data unusable.
    source = await volumes.read_inventory(conninfo, open_files=True)
    needs_checkpoint = await _needs_checkpoint(control, conninfo)
    await run_blocking(lambda: rebuild.discard_staging(layout))
    async with archiver.lock:
        names = {Path(part).name for part in source.sizes}
        await run_blocking(lambda: archiver.spool.before_rewind(names))
    before = await run_blocking(lambda: _fingerprint(data))
    if keep_from is not None:
        kept = await run_blocking(lambda: _keep_wal(layout, keep_from, control.segment_bytes))
    try:
        await run_blocking(lambda: _require_space(data, source))
        async with archiver.lock:
            await run_blocking(lambda: write_file(layout.rewind_marker, b""))
        if needs_checkpoint:
            await _write_checkpoint(files)
        await transfer(
            layout.bin / "pg_rewind",
            *("-D", data, "--source-server", conninfo, "--no-ensure-shutdown"),
            on_progress=on_progress,
        )
    except BaseException as error:
        if await run_blocking(lambda: _fingerprint(data)) == before:
            await run_blocking(lambda: clear_marker(layout))
            if kept is not None:  # Each attempt would add a copy.
                await run_blocking(lambda: shutil.rmtree(kept))
        if _PERMANENT.search(str(error)) and "Input/output error" not in str(error):
            raise RewindImpossibleError(str(error)) from None
        raise
    await run_blocking(archiver.spool.after_rewind)


def clear_marker(layout: Layout) -> None:
    """Record that the data is usable. Blocks, and raises OSError."""
    if layout.rewind_marker.exists():
        layout.rewind_marker.unlink()
        sync_directory(layout.data.parent)


async def _needs_checkpoint(control: ControlData, conninfo: str) -> bool:
    """Return whether pg_rewind needs a new checkpoint. Raises ServerError if none can be made.

    pg_rewind 15 takes the timeline from the checkpoint, and would overlook later changes.
    """
    if control.is_shut_down and control.timeline == control.checkpoint_timeline:
        return False
    with closing(PostgresqlSession(conninfo)) as session:
        source = await diagnosis.read_log(session, control.segment_bytes)
    if source is None:
        raise ServerError("the source of the rewind is no longer the primary")
    # The rewind discards the new checkpoint only if that lies after the divergence.
    if not source.contains(control.timeline, control.location("Minimum recovery ending location")):
        return True
    if not control.is_shut_down:
        raise ServerError("the server did not stop cleanly, so the rewind will be repeated")
    raise RewindImpossibleError("the data has no checkpoint on its last timeline")


async def _write_checkpoint(files: ServerFiles) -> None:
    """Recover in single-user mode, as pg_rewind would, but without removing any WAL."""
    layout = files.layout
    await run_blocking(lambda: (layout.data / "standby.signal").unlink(missing_ok=True))
    await run_blocking(lambda: (layout.data / "postmaster.pid").unlink(missing_ok=True))
    await run(
        *(layout.bin / "postgres", "--single", "-D", layout.data, f"--config-file={files.file}"),
        *("--wal_keep_size=1000GB", "--max_slot_wal_keep_size=-1", "--archive_mode=off"),
        "postgres",
    )


def _fingerprint(data: Path) -> int:
    """Return a value that changes if any file of the database is created, written or removed."""
    return sum(
        hash((path, status.st_size, status.st_mtime_ns))
        for directory in (data, *volumes.linked(data).values())
        for path, status in volumes.walk(directory)
        if not stat.S_ISDIR(status.st_mode) and "/pgsql_tmp" not in path
    )


def _require_space(data: Path, source: Inventory) -> None:
    own = {part: volumes.size(data / part) for part in source.sizes}
    if not (data / WAL).is_symlink():
        own[""] -= volumes.size(data / WAL)
    needs = ((data / part, size - own[part]) for part, size in source.sizes.items())
    volumes.require_space("the rewind", needs)


def _keep_wal(layout: Layout, offset: int, segment_bytes: int) -> Path:
    """Copy the WAL files that may contain commits which the rewind discards. Return the copy."""
    wal = layout.data / WAL
    target = rebuild.dated(layout, "kept-wal")
    files = list(wal.glob("*.history")) + [
        wal / name
        for name in segments.written(wal)
        if programs.wal_file_offset(name, segment_bytes) + segment_bytes > offset
    ]
    volumes.require_space("the rewind", [(target, sum(map(volumes.size, files)))])
    make_directory(target)
    try:
        for file in files:
            shutil.copy(file, target)
        sync_tree(target)
    except OSError:
        shutil.rmtree(target, ignore_errors=True)  # Retries must not fill the disk.
        raise
    log.warning("keeping the WAL from %s in %s", programs.format_lsn(offset), target)
    return target
