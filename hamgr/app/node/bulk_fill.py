"""Writes a local tree into a replicated directory, directly to each node's disk.

For many files this is far faster than writing through the GlusterFS mount. The transfer itself is
in `hamgr.drivers.replicated_directory.bulk`.
"""

import os
import pwd
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from hamgr.app.node.manifest import ManifestEntry, scan
from hamgr.app.node.progress import ProgressSink, TaskMeter, show
from hamgr.config.apps.application import Application
from hamgr.drivers.replicated_directory import bulk
from hamgr.drivers.replicated_directory.brick_format import BrickEntry, TreeItem, blocks
from hamgr.read_ahead import read_ahead, request_content


def copy_tree(app: Application, source: Path, target: Path, progress: ProgressSink | None) -> bool:
    """Copy the tree `source` in bulk to the new shared directory `target`. Raises OSError.

    `source` must not change meanwhile. The copy is flushed to disk, and belongs to the
    application's user.

    Returns False if the tree is small, if hamgr does not replicate the shared files, or if the bulk
    copy fails. The caller must then copy the tree through the mount.
    """
    if not (app.has_replicated_files and stat.S_ISDIR(source.lstat().st_mode)):
        return False
    count = sum(1 for _ in scan(source))
    if count < bulk.FILES_MIN:
        return False
    owner = pwd.getpwnam(app.user)

    def items() -> Iterator[TreeItem]:
        yield brick_entry(ManifestEntry.of(target.name, source.stat()), owner, is_top=True)
        listing = read_ahead(scan(source), lambda each: request_content(source / each[0]))
        for path, status in listing:
            entry = ManifestEntry.of(path, status)
            exact = entry._replace(permissions=stat.S_IMODE(status.st_mode))
            yield from entry_items(source, exact, owner, os.readlink)

    return fill_directory(Path(app.files), target, items(), count, progress)


def fill_directory(
    mount: Path, target: Path, items: Iterable[TreeItem], count: int, progress: ProgressSink | None
) -> bool:
    """Write `items` to `target` on all nodes with `bulk.fill`, and return whether that succeeded.

    `count` is the expected number of entries, which is used only to report progress.
    """
    meter = TaskMeter(progress, "files")

    def measured() -> Iterator[TreeItem]:
        done = 0
        for item in items:
            yield item
            if isinstance(item, BrickEntry):
                done += 1
                meter.update(done, count)

    try:
        bulk.fill(mount, measured(), target)
    except OSError as error:
        show(f"copying the files one by one, because the fast way has failed: {error}")
        return False
    finally:
        meter.finish()
    return True


def brick_entry(
    entry: ManifestEntry, owner: pwd.struct_passwd, link: str = "", *, is_top: bool = False
) -> BrickEntry:
    """Convert a scanned entry to the record that `bulk.fill` needs to create it for `owner`.

    `entry.path` is relative to the top directory of the tree. `is_top` marks that directory itself,
    and `link` is the target of a symbolic link.
    """
    return BrickEntry(
        depth=0 if is_top else entry.path.count("/") + 1,
        name=os.fsencode(os.path.basename(entry.path)),
        mode=entry.kind | entry.permissions,
        owner=(owner.pw_uid, owner.pw_gid),
        modified=divmod(entry.modified_ns, 10**9),
        link=os.fsencode(link),
    )


def entry_items(
    root: Path, entry: ManifestEntry, owner: pwd.struct_passwd, link_text: Callable[[Path], str]
) -> Iterator[TreeItem]:
    """Yield the items for `bulk.fill` that describe one entry: its metadata, then a file's content.

    If a file or link has disappeared, raises FileNotFoundError before yielding anything.
    """
    if entry.kind == stat.S_IFREG:
        with entry.opened(root) as reader:
            yield brick_entry(entry, owner)
            yield from blocks(reader.fileno())
    elif entry.kind == stat.S_IFLNK:
        yield brick_entry(entry, owner, link_text(root / entry.path))
    else:
        yield brick_entry(entry, owner)
