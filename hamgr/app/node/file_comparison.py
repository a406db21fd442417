"""Finds the changes that make the live shared files equal to those of a backup.

The comparison keeps three lists. A *known* entry matched the backup at some time, and its metadata
from that time is recorded. A *doubtful* entry may differ from the backup. A *change* says that an
entry must be replaced, removed or given other permissions.

`compare` reads the contents of the doubtful entries, and makes each a known entry or a change.
`scan` reads only metadata, and finds the entries that have changed since they became known. The
lists are in SQLite, because a million entries do not fit into memory.
"""

import errno
import math
import os
import sqlite3
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from msgspec import json

from hamgr.app.node.file_changes import (
    EntryChange,
    FileChange,
    PermissionChange,
    Permissions,
    opened_below,
    status_of,
)
from hamgr.app.node.repository import SavedEntry
from hamgr.app.secrets import AppError
from hamgr.read_ahead import read_ahead, request_content

RECENT_S = 2.0
"""A change time younger than this many seconds is not trusted. Timestamps are coarse, so the file
could change again and keep the same change time."""
CLOCK_ERROR_S = 60.0
"""The largest difference between the clocks of two nodes that the comparison allows for."""
WHOLE_MIN = 20
"""The minimum number of changes for replacing a directory as a whole (see `_Balance`). Each
separate change costs two renames while the application is stopped, whereas a whole directory can be
written in advance."""
_BLOCK_BYTES = 1 << 18
"""The size of one read, and the unit of cost in `_Balance`: writing this many bytes to the shared
files takes about as long as creating one file there."""
_ROUNDING_S = 2e-6
_COPY_SHIFT_S = 1.0
"""The most by which a file's modification time differs between two copies."""
_KINDS = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
_READ = os.O_NOFOLLOW | os.O_NONBLOCK
_UNREADABLE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EINVAL, errno.ESTALE, errno.EIO)
"""The errors for an entry that is damaged, or that the application has just replaced."""
_SCHEMA = """
CREATE TABLE IF NOT EXISTS known (
    parent, name, mode, size, modified, changed, inode, PRIMARY KEY (parent, name)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS changes (path PRIMARY KEY, change, is_new) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS doubtful (path PRIMARY KEY) WITHOUT ROWID;
"""
CHANGE_DECODER: json.Decoder[FileChange] = json.Decoder(FileChange)


class _KnownEntry(NamedTuple):
    mode: int
    size: int = 0
    modified: float = 0
    changed: float = 0
    inode: str = ""


@dataclass
class _Balance:
    """The costs that decide whether a tree is replaced as a whole or entry by entry.

    `changes` is the number of changes in the tree. `rest` is the cost of also writing its unchanged
    files, where one small file costs 1.
    """

    changes: int = 0
    rest: float = 0

    def add(self, other: "_Balance") -> None:
        self.changes += other.changes
        self.rest += other.rest

    @property
    def favors_whole(self) -> bool:
        return self.changes >= WHOLE_MIN and self.changes > self.rest


