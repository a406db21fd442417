"""Lists the files of a directory and of its copy, with the same memory for any number of them."""

import os
import sqlite3
import stat
import weakref
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, NamedTuple, Self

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
ORDER BY c.path DESC
"""
_MISSING = "SELECT * FROM originals WHERE path NOT IN (SELECT path FROM copies) ORDER BY rowid"


def scan(root: Path, excluded: Collection[str] = ()) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the files, links and directories by relative path. Raises OSError.

    Each directory is directly followed by all that it contains. `excluded` has relative paths.
    """
    with directory_of(root / "*") as top:
        yield from _scan(".", top, "", excluded)
    root.stat()  # A directory that has been removed meanwhile must not pass for an empty one.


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
    """Those for its copy, which the owner can always change."""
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
        """Open the regular file. Raises FileNotFoundError if its path now leads to another one."""
        path = os.path.join(root, self.path)
        with open(os.open(path, os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as reader:
            if _inode(os.fstat(reader.fileno())) != self.inode:
                raise FileNotFoundError(f"{path} has been replaced during the copy")
            yield reader


class MirrorManifest:
    """The originals and the copies, in a nameless file in /var/tmp. Methods raise sqlite3.Error."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.executescript(_SCHEMA)
        weakref.finalize(self, self._database.close)

    def set_originals(self, listing: Listing) -> int:
        """Replace the list of the originals, and return its length."""
        return self._replace("originals", listing)

    def set_copies(self, listing: Listing) -> None:
        """Replace the list of the copies."""
        self._replace("copies", listing)

    def add_copy(self, entry: ManifestEntry) -> None:
        """Note that an original has been copied."""
        self._database.execute("INSERT INTO copies VALUES (?, ?, ?, ?, ?, ?)", _row(entry))

    def remove_copy(self, entry: ManifestEntry) -> None:
        """Note that a copy has been removed."""
        self._database.execute("DELETE FROM copies WHERE path = ?", (os.fsencode(entry.path),))

    def has_copied_files(self) -> bool:
        """Return whether any copy is a regular file."""
        query = "SELECT 1 FROM copies WHERE kind = ? LIMIT 1"
        return bool(self._database.execute(query, (stat.S_IFREG,)).fetchall())

    def outdated(self) -> Iterator[ManifestEntry]:
        """Return the copies that equal no original, each before its directory."""
        _, entries = self._select(_OUTDATED)
        return entries

    def missing(self) -> tuple[int, Iterator[ManifestEntry]]:
        """Return the number of originals without a copy, and these in the order of their scan."""
        return self._select(_MISSING)

    def _replace(self, table: str, listing: Listing) -> int:
        self._database.execute(f"DELETE FROM {table}")
        rows = (_row(ManifestEntry.of(path, status)) for path, status in listing)
        statement = f"INSERT OR IGNORE INTO {table} VALUES (?, ?, ?, ?, ?, ?)"
        return self._database.executemany(statement, rows).rowcount

    def _select(self, query: str) -> tuple[int, Iterator[ManifestEntry]]:
        # Store the result, because the caller changes the copies while it reads them.
        self._database.execute("DELETE FROM selected")
        count = self._database.execute(f"INSERT INTO selected {query}").rowcount
        rows = self._database.execute("SELECT * FROM selected ORDER BY rowid")
        return count, map(_entry, rows)


def _inode(status: os.stat_result) -> str:
    return f"{status.st_dev}:{status.st_ino}"


def _row(entry: ManifestEntry) -> tuple[object, ...]:
    # SQLite accepts neither a name that is not UTF-8 as text, nor a time after 2262 as an integer.
    path, kind, size, modified_ns, permissions, inode = entry
    return os.fsencode(path), kind, size, str(modified_ns), permissions, inode


def _entry(row: tuple[bytes, int, int, str, int, str]) -> ManifestEntry:
    path, kind, size, modified_ns, permissions, inode = row
    return ManifestEntry(os.fsdecode(path), kind, size, int(modified_ns), permissions, inode)
