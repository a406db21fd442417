"""Creates and copies the data directory.

New data is prepared in a staging directory and then renamed, so the old data stays intact until its
replacement is complete. Each tablespace and a linked pg_wal is staged within its own location,
because that may be a mount point.
"""

import errno
import logging
import os
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, json

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.postgresql import volumes
from hamgr.databases.postgresql.layout import Layout
from hamgr.databases.postgresql.transfer import transfer
from hamgr.databases.postgresql.volumes import WAL, Inventory
from hamgr.databases.runtime.backup_tasks import Progress
from hamgr.databases.runtime.system import ServerError, run
from hamgr.files import make_directory, sync_directory, sync_tree, write_file

log = logging.getLogger(__name__)

STAGED = "hamgr-new"
UNCONVERTED = "hamgr-old"
_LINKS = "hamgr-links"
"""The saved links."""
_ANCHOR = "hamgr-anchor"
"""A hard link to PG_VERSION. Its link count tells a deletion from a move."""


async def create(layout: Layout, user: str) -> None:
    """Create an empty database cluster. Raises ServerError or OSError."""
    await run_blocking(lambda: _require_replaceable(layout))
    await run_blocking(lambda: discard_staging(layout))
    await run_blocking(lambda: make_directory(layout.staging))
    await run(
        layout.bin / "initdb",
        *("-D", layout.staging, "-U", user, "--data-checksums", "--encoding=UTF8"),
        *("--locale=C.UTF-8", "--auth-local=peer", "--auth-host=scram-sha-256"),
    )
    layout.staging.rename(layout.data)  # This fails unless the directory is missing or empty.
    sync_directory(layout.data.parent)


def save_links(layout: Layout) -> None:
    """Save the data's links beside it, for a copy after its deletion. Blocks."""
    file = layout.sibling(_LINKS)
    anchor = layout.sibling(_ANCHOR)
    version = layout.data / "PG_VERSION"
    with suppress(OSError):  # A copy then treats the locations as those of another database.
        links = {link: str(path) for link, path in sorted(volumes.linked(layout.data).items())}
        content = json.encode(links)
        if not version.exists() or not (links or file.exists()):
            return
        is_saved = file.exists() and file.read_bytes() == content
        if not (is_saved and anchor.exists() and anchor.samefile(version)):
            anchor.unlink(missing_ok=True)
            write_file(file, content)
            anchor.hardlink_to(version)


def _own_links(layout: Layout) -> dict[str, Path]:
    """Return the links of the data, even if it was deleted. Data that was moved still uses them."""
    saved: dict[str, str] = {}
    with suppress(FileNotFoundError, DecodeError):
        if not any(layout.data.glob("*")) and layout.sibling(_ANCHOR).stat().st_nlink == 1:
            saved = json.decode(layout.sibling(_LINKS).read_bytes(), type=dict[str, str])
    usable = {link: Path(path) for link, path in saved.items() if os.access(path, os.W_OK)}
    return usable or volumes.linked(layout.data)


def plan(
    layout: Layout, source: Inventory, keep: bool, purpose: str = "the copy"
) -> dict[str, Path]:
    """Return the location for each link of a copy.

    Blocks. Raises OSError, or ServerError if the copy does not fit or could not be installed.
    """
    _require_replaceable(layout)
    layout.for_version(source.version)
    data = layout.data
    own = _own_links(layout)
    locations = {link: own.get(link, path.resolve()) for link, path in source.tablespaces.items()}
    for link, path in locations.items():
        if path.is_relative_to(data):
            raise ServerError(f"the tablespace {path} is inside the data directory", "move it")
        if path not in own.values() and (found := volumes.contents(link, path, source.version)):
            raise ServerError(f"{found[0]} does not belong to the data in {data}", "move it away")
    if WAL in own:
        locations[WAL] = own[WAL]
    for path in (data.parent, *locations.values()):
        if not os.access(next(filter(Path.exists, (path, *path.parents))), os.W_OK):
            raise ServerError(f"cannot write to {path}", "mount it, or create it for the server")
    needs = [(layout.staging, -volumes.size(layout.staging) + source.sizes[""])]
    needs += [
        (path, source.sizes.get(link, 0) - volumes.size(path / STAGED))
        for link, path in locations.items()
    ]
    for path in filter(Path.exists, own.values()) if keep else ():
        if path.stat().st_dev != data.parent.stat().st_dev:
            needs.append((data, volumes.size(path)))
    volumes.require_space(purpose, needs)
    return locations