@dataclass(kw_only=True)
class FileComparison:
    """A comparison of the live files in the directory `present` with the files of a backup.

    The methods raise AppError, OSError or sqlite3.Error.
    """

    lists: sqlite3.Connection
    present: Path
    is_local: bool
    directories: Collection[bytes]
    ignored: Collection[bytes]
    owner: int
    foreign_since: float | None = None
    """The Unix time at which the snapshot given to `load` began. It is set only if the snapshot was
    not taken from `present` but, for example, from another node's copy. Its timestamps then cannot
    be compared exactly with those in `present`."""
    on_damage: Callable[[bytes], None]
    """Gets the path of each file that differs from the backup despite an equal modification time.
    A disk has probably damaged either the live file, or the copy from which it was saved."""

    def __post_init__(self) -> None:
        self.lists.executescript(_SCHEMA)
        self.lists.execute("UPDATE changes SET is_new = 0")

    def add(self, change: FileChange) -> None:
        """Record a change. An `EntryChange` supersedes all earlier changes at or below its path."""
        if isinstance(change, EntryChange):
            self._forget(change.path)
        row = (change.path, json.encode(change))
        self.lists.execute("REPLACE INTO changes VALUES (?, ?, 1)", row)

    def changes(self, *, only_new: bool = False) -> Iterator[FileChange]:
        """Yield the recorded changes, sorted by path.

        `only_new` omits the changes that were already in the database when this object was created.
        """
        query = "SELECT change FROM changes WHERE is_new >= ? ORDER BY path"
        return (CHANGE_DECODER.decode(row[0]) for row in self.lists.execute(query, (only_new,)))

    def doubt(self, path: bytes) -> None:
        """Mark the tree at `path` as possibly different from the backup, for `compare` to read."""
        self._forget(path)
        self.lists.execute("DELETE FROM doubtful WHERE path > ? AND path < ?", _below(path))
        self.lists.execute("REPLACE INTO doubtful VALUES (?)", (path,))

    def doubtful(self) -> Iterator[bytes]:
        """Yield the paths that may differ from the backup, and must be restored for `compare`."""
        return (row[0] for row in self.lists.execute("SELECT path FROM doubtful"))

    def known_bytes(self, path: bytes) -> int:
        """Return the size in bytes of the tree at `path`, according to the table `known`."""
        query = """SELECT total(size) FROM known
            WHERE (parent = ? AND name = ?) OR parent = ? OR (parent > ? AND parent < ?)"""
        values = (*os.path.split(path), path, *_below(path))
        return int(self.lists.execute(query, values).fetchone()[0])

    def load(self, entries: Iterable[SavedEntry]) -> None:
        """Record the metadata of a snapshot's entries, with which `scan` compares the live files.

        In `entries`, each directory must come before its contents.
        """
        for name in self.directories:
            self._know(name, _KnownEntry(mode=0))
        for entry in entries:
            readable, replaced, _ = entry.path[1:].partition("\N{REPLACEMENT CHARACTER}")
            path = readable.encode()
            if replaced:
                # restic's listing garbles a name that is not UTF-8, so `scan` would regard the live
                # file as newly added and plan its removal. Record an impossible mode for its
                # directory, so that the whole directory is compared by content instead.
                self._know(os.path.dirname(path), _KnownEntry(mode=0))
            elif entry.mtime and entry.ctime and stat.S_IFMT(entry.unix_mode) in _KINDS:
                times = (entry.mtime.timestamp(), entry.ctime.timestamp())
                self._know(path, _KnownEntry(entry.unix_mode, entry.size, *times))

    def scan(self) -> None:
        """Compare the metadata of the live files with the recorded metadata.

        An added entry is planned for removal. A changed or missing entry is marked as doubtful, for
        `compare` to examine. Nobody may write to the files during the scan.
        """
        with opened_below(self.present) as top:
            for name in self.directories:
                self._scan(top, b"", name)

    def _scan(self, directory: int, parent: bytes, name: bytes) -> _Balance:
        path = os.path.join(parent, name)
        if path in self.ignored:
            return _Balance()
        known = self._known(parent, name)
        if known is None:
            if self.lists.execute("SELECT 1 FROM changes WHERE path = ?", (path,)).fetchone():
                # This entry is already planned for replacement or removal, and can be a large tree.
                # Return an infinite cost, so that its parent is not replaced as a whole. Replacing
                # the parent would write the tree again while the application is stopped.
                return _Balance(rest=math.inf)
            self.add(EntryChange(path, is_staged=False))
            return _Balance(changes=1)
        status = self._fresh_status(directory, name)
        if status and stat.S_ISDIR(status.st_mode) and stat.S_ISDIR(known.mode):
            with opened_below(directory, name) as opened:
                balance = self._scan_directory(opened, path)
            if not balance.favors_whole:
                self._compare_permissions(path, known.mode, status)
                return balance
        elif status and self._is_intact(known, status):
            return _Balance(rest=1 + known.size / _BLOCK_BYTES)
        self.doubt(path)
        return _Balance(changes=1)

    def _scan_directory(self, directory: int, path: bytes) -> _Balance:
        balance = _Balance()
        for (name,) in self.lists.execute("SELECT name FROM known WHERE parent = ?", (path,)):
            balance.add(self._scan(directory, path, name))
        for name in _names(directory):
            if self._known(path, name) is None:
                balance.add(self._scan(directory, path, name))
        return balance

    def _fresh_status(self, directory: int, name: bytes) -> os.stat_result | None:
        status = status_of(directory, name)
        if self.is_local or status is None or not stat.S_ISREG(status.st_mode):
            return status
        # Open the file to get its current status. Until then, an NFS client can return a cached
        # status that lacks another node's write (nfs(5), "Close-to-open cache consistency").
        with open(os.open(name, _READ, dir_fd=directory), "rb", buffering=0) as file:
            return os.fstat(file.fileno())

    def _is_intact(self, known: _KnownEntry, status: os.stat_result) -> bool:
        if known.mode != status.st_mode or known.inode not in ("", str(status.st_ino)):
            return False
        if stat.S_ISREG(known.mode) and known.size != status.st_size:
            return False
        shift_s = abs(known.modified - status.st_mtime)
        if self.foreign_since is None:
            return max(shift_s, abs(known.changed - status.st_ctime)) < _ROUNDING_S
        # The snapshot was taken from another copy of the files. Change times cannot be compared,
        # so require that the live file last changed well before the snapshot began.
        return shift_s < _COPY_SHIFT_S and status.st_ctime < self.foreign_since - CLOCK_ERROR_S

    def compare(self, restored: Path, count: Callable[[], None]) -> None:
        """Compare each doubtful entry's content with the backup, and record the changes needed.

        `restored` is a directory with the backup's version of those entries. `count` is called once
        for each entry examined. The application may be running.
        """
        for path in self.doubtful():
            parent, name = os.path.split(path)
            with (
                opened_below(restored, parent) as wanted,
                opened_below(self.present, parent) as present,
            ):
                if not status_of(wanted, name):
                    raise AppError(f"restic has not restored {path!r}", "repeat the command")
                self._compare(wanted, present, path, count)
        self.lists.execute("DELETE FROM doubtful")

    def _compare(
        self, wanted: int, present: int, path: bytes, count: Callable[[], None]
    ) -> _Balance:
        """Compare the restored entry for `path` with the live entry, and record the result.

        `wanted` and `present` are descriptors of the restored and the live parent directory.
        """
        count()
        parent, name = os.path.split(path)
        saved = os.lstat(name, dir_fd=wanted)
        if path in self.ignored or stat.S_IFMT(saved.st_mode) not in _KINDS:
            return _Balance()
        try:
            now = time.time()
            status = os.lstat(name, dir_fd=present)
            if stat.S_ISDIR(saved.st_mode):
                balance = self._compare_directory(wanted, present, path, count)
                if not balance.favors_whole:
                    self._compare_permissions(path, saved.st_mode, status)
                    self._know(path, _KnownEntry(saved.st_mode))
                    return balance
            elif _outline(saved) == _outline(status) and _has_same_content(
                wanted, present, name, saved
            ):
                changed = 0 if abs(now - status.st_ctime) < RECENT_S else status.st_ctime
                times = (status.st_mtime, changed)
                entry = _KnownEntry(status.st_mode, status.st_size, *times, str(status.st_ino))
                self._know(path, entry)
                return _Balance(rest=1 + status.st_size / _BLOCK_BYTES)
            elif _seems_unmodified(saved, status):
                self.on_damage(path)
        except OSError as error:
            if error.errno not in _UNREADABLE:
                raise
        self.lists.execute("DELETE FROM known WHERE parent = ? AND name = ?", (parent, name))
        self.add(EntryChange(path, is_staged=True))
        return _Balance(changes=1)

    def _compare_directory(
        self, wanted: int, present: int, path: bytes, count: Callable[[], None]
    ) -> _Balance:
        balance = _Balance()
        with ExitStack() as stack:
            wanted = stack.enter_context(opened_below(wanted, os.path.basename(path)))
            present = stack.enter_context(opened_below(present, os.path.basename(path)))

            def request(name: bytes) -> None:
                request_content(name, wanted)
                if self.is_local:  # Through a mount, each further call would cross the network.
                    request_content(name, present)

            for name in read_ahead(_names(wanted), request):
                balance.add(self._compare(wanted, present, os.path.join(path, name), count))
            for name in _names(present):
                if not status_of(wanted, name) and os.path.join(path, name) not in self.ignored:
                    self.add(EntryChange(os.path.join(path, name), is_staged=False))
                    balance.changes += 1
        # If no live file can be kept, as when a site is recovered into empty directories, writing
        # the whole directory costs nothing extra. Report enough changes to have it replaced whole.
        return _Balance(WHOLE_MIN) if balance.changes > 1 and not balance.rest else balance

    def _compare_permissions(self, path: bytes, mode: int, status: os.stat_result) -> None:
        former = Permissions(stat.S_IMODE(status.st_mode), status.st_uid)
        restored = Permissions(stat.S_IMODE(mode), self.owner)
        if former != restored:
            self.add(PermissionChange(path, former, restored))

    def _known(self, parent: bytes, name: bytes) -> _KnownEntry | None:
        query = "SELECT * FROM known WHERE parent = ? AND name = ?"
        row = self.lists.execute(query, (parent, name)).fetchone()
        return _KnownEntry(*row[2:]) if row else None

    def _know(self, path: bytes, entry: _KnownEntry) -> None:
        row = (*os.path.split(path), *entry)
        self.lists.execute("REPLACE INTO known VALUES (?, ?, ?, ?, ?, ?, ?)", row)

    def _forget(self, path: bytes) -> None:
        query = "DELETE FROM changes WHERE path = ? OR (path > ? AND path < ?)"
        self.lists.execute(query, (path, *_below(path)))


