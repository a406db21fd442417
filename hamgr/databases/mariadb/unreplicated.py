"""Marks data that can have rows which Galera has not replicated (rule M25).

The server cannot prevent such rows safely. In a cluster, `enforce_storage_engine` refuses even
temporary tables, and lets a dump drop the tables of privileges without creating them again.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.process import inotify
from hamgr.databases.bootstrap import transactions
from hamgr.files import write_file

_OTHER_ENGINE_FILE = re.compile(r"([^#]+)(#P#.*)?\.(MYD|MAD|CSV|ARZ)")
"""The rows of a MyISAM, Aria, CSV or ARCHIVE table. Temporary names begin with "#"."""


class UnreplicatedTables:
    """Watches the files, because a query would open every table. Methods raise OSError."""

    def __init__(self, data: Path) -> None:
        self._data = data
        # mariadb-backup copies files with this suffix, and no dump can replace a file.
        self._file = data / "mysql/hamgr-unreplicated.opt"
        self._inotify: int | None = None
        self._schemas: dict[int, Path] = {}
        self._is_due = False
        self._count = 0
        self.table = ""
        """The first of the users' tables that does not use InnoDB, or ""."""
        self.marks = ""
        """The marks of the data, in the notation of a set of transactions."""

    def load(self) -> None:
        """Read the marks of data that may have been replaced."""
        self.marks = self._file.read_text() if self._file.exists() else ""

    def copy_to(self, data: Path) -> None:
        """Give the marks to data that replaces this, so that the other members can join it."""
        write_file(data / self._file.relative_to(self._data), self.marks.encode())

    def poll(self, writer: str) -> None:
        """Add a mark if such a table has existed since the last call.

        `writer` is the server's UUID if it is writable, or else "", which adds no mark.
        """
        if self._inotify is None:
            self._inotify = inotify.create()
        schemas = self._watch(self._inotify)
        changed = [event.name for event in inotify.events(self._inotify)]
        self._is_due |= bool(self.table) or any(map(_OTHER_ENGINE_FILE.fullmatch, changed))
        if changed or schemas != self._schemas:
            self._schemas = schemas
            self.table = min(self._tables(), default="")
        if writer and (self._is_due or self.table):
            # The process ID keeps a later worker from repeating the numbers.
            self._count += 1
            marks = transactions.union((self.marks, f"{writer[:8]}-{os.getpid()}:1-{self._count}"))
            write_file(self._file, marks.encode())
            self.marks = marks
        self._is_due = False

    def _watch(self, queue: int) -> dict[int, Path]:
        schemas = {}
        for entry in list(os.scandir(self._data)):
            with suppress(FileNotFoundError, PermissionError):
                is_users = entry.name not in ("mysql", "sys") and not entry.name.startswith(".")
                if is_users and entry.is_dir():
                    path = Path(entry)
                    watch = inotify.add_watch(queue, path, inotify.MOVED_CREATED_OR_DELETED)
                    schemas[watch] = path
        for watch in self._schemas.keys() - schemas.keys():  # The directory may have been kept.
            inotify.remove_watch(queue, watch)
        return schemas

    def _tables(self) -> Iterator[str]:
        for schema in self._schemas.values():
            with suppress(FileNotFoundError):
                matches = map(_OTHER_ENGINE_FILE.fullmatch, os.listdir(schema))
                yield from (f"{schema.name}.{match[1]}" for match in matches if match)