async def fetch(layout: Layout, conninfo: str, keep: bool, on_progress: Progress) -> None:
    """Copy the source's data to the staging directories. Raises ServerError or OSError."""
    source = await volumes.read_inventory(conninfo)
    locations = await run_blocking(lambda: plan(layout, source, keep))
    options = [
        f"--waldir={path / STAGED}"
        if link == WAL
        else f"--tablespace-mapping={_escape(source.tablespaces[link])}={_escape(path / STAGED)}"
        for link, path in locations.items()
    ]
    await run_blocking(lambda: discard_staging(layout, locations.values()))
    await run_blocking(lambda: make_directory(layout.staging))
    try:
        await transfer(
            layout.for_version(source.version).bin / "pg_basebackup",
            *("-D", layout.staging, "-d", conninfo, "--no-password", *options),
            *("--wal-method=stream", "--checkpoint=fast", "--no-manifest"),
            on_progress=on_progress,
        )
    except ServerError:  # After a cancellation, a failover may be waiting for this member.
        await run_blocking(lambda: discard_staging(layout, locations.values()))
        raise


def discard_staging(layout: Layout, locations: Iterable[Path] = ()) -> None:
    """Remove what an unfinished copy has left. Blocks, and raises OSError."""
    for path in (*locations, *volumes.linked(layout.data).values()):
        _remove(path / STAGED)
    with suppress(FileNotFoundError):  # An interrupted restore leaves it read-only.
        (layout.staging / "pg_tblspc").chmod(0o700)
    _remove(layout.staging)
    _remove(layout.sibling(UNCONVERTED))


def install(layout: Layout, keep: bool) -> None:
    """Replace the data with the staged copy, and change `layout` to its version.

    Blocks, and raises ServerError or OSError.
    """
    data = layout.data
    staging = layout.staging
    old = dated(layout, "kept") if keep else layout.sibling("hamgr-replaced")
    _remove(old)
    version = (staging / "PG_VERSION").read_text().strip()
    target = layout.for_version(int(version))
    layout.copy_configuration(target)
    # The data directory is replaced last, because a repetition needs its links.
    kept = {}
    for link, location in _own_links(layout).items():
        entries = volumes.contents(link, location, version)
        if keep and entries:
            kept[link] = old.with_name(f"{old.name}.{link.replace('/', '-')}")
            make_directory(kept[link])
            _move({entry: kept[link] / entry.name for entry in entries})
        for entry in entries:
            _remove(entry)
    for link, staged in volumes.linked(staging).items():
        if staged.name == STAGED:
            _move({entry: staged.parent / entry.name for entry in staged.iterdir()})
            staged.rmdir()
            _relink(staging / link, staged.parent)
    if data.exists() and os.listdir(data):
        _move({data: old})
        if keep:
            log.warning("kept the previous data in %s; remove it when you no longer need it", old)
    layout.move(target)
    _move({staging: layout.data})
    sync_directory(data.parent)
    for link, location in kept.items():
        if old.exists():
            _relink(old / link, location)
        else:
            log.warning("kept old files in %s; remove them when you no longer need them", location)
    if not keep:
        _remove(old)


def dated(layout: Layout, label: str) -> Path:
    """Return an unused name next to the data directory."""
    path = layout.sibling(f"{label}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}")
    while path.exists():
        path = path.with_name(f"{path.name}+")
    return path


def _move(targets: dict[Path, Path]) -> None:
    """Move files or directories durably, also to another file system."""
    for path, target in targets.items():
        try:
            path.rename(target)
        except OSError as error:
            # overlayfs also cannot rename a directory that is part of a container's image.
            if error.errno != errno.EXDEV:
                raise
            _copy(path, target)
            _remove(path)
    for directory in {target.parent for target in targets.values()}:
        sync_directory(directory)


def _copy(path: Path, target: Path) -> None:
    try:
        if path.is_dir():
            sync_tree(shutil.copytree(path, target, symlinks=True))
        else:
            with open(shutil.copy(path, target), "rb") as file:
                os.fsync(file.fileno())
    except OSError:
        _remove(target)  # Retries must not fill the disk.
        raise
    sync_directory(target.parent)


def _relink(link: Path, target: Path) -> None:
    link.unlink()
    link.symlink_to(target)
    sync_directory(link.parent)


def _require_replaceable(layout: Layout) -> None:
    for path, remedy in ((layout.data, "use a subdirectory of it"), (layout.data / WAL, "link it")):
        if os.path.ismount(path):
            raise ServerError(f"{path} is a mount point, so it cannot be replaced", f"{remedy}")


def _escape(path: Path) -> str:
    return str(path).replace("=", r"\=")


def _remove(path: Path) -> None:
    with suppress(FileNotFoundError):
        if path.is_dir():
            shutil.rmtree(path)
        elif os.path.lexists(path):
            path.unlink()
