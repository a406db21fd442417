"""The files of Galera and hamgr in the data directory. Methods block, and raise OSError."""

import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self

from hamgr.files import sync_directory, sync_tree, write_file

_NO_HISTORY = "00000000-0000-0000-0000-000000000000"
_TABLE_FILE = re.compile(r"ibdata\d+|undo\d+|.*\.(ibd|M[AY][DI])")
_OTHER_ENGINE_FILE = re.compile(r"(?!mysql/|sys/)([^/]+)/([^#]+)(#P#.*)?\.(MYD|MAD|CSV|ARZ)")
"""The rows of a user's MyISAM, Aria, CSV or ARCHIVE table. Temporary names begin with "#"."""


class Position(NamedTuple):
    """Galera's global transaction ID."""

    history: str = _NO_HISTORY
    number: int = -1

    @classmethod
    def find(cls, pattern: str, text: str) -> Self | None:
        """Return the position in a text. `pattern` has "{}" for the UUID and for the number."""
        match = re.search(pattern.format(r"([0-9a-f-]{36})", r"(-?\d+)"), text)
        return cls(match[1], int(match[2])) if match else None

    @property
    def transactions(self) -> str:
        """All transactions of the history up to here, as a set."""
        is_known = self.history != _NO_HISTORY and self.number > 0
        return f"{self.history}:1-{self.number}" if is_known else ""

    def __str__(self) -> str:
        return f"{self.history}:{self.number}"


class Usage(NamedTuple):
    """The result of a scan of the directory."""

    table_bytes: int = 0
    modified_ns: int = 0
    unsafe_table: str = ""
    """The first table that does not use InnoDB, or "". A query would have to open every table."""


class DataDirectory:
    """A member's data directory.

    A full state transfer deletes the data, and does not flush the copy. Two files therefore exist
    during a join, of which the transfer deletes one. They are not hidden, so that an operator who
    empties the directory for a restore removes them too.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._joining, self._untouched = path / "hamgr-joining", path / "hamgr-untouched"
        self._staging, self._saved = path / ".sst", path / "grastate.dat"
        self._standalone = path / "multi-master.info"

    def is_incomplete(self) -> bool:
        """Return whether the data is being created or replaced, or that was interrupted."""
        return self._joining.exists() and (self._staging.exists() or not self._untouched.exists())

    def begin_join(self) -> None:
        """Prepare to notice a full state transfer."""
        shutil.rmtree(self._staging, ignore_errors=True)
        write_file(self._untouched, b"")
        write_file(self._joining, b"")

    def begin_creation(self, leftovers: Iterable[Path]) -> None:
        """Mark the data as incomplete, and delete the files of an earlier attempt."""
        self._untouched.unlink(missing_ok=True)
        write_file(self._joining, b"")
        for path in {*leftovers, self._staging} - {self._joining}:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            elif path.suffix != ".pem":  # A state transfer also keeps certificates.
                path.unlink(missing_ok=True)

    def finish(self) -> None:
        """Make new data durable, and mark it as complete."""
        if not self._joining.exists():
            return
        if self.is_incomplete():
            sync_tree(self._path, skipped=("lost+found",))
        for marker in (self._joining, self._untouched):
            marker.unlink(missing_ok=True)
            sync_directory(self._path)

    def has_run_standalone(self) -> bool:
        """Return whether a server has run without hamgr, and may have unreplicated changes.

        Every server creates this file, but hamgr's `master_info_file` gives it another name.
        """
        return self._standalone.exists()

    def forget_standalone(self) -> None:
        """Record that the cluster's history includes the changes of the standalone server."""
        self._standalone.unlink(missing_ok=True)
        sync_directory(self._path)

    def saved_position(self) -> Position:
        """Return the position at the last clean shutdown. Its number is -1 after a crash."""
        with suppress(FileNotFoundError):
            text = self._saved.read_text(errors="replace")
            return Position.find(r"uuid:\s*{}\s*seqno:\s*{}", text) or Position()
        return Position()

    def permit_bootstrap(self, position: Position) -> None:
        """Let Galera continue from a position, or begin a new history without one."""
        text = f"version: 2.1\nuuid: {position.history}\nseqno: {position.number}\n"
        write_file(self._saved, f"{text}safe_to_bootstrap: 1\n".encode())

    def discard_cache(self) -> None:
        """Delete the cache of recent transactions, which Galera flushes only at a shutdown."""
        for path in (self._path / "galera.cache", *self._path.glob("gcache.page.*")):
            path.unlink(missing_ok=True)

    def usage(self) -> Usage:
        """Return the size of the tables, and when a table or a state transfer last changed."""
        size = modified = 0
        unsafe = []
        for root in (self._path, self._staging):
            with suppress(FileNotFoundError):  # A state transfer moves the files meanwhile.
                for path in (*root.glob("*"), *root.glob("[!.]*/*")):
                    if table := _OTHER_ENGINE_FILE.fullmatch(str(path.relative_to(root))):
                        unsafe.append(f"{table[1]}.{table[2]}")
                    if _TABLE_FILE.fullmatch(path.name) or root is self._staging:
                        with suppress(FileNotFoundError):
                            status = path.stat()
                            size += status.st_blocks * 512
                            modified = max(modified, status.st_mtime_ns)
        return Usage(size, modified, min(unsafe, default=""))