def _below(path: bytes) -> tuple[bytes, bytes]:
    """Return (low, high) such that low < p < high exactly if p is below the directory `path`.

    The upper bound ends in "0", because that is the character after "/" in ASCII.
    """
    return path + b"/", path + b"0"


def _names(directory: int) -> Iterator[bytes]:
    with os.scandir(directory) as entries:
        yield from (os.fsencode(entry.name) for entry in entries)


def _outline(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_mode, status.st_uid, status.st_size


def _seems_unmodified(saved: os.stat_result, status: os.stat_result) -> bool:
    """Ignore the size, because the repair of a file system can truncate a file."""
    has_same_access = (saved.st_mode, saved.st_uid) == (status.st_mode, status.st_uid)
    is_file = stat.S_ISREG(saved.st_mode)
    return is_file and has_same_access and abs(saved.st_mtime - status.st_mtime) < _COPY_SHIFT_S


def _has_same_content(wanted: int, present: int, name: bytes, saved: os.stat_result) -> bool:
    if stat.S_ISLNK(saved.st_mode):
        return os.readlink(name, dir_fd=wanted) == os.readlink(name, dir_fd=present)
    with ExitStack() as stack, suppress(IsADirectoryError, BlockingIOError):
        first = os.open(name, _READ, dir_fd=wanted)
        stack.callback(os.close, first)
        # Do not update the access time. The node's copy of the files is written synchronously, so
        # each such update would wait for the disk.
        second = os.open(name, _READ | os.O_NOATIME, dir_fd=present)
        stack.callback(os.close, second)
        size = min(saved.st_size + 1, _BLOCK_BYTES)
        while (block := os.read(first, size)) == os.read(second, size):
            if not block:
                return True
    return False
