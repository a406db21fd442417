"""Creates, copies and rewinds the data directory.

New data is prepared in a staging directory and then renamed, so the old data stays intact until its
replacement is complete.
"""

import errno
import logging
import os
import re
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.drivers.postgresql import programs
from hamgr.drivers.postgresql.layout import Layout
from hamgr.drivers.postgresql.programs import WAL_FILE, ControlData
from hamgr.drivers.replicated.system import ServerError, run
from hamgr.files import make_directory, sync_directory, sync_tree

log = logging.getLogger(__name__)


async def create(layout: Layout, user: str) -> None:
    """Create an empty database cluster. Raises ServerError or OSError."""
    await _prepare_staging(layout)
    await run(
        layout.bin / "initdb",
        *("-D", layout.staging, "-U", user, "--data-checksums", "--encoding=UTF8"),
        *("--locale=C.UTF-8", "--auth-local=peer", "--auth-host=scram-sha-256"),
    )
    layout.staging.rename(layout.data)  # This fails unless the directory is missing or empty.
    sync_directory(layout.data.parent)


async def fetch(layout: Layout, conninfo: str, on_progress: Callable[[str], None]) -> None:
    """Copy the source's data to the staging directory. Raises ServerError or OSError."""

    def on_output(output: str) -> None:
        if percentages := re.findall(r"\((\d+%)\)", output):
            on_progress(percentages[-1])

    await _prepare_staging(layout)
    await run(
        layout.bin / "pg_basebackup",
        *("-D", layout.staging, "-d", conninfo, "--no-password", "--progress"),
        *("--wal-method=stream", "--checkpoint=fast", "--no-manifest"),
        on_output=on_output,
    )


async def install(layout: Layout, keep: bool) -> None:
    """Replace the data with the staging directory. Raises OSError."""
    data = layout.data
    old = _dated(data, "kept") if keep else data.with_name(f"{data.name}.hamgr-replaced")
    await _remove(old)
    if data.exists() and os.listdir(data):
        await run_blocking(lambda: _move(data, old))
        if keep:
            log.warning("kept the previous data in %s; remove it when you no longer need it", old)
    layout.staging.rename(data)
    sync_directory(data.parent)
    if not keep:
        await _remove(old)


def _move(directory: Path, target: Path) -> None:
    try:
        directory.rename(target)
    except OSError as error:
        # overlayfs cannot rename a directory that is part of a container's image.
        if error.errno != errno.EXDEV:
            raise
        try:
            shutil.copytree(directory, target, symlinks=True)
        except OSError:
            shutil.rmtree(target, ignore_errors=True)  # Retries must not fill the disk.
            raise
        sync_tree(target)
        sync_directory(target.parent)
        shutil.rmtree(directory)


async def rewind(layout: Layout, conninfo: str, keep_from: int | None) -> None:
    """Run pg_rewind on the stopped server. Raises ServerError or OSError."""
    control = await ControlData.read(layout.bin, layout.data)
    if keep_from is not None:
        await run_blocking(lambda: _keep_wal(layout.data, keep_from, control.segment_bytes))
    if control.timeline != control.checkpoint_timeline:
        # pg_rewind 15 takes the timeline from the checkpoint, and would overlook later changes.
        raise ServerError("the data has no checkpoint on its last timeline, so it needs a new copy")
    await run(
        layout.bin / "pg_rewind",
        *("-D", layout.data, "--source-server", conninfo, "--no-ensure-shutdown"),
    )


def _keep_wal(data: Path, offset: int, segment_bytes: int) -> None:
    """Copy the WAL files that may contain commits which the rewind discards."""
    files = [
        file
        for file in (data / "pg_wal").iterdir()
        if file.suffix == ".history"
        or (
            WAL_FILE.fullmatch(file.name)
            and programs.wal_file_offset(file.name, segment_bytes) + segment_bytes > offset
            and _is_written(file, segment_bytes)
        )
    ]
    log.warning("kept the WAL from %s in %s", programs.format_lsn(offset), _keep(data, files))


async def keep_unarchived(data: Path, files: list[Path]) -> None:
    """Copy WAL files that a rewind or a clone would remove before they are archived."""
    target = await run_blocking(lambda: _keep(data, files))
    log.warning("kept %d unarchived WAL files in %s; copy them to the archive", len(files), target)


def _keep(data: Path, files: list[Path]) -> Path:
    """Copy files to a new directory next to the data directory, and return it."""
    target = _dated(data, "kept-wal")
    make_directory(target)
    try:
        for file in files:
            shutil.copy(file, target)
        sync_tree(target)
    except OSError:
        shutil.rmtree(target, ignore_errors=True)  # Retries must not fill the disk.
        raise
    return target


def _is_written(file: Path, segment_bytes: int) -> bool:
    """Return whether a WAL file is in use. A recycled file has an old address in its header."""
    with open(file, "rb") as segment:
        address = memoryview(segment.read(16).ljust(16, b"\0")).cast("Q")[1]
    return address == programs.wal_file_offset(file.name, segment_bytes)


def _dated(data: Path, label: str) -> Path:
    """Return an unused name next to the data directory."""
    path = data.with_name(f"{data.name}.{label}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}")
    while path.exists():
        path = path.with_name(f"{path.name}+")
    return path


async def _prepare_staging(layout: Layout) -> None:
    if layout.data.is_mount():
        raise ServerError(
            f"{layout.data} is a mount point, so it cannot be replaced; use a subdirectory of it"
        )
    await _remove(layout.staging)
    await run_blocking(lambda: make_directory(layout.staging))


async def _remove(directory: Path) -> None:
    with suppress(FileNotFoundError):
        await run_blocking(lambda: shutil.rmtree(directory))
