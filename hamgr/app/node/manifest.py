"""Lists the files of a directory and of its copy, in constant memory however many there are."""

import os
import sqlite3
import stat
import weakref
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, NamedTuple, Self

from hamgr.drivers.replicated_directory.brick_format import pinned
from hamgr.files import directory_of

Listing = Iterable[tuple[str, os.stat_result]]
_KINDS = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -16000;
CREATE TABLE originals (path UNIQUE, kind, size, modified, permissions, inode);
CREATE TABLE copies (path UNIQUE, kind, size, modified, permissions, inode);
CREATE TABLE selected (path, kind, size, modified, permissions, inode);
"""
_OUTDATED = f"""
SELECT c.* FROM copies c LEFT JOIN originals o USING (path)
WHERE o.kind IS NOT c.kind
    OR c.kind != {stat.S_IFDIR} AND (o.size != c.size OR o.modified != c.modified)
    OR c.kind = {stat.S_IFREG} AND o.permissions != c.permissions
ORDER BY c.path DESC
"""
_MISSING = "SELECT * FROM originals WHERE path NOT IN (SELECT path FROM copies) ORDER BY rowid"


def scan(root: Path, excluded: Collection[str] = ()) -> Iterator[tuple[str, os.stat_result]]:
    """Yield (relative path, status) for each file, link and directory below `root`.

    The order is depth-first, with each directory before its contents. The relative paths in
    `excluded` are skipped. Raises OSError.
    """
    with directory_of(root / "*") as top:
        yield from _scan(".", top, "", excluded)
    # Raise FileNotFoundError if `root` was removed during the scan. The caller would otherwise
    # conclude that the directory is empty.
    root.stat()


def _scan(
    name: str, parent: int, prefix: str, excluded: Collection[str]
) -> Iterator[tuple[str, os.stat_result]]:
    try:
        directory = os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    except (FileNotFoundError, NotADirectoryError):  # It has just been removed or replaced.
        return
    try:
        with os.scandir(directory) as children:
            for child in children:
                path = prefix + child.name
                try:
                    status = child.stat(follow_symlinks=False)
                except FileNotFoundError:
                    continue
                if stat.S_IFMT(status.st_mode) in _KINDS and path not in excluded:
                    yield path, status
                    if stat.S_ISDIR(status.st_mode):
                        yield from _scan(child.name, directory, f"{path}/", excluded)
    finally:
        os.close(directory)


class ManifestEntry(NamedTuple):
    """A file, link or directory as a scan has found it."""

    path: str
    kind: int
    size: int
    modified_ns: int
    permissions: int
    """The permission bits for the entry's copy: the original's, plus read and write access for the
    owner (and search access to a directory), so that the copy can be updated later."""
    inode: str

    @classmethod
    def of(cls, path: str, status: os.stat_result) -> Self:
        """Return the entry for a result of `scan`."""
        kind = stat.S_IFMT(status.st_mode)
        size = status.st_size if kind == stat.S_IFREG else 0
        permissions = status.st_mode & 0o777 | (0o700 if kind == stat.S_IFDIR else 0o600)
        return cls(path, kind, size, status.st_mtime_ns, permissions, _inode(status))

    @contextmanager
    def opened(self, root: Path) -> Iterator[BinaryIO]:
        """Open this regular file below `root` for reading.

        Raises FileNotFoundError if the file has been removed or replaced since the scan.
        """
        path = os.path.join(root, self.path)
        # Check the file before opening it. The application can replace a directory on the way with
        # a link to /dev, and merely opening a device such as a watchdog has effects.
        with pinned(path, 0) as entry:
            status = entry.stat()
            if _inode(status) != self.inode or not stat.S_ISREG(status.st_mode):
                raise FileNotFoundError(f"{path} has been replaced during the copy")
            with entry.open("rb") as reader:
                yield reader


class MirrorManifest:
    """The lists of the entries in a mirror's source (originals) and in its target (copies).

    They are in a temporary SQLite database in /var/tmp. The methods raise sqlite3.Error.
    """

    def __init__(self) -> None:
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.executescript(_SCHEMA)
        weakref.finalize(self, self._database.close)

    def set_originals(self, listing: Listing) -> int:
        """Replace the list of the source directory's entries, and return their number."""
        return self._replace("originals", listing)

    def set_copies(self, listing: Listing) -> None:
        """Replace the list of the target directory's entries."""
        self._replace("copies", listing)

    def add_copy(self, entry: ManifestEntry) -> None:
        """Record that `entry` has been copied to the target directory."""
        self._database.execute("INSERT INTO copies VALUES (?, ?, ?, ?, ?, ?)", _row(entry))

    def remove_copy(self, entry: ManifestEntry) -> None:
        """Record that `entry` has been removed from the target directory."""
        self._database.execute("DELETE FROM copies WHERE path = ?", (os.fsencode(entry.path),))

    def has_copied_files(self) -> bool:
        """Return whether the list of the target directory's entries has a regular file."""
        query = "SELECT 1 FROM copies WHERE kind = ? LIMIT 1"
        return bool(self._database.execute(query, (stat.S_IFREG,)).fetchall())

    def outdated(self) -> Iterator[ManifestEntry]:
        """Return the copies whose original has changed or is gone, children before parents."""
        _, entries = self._select(_OUTDATED)
        return entries

    def missing(self) -> tuple[int, Iterator[ManifestEntry]]:
        """Return how many originals have no copy yet, and an iterator over them in scan order."""
        return self._select(_MISSING)

    def _replace(self, table: str, listing: Listing) -> int:
        self._database.execute(f"DELETE FROM {table}")
        rows = (_row(ManifestEntry.of(path, status)) for path, status in listing)
        statement = f"INSERT OR IGNORE INTO {table} VALUES (?, ?, ?, ?, ?, ?)"
        return self._database.executemany(statement, rows).rowcount

    def _select(self, query: str) -> tuple[int, Iterator[ManifestEntry]]:
        # Put the result into a table of its own, because the caller modifies the table `copies`
        # while it iterates over the result.
        self._database.execute("DELETE FROM selected")
        count = self._database.execute(f"INSERT INTO selected {query}").rowcount
        rows = self._database.execute("SELECT * FROM selected ORDER BY rowid")
        return count, map(_entry, rows)


def _inode(status: os.stat_result) -> str:
    return f"{status.st_dev}:{status.st_ino}"


def _row(entry: ManifestEntry) -> tuple[object, ...]:
    # Store the path as bytes, because SQLite's text must be UTF-8. Store the time as text, because
    # the nanoseconds of a time after the year 2262 overflow SQLite's integers.
    path, kind, size, modified_ns, permissions, inode = entry
    return os.fsencode(path), kind, size, str(modified_ns), permissions, inode


def _entry(row: tuple[bytes, int, int, str, int, str]) -> ManifestEntry:
    path, kind, size, modified_ns, permissions, inode = row
    return ManifestEntry(os.fsdecode(path), kind, size, int(modified_ns), permissions, inode)
