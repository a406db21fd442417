"""Keeps a volume that nobody uses equal to a plain directory that users change.

A database records the *stamp* that each entry had before it was copied, so nothing is compared
through the slow mount, and the work continues after a power cut. An entry without a row is not in
the volume, and one with an empty stamp can be in any state. inotify names the entries to look at.

The methods raise OSError or sqlite3.Error, after which the object must not be used, because it has
forgotten events.
"""

import errno
import os
import sqlite3
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from hamgr.adapters.process import inotify
from hamgr.drivers.replicated_directory import brick_format, bulk
from hamgr.drivers.replicated_directory.brick_format import BrickEntry, TreeItem
from hamgr.drivers.replicated_directory.brick_walk import opened, path_of
from hamgr.drivers.replicated_directory.volume import FILL, SEED
from hamgr.files import remove_tree

_TOP = Path()
_FILLED = ".hamgr-growth"
_RESERVED = (".glusterfs", ".meta", FILL, SEED, _FILLED)
_PAGE_ROWS = 1000
_TICK_S = 0.02
"""It exceeds the resolution of change times."""


class TreeCopy:
    """Copies `source` to the mount `target`.

    `on_step` is called for each entry, and `on_read` with the length in bytes of each block read.
    """

    def __init__(
        self,
        source: Path,
        target: Path,
        records: Path,
        on_step: Callable[[], None],
        on_read: Callable[[int], None],
    ) -> None:
        self._source = source
        self._target = target
        self._on_step = on_step
        self._on_read = on_read
        self._records = sqlite3.connect(records, isolation_level=None)
        self._records.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; CREATE TABLE IF NOT EXISTS "
            "entries (parent, name, stamp, is_directory, PRIMARY KEY (parent, name)) WITHOUT ROWID"
        )
        self._queue = inotify.create()
        self._watched: dict[int, Path] = {}
        self.needs_scan = True
        """The events may not name all changes."""
        self.lacks_watches = False
        self.scan_s = 0.0
        """The time that the last scan has spent looking for changes."""
        self._writing_s = 0.0

    def close(self) -> None:
        """Release the database and the watches."""
        self._records.close()
        os.close(self._queue)

    @property
    def is_empty(self) -> bool:
        """Whether nothing has been copied yet."""
        return not self._records.execute("SELECT 1 FROM entries LIMIT 1").fetchone()

    def fill(self) -> None:
        """Give an empty volume all entries in bulk. `update` must follow."""
        with suppress(FileNotFoundError):
            remove_tree(self._target / _FILLED)
        self._records.execute("BEGIN")
        bulk.fill(self._target, self._items(_TOP), self._target / _FILLED)
        self._record(_TOP, None)
        self._records.execute("COMMIT")

    def update(self) -> None:
        """Copy every change that was complete before the call."""
        if self.needs_scan:
            self._publish_fill()
        changes = self._changes()
        for path in sorted(changes):
            self._update(path, is_deep=changes[path], is_changed=True)
        for parent in {path.parent for path in changes}:
            self._update(parent, is_deep=False)
        if self.needs_scan:
            began = time.monotonic() - self._writing_s
            self.lacks_watches = False
            self._update(_TOP, is_deep=True)
            self.needs_scan = self.lacks_watches
            self.scan_s = time.monotonic() - self._writing_s - began

    def _publish_fill(self) -> None:
        filled = self._target / _FILLED
        if filled.exists():
            for name in [] if self.is_empty else os.listdir(filled):
                self._on_step()
                os.rename(filled / name, self._target / name)
            remove_tree(filled)

    def _changes(self) -> dict[Path, bool]:
        """Return the changed entries, and whether each may have been replaced."""
        changes: dict[Path, bool] = {}
        for event in inotify.events(self._queue):
            self.needs_scan |= bool(event.mask & inotify.OVERFLOW)
            if event.mask & inotify.WATCH_ENDED:
                self._watched.pop(event.watch, None)
            elif event.watch in self._watched:
                path = self._watched[event.watch] / event.name
                is_replaced = bool(event.mask & inotify.MOVED_CREATED_OR_DELETED)
                changes[path] = changes.get(path, False) or is_replaced
        return changes

    def _watch(self, path: Path, directory: Path) -> None:
        mask = inotify.CONTENT_OR_METADATA | inotify.MOVED_CREATED_OR_DELETED
        try:
            self._watched[inotify.add_watch(self._queue, directory, mask)] = path
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            self.needs_scan = self.lacks_watches = True

    @contextmanager
    def _opened(self, path: Path) -> Iterator[Path | None]:
        """Yield a source's entry, which no user can redirect, or None if it does not exist."""
        self._on_step()
        with ExitStack() as stack:
            entry = None
            with suppress(FileNotFoundError, NotADirectoryError):
                entry = path_of(stack.enter_context(opened(self._source, path)))
            if entry and str(path) in _RESERVED:
                raise OSError(f"the name {path} is reserved at the top of the directory; rename it")
            yield entry

    def _items(self, path: Path) -> Iterator[TreeItem]:
        with self._opened(path) as source:
            if source is None:
                return
            status = source.stat()
            self._record(path, status)
            yield _entry(source, path, status)
            if stat.S_ISDIR(status.st_mode):
                self._watch(path, source)
                for child in self._unrecorded(path, source):
                    yield from self._items(child)
            elif stat.S_ISREG(status.st_mode):
                yield from self._content(source)

    def _content(self, source: Path) -> Iterator[bytes]:
        for block in brick_format.content(source):
            self._on_read(len(block))
            yield block

    def _update(self, path: Path, *, is_deep: bool, is_changed: bool = False) -> None:
        """Copy or remove an entry, and with `is_deep` all below it."""
        if path != _TOP and not self._is_directory(path.parent):
            # The event of the parent's creation is still to come, and then covers this entry.
            return
        with self._opened(path) as source:
            if source is None:
                self._remove(path)
                return
            status = source.stat()
            if stat.S_ISDIR(status.st_mode):
                if not self._is_directory(path):
                    self._write(path, source, status)
                    is_deep = is_changed = True
                if is_deep:
                    self._update_children(path, source)
            # Trust an event more than the stamp, which a write through mmap can leave unchanged.
            if is_changed or self._row(path)[0] != _stamp(status):
                self._write(path, source, status)

    def _update_children(self, path: Path, source: Path) -> None:
        self._watch(path, source)
        for name, known in self._children(path):
            self._on_step()
            with suppress(FileNotFoundError):
                status = os.lstat(source / name)
                if known == _stamp(status) and not stat.S_ISDIR(status.st_mode):
                    continue
            self._update(path / name, is_deep=True)
        for child in self._unrecorded(path, source):
            self._update(child, is_deep=True)

    def _unrecorded(self, path: Path, source: Path) -> Iterator[Path]:
        """Yield the entries of a directory that have no row when their turn comes.

        That also leaves out a name which the listing repeats because it was created again.
        """
        with os.scandir(source) as children:
            for child in children:
                self._on_step()
                if self._row(path / child.name)[0] is None:
                    yield path / child.name

    def _write(self, path: Path, source: Path, status: os.stat_result) -> None:
        began = time.monotonic()
        entry = _entry(source, path, status)
        with opened(self._target, path.parent) as parent:
            target = path_of(parent) / path.name if path.name else self._target
            kind = _kind(target)
            is_kept = kind == stat.S_IFMT(entry.mode) and kind in (stat.S_IFDIR, stat.S_IFREG)
            if not is_kept:
                self._remove(path)
            self._record(path, None)
            if not is_kept:
                brick_format.create_entry(bytes(target), entry)
            if stat.S_ISREG(entry.mode):
                _copy_content(self._content(source), target)
            for name in _users_attributes(target) - entry.attributes.keys() if is_kept else ():
                os.removexattr(target, name)
            brick_format.set_metadata(bytes(target), entry)
        self._record(path, status)
        self._writing_s += time.monotonic() - began

    def _remove(self, path: Path) -> None:
        if self._row(path)[0] is None:
            return
        self._on_step()
        for name, _ in self._children(path):
            self._remove(path / name)
        self._record(path, None)
        with opened(self._target, path.parent) as parent:
            target = path_of(parent) / path.name
            if _kind(target) == stat.S_IFDIR:
                target.rmdir()
            else:
                target.unlink(missing_ok=True)
        self._records.execute("DELETE FROM entries WHERE parent = ? AND name = ?", _key(path))

    def _row(self, path: Path) -> tuple[str | None, bool]:
        query = "SELECT stamp, is_directory FROM entries WHERE parent = ? AND name = ?"
        return self._records.execute(query, _key(path)).fetchone() or (None, False)

    def _is_directory(self, path: Path) -> bool:
        return self._row(path)[1]

    def _children(self, path: Path) -> Iterator[tuple[str, str]]:
        """Yield the recorded names in a directory with their stamps. The caller may change rows."""
        query = (
            "SELECT name, stamp FROM entries WHERE parent = ? AND name > ? ORDER BY name LIMIT ?"
        )
        last = b""
        while rows := self._records.execute(query, (bytes(path), last, _PAGE_ROWS)).fetchall():
            yield from ((os.fsdecode(name), stamp) for name, stamp in rows)
            last = rows[-1][0]

    def _record(self, path: Path, status: os.stat_result | None) -> None:
        values = (_stamp(status), stat.S_ISDIR(status.st_mode)) if status else ("", path == _TOP)
        self._records.execute("REPLACE INTO entries VALUES (?, ?, ?, ?)", (*_key(path), *values))


