"""Copies a directory that is in use to an application's shared files.

The copy is made in several passes, and the application is stopped for the last one. Only the first
pass examines the target. Later passes read just the source's metadata and the changed files. rsync
would examine the target each time, which takes minutes on a network file system.
"""

import os
import pwd
import shutil
import stat
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hamgr.app.node.bulk_fill import brick_entry, entry_items, fill_directory
from hamgr.app.node.manifest import ManifestEntry, MirrorManifest
from hamgr.app.node.manifest import scan as scan
from hamgr.app.node.progress import ProgressSink, TaskMeter
from hamgr.app.secrets import AppError
from hamgr.drivers.replicated_directory.brick_format import TreeItem, sync_file_system
from hamgr.drivers.replicated_directory.bulk import FILES_MIN
from hamgr.drivers.replicated_directory.local_copy import OutdatedCopy, current_files
from hamgr.files import remove_tree
from hamgr.read_ahead import read_ahead, request_content

_CATCH_UP_S = 30
_RECENT_NS = 2 * 10**9
"""A file that was modified within this many nanoseconds of the start of a pass is copied again by
the next pass. Timestamps are coarse, so it could change again and keep its modification time."""


class Mirror:
    """Copies the directory `source` to an initially empty `target`, and keeps the copy up to date.

    `source` is never changed. The application could plant links in both directories. The mirror
    therefore writes as `owner`, and follows only root's links when it reads.
    """

    def __init__(
        self,
        source: Path,
        target: Path,
        owner: pwd.struct_passwd,
        token: str,
        *,
        is_replicated: bool = False,
        excluded: Collection[str] = (),
    ) -> None:
        """Set up the mirror, without copying anything yet.

        `token` identifies the adoption. A repeated attempt with the same token may continue in a
        `target` that an earlier attempt has partly filled.

        With `is_replicated`, the parent of `target` is the mount point of a replicated directory.
        The relative paths `excluded` are neither copied nor removed.
        """
        self._claim = target.with_name(f".{target.name}.copy-{token}")
        self._source = source
        self._target = target
        self._owner = owner
        self._is_replicated = is_replicated
        self._excluded = excluded
        self._manifest = MirrorManifest()
        self._is_target_known = False
        self._began_ns = 0

    def update(self, *, is_final: bool = False, progress: ProgressSink | None = None) -> None:
        """Copy what has changed. Raises AppError, OSError, or sqlite3.Error if /var/tmp is full.

        Unless `is_final` is set, a file that disappears meanwhile is left to the next pass.
        """
        paths = (self._source.resolve(), self._target.resolve())
        # Refuse directories that contain each other: updating the copy would delete originals.
        if Path(os.path.commonpath(paths)) in paths:
            raise AppError(f"{self._source} overlaps its copy {self._target}", "move it elsewhere")
        is_empty = not self._is_target_known and self._claim_target()
        self._began_ns = time.time_ns()
        count = self._manifest.set_originals(scan(self._source, self._excluded))
        is_large = self._is_replicated and count >= FILES_MIN
        if not self._is_target_known:
            if not (is_empty and is_large and self._fill(count, progress)):
                self._read_target(is_large)
            self._is_target_known = True
        if not count and self._manifest.has_copied_files():
            raise AppError(
                f"{self._source} is empty now", f"mount it, or else empty {self._target}"
            )
        self._remove_outdated()
        meter = TaskMeter(progress, "files")
        total, missing = self._manifest.missing()
        for done, entry in enumerate(missing):
            meter.update(done, total)
            with suppress(*() if is_final else [FileNotFoundError]):
                self._copy(entry)
                self._note_copy(entry)
        meter.finish()
        # Flush the copied files, so that they survive a power cut. A replicated directory flushes
        # each write by itself, but the plain directory of a one-node cluster does not.
        sync_file_system(self._target)

    def _claim_target(self) -> bool:
        """Create the target, mark it as belonging to this mirror, and return whether it is empty.

        Raises AppError if it contains files but lacks the marker of an earlier attempt.
        """
        with as_user(self._owner):
            self._target.mkdir(exist_ok=True)
            with os.scandir(self._target) as children:
                is_empty = not any(children)
            if not (is_empty or self._claim.exists()):
                raise AppError(f"{self._target} has files that no copy has made", "move them")
            self._claim.touch()
        return is_empty

    def _read_target(self, is_large: bool) -> None:
        """Scan the target, and record its current entries in the manifest.

        The target can contain files from an earlier attempt to adopt. The application may have
        changed them while it was being tested under hamgr.
        """
        if is_large:
            current = current_files(self._target.parent, _CATCH_UP_S)
            with suppress(OutdatedCopy):
                if current.is_local:
                    local = current.directory / self._target.name
                    self._manifest.set_copies(scan(local, self._excluded))
                    current.verify()
                    return
        with as_user(self._owner):
            self._manifest.set_copies(scan(self._target, self._excluded))

    def _fill(self, count: int, progress: ProgressSink | None) -> bool:
        """Try to copy everything in bulk, and return whether that has succeeded."""
        return fill_directory(self._target.parent, self._target, self._items(), count, progress)

    def _items(self) -> Iterator[TreeItem]:
        top = ManifestEntry.of(self._target.name, self._target.lstat())
        yield brick_entry(top, self._owner, is_top=True)
        _, missing = self._manifest.missing()
        directories = [""]
        for entry in read_ahead(missing, lambda each: request_content(self._source / each.path)):
            # Skip an entry that is out of depth-first order, because the bulk copy would put it
            # into the wrong directory. This happens if a directory is renamed and renamed back
            # during the scan. `_copy` copies the skipped entries later.
            parent = os.path.dirname(entry.path)
            if parent not in directories:
                continue
            del directories[directories.index(parent) + 1 :]
            if entry.kind == stat.S_IFDIR:
                directories.append(entry.path)
            with suppress(FileNotFoundError):
                yield from entry_items(self._source, entry, self._owner, self._link_text)
                self._note_copy(entry)
        # Flush the originals. A power cut could otherwise leave some of them empty, and the next
        # pass would then empty their copies too.
        sync_file_system(self._source)

    def _note_copy(self, entry: ManifestEntry) -> None:
        is_recent = abs(self._began_ns - entry.modified_ns) < _RECENT_NS
        is_uncertain = is_recent and entry.kind != stat.S_IFDIR
        self._manifest.add_copy(entry._replace(size=-1) if is_uncertain else entry)

    def _remove_outdated(self) -> None:
        for entry in self._manifest.outdated():
            is_directory = entry.kind == stat.S_IFDIR
            if is_directory and any(each.startswith(f"{entry.path}/") for each in self._excluded):
                continue
            with as_user(self._owner), suppress(FileNotFoundError):
                (remove_tree if is_directory else os.unlink)(self._target / entry.path)
            self._manifest.remove_copy(entry)

    def _copy(self, entry: ManifestEntry) -> None:
        target = self._target / entry.path
        if entry.kind == stat.S_IFDIR:
            with as_user(self._owner):
                target.mkdir(entry.permissions, exist_ok=True)
            return
        if entry.kind == stat.S_IFLNK:
            text = self._link_text(self._source / entry.path)
            with as_user(self._owner):
                target.unlink(missing_ok=True)
                target.symlink_to(text)
        else:
            with entry.opened(self._source) as reader:
                # Flush the original. A power cut could otherwise leave it empty, and the next pass
                # would then empty its copy too.
                os.fsync(reader.fileno())
                with as_user(self._owner), open(target, "wb") as writer:
                    os.fchmod(writer.fileno(), entry.permissions)
                    shutil.copyfileobj(reader, writer, 1 << 20)
        # Set the modification time last. An interrupted copy then has a different time from its
        # original, so the next pass repeats it.
        with as_user(self._owner):
            os.utime(target, ns=(entry.modified_ns, entry.modified_ns), follow_symlinks=False)

    def _link_text(self, link: Path) -> str:
        path = os.path.realpath(link)
        if Path(path).is_relative_to(self._source.resolve()):
            return os.path.relpath(path, link.parent.resolve())
        # Keep a link to a system file as it is: each node has that file from its packages.
        if path.startswith(("/usr/", "/etc/")):
            return path
        raise AppError(f"{link} leads to {path}, which only this node has", "move the files here")


@contextmanager
def as_user(owner: pwd.struct_passwd) -> Iterator[None]:
    """Switch the effective user and group to `owner` for the duration of a `with` block.

    A symbolic link that this user has planted then cannot lead to files that only root may access.
    """
    user = os.geteuid()
    group = os.getegid()
    groups = os.getgroups()
    if not user:
        os.setgroups([])
    os.setegid(owner.pw_gid)
    os.seteuid(owner.pw_uid)
    try:
        yield
    finally:
        os.seteuid(user)
        os.setegid(group)
        if not user:
            os.setgroups(groups)