def _key(path: Path) -> tuple[bytes, bytes]:
    return bytes(path.parent), os.fsencode(path.name)


def _stamp(status: os.stat_result) -> str:
    return f"{status.st_ino} {status.st_ctime_ns} {status.st_size}"


def _kind(path: Path) -> int:
    with suppress(FileNotFoundError):
        return stat.S_IFMT(path.lstat().st_mode)
    return 0


def _users_attributes(path: Path) -> set[str]:
    return {name for name in os.listxattr(path) if name.startswith("user.")}


def require_copyable(entry: Path) -> None:
    """Raise OSError if the copy of an open entry would lack its hard links or its POSIX ACL."""
    status = entry.stat()
    if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
        raise OSError(
            "hard links cannot be copied; list them with `find ! -type d -links +1`, and replace "
            "them with separate files"
        )
    if any(name.startswith("system.posix_acl_") for name in os.listxattr(entry)):
        raise OSError(
            "ACLs cannot be copied; list them with `getfacl -Rs .`, and use owners and modes"
        )


def _entry(source: Path, path: Path, status: os.stat_result) -> BrickEntry:
    """Describe an entry, once any further change would give it another stamp than `status`."""
    if abs(time.time() - status.st_ctime) < _TICK_S:
        time.sleep(_TICK_S)
    require_copyable(source)
    found = brick_format.read_attributes(source)
    attributes = {name: value for name, value in found.items() if name.startswith("user.")}
    name = path.name or _FILLED
    return brick_format.describe(source, name, len(path.parts), source.stat(), attributes)


def _copy_content(blocks: Iterable[bytes], target: Path) -> None:
    """Write only the blocks that differ, because a large log can change before every pass."""
    with open(os.open(target, os.O_RDWR | os.O_NOFOLLOW), "r+b") as file:
        size = os.fstat(file.fileno()).st_size
        offset = 0
        for block in blocks:
            is_known = offset < size
            present = os.pread(file.fileno(), len(block), offset) if is_known else bytes(len(block))
            if present != block:
                file.seek(offset)
                file.write(block)
            offset += len(block)
        if offset != size:
            file.truncate(offset)
