"""The files of Galera and hamgr in the data directory. Methods block, and raise OSError."""

import os
import re
import shutil
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import NamedTuple, Self

from hamgr.files import is_synchronous, set_synchronous, sync_directory, sync_tree, write_file

PREVIOUS = ".hamgr-previous"
WORK = ".hamgr-work"
"""The directory for restic's cache and for temporary copies."""
_NO_HISTORY = "00000000-0000-0000-0000-000000000000"
_TABLE_FILE = re.compile(r"ibdata\d+|undo\d+|.*\.(ibd|M[AY][DI])")
_SHARED_TABLESPACE = re.compile(r"ibdata\d+|undo\d+")
_ARIA_DEFINITION = re.compile(rb"\xfe\x01.\x2a", re.DOTALL)
"""The beginning of a .frm file: its magic number, its version and DB_TYPE_ARIA."""


class GaleraPosition(NamedTuple):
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


class DataDirectory:
    """A member's data directory.

    A full state transfer deletes the data, and does not flush the copy. Two files therefore exist
    during a join, of which the transfer deletes one. They are not hidden, so that an operator who
    empties the directory for a restore removes them too.

    Hard links preserve the previous data meanwhile (rule M24). They take no space unless the
    transfer is a full one, and the server opens no table before that has ended.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._joining = path / "hamgr-joining"
        self._untouched = path / "hamgr-untouched"
        self._staging = path / ".sst"
        self._saved = path / "grastate.dat"
        self._standalone = path / "multi-master.info"
        self._previous = path / PREVIOUS
        self._component = path / "hamgr-component"
        self._replaced = path / "hamgr-replaced"
        self._uncopied = path / "hamgr-uncopied"
        self._cache = path / "galera.cache"

    def is_incomplete(self) -> bool:
        """Return whether the data is being created or replaced, or that was interrupted."""
        return self._joining.exists() and (self._staging.exists() or not self._untouched.exists())

    def begin_join(self, preserved: Iterable[Path]) -> None:
        """Prepare to notice a full state transfer, and to restore these entries if it fails."""
        shutil.rmtree(self._staging, ignore_errors=True)
        self._discard_previous()
        if entries := {*preserved} - {*self._cache_files(), self._joining, self._untouched}:
            self._link(entries, self._previous)
        write_file(self._untouched, b"")
        write_file(self._joining, b"")

    def roll_back(self, leftovers: Iterable[Path]) -> None:
        """Replace an incomplete copy with the previous data, if any. The server must be stopped."""
        if self.is_incomplete() and self._previous.exists():
            self.begin_creation(leftovers)
            self._link(self._previous.iterdir(), self._path)
            self.finish()
        self._discard_previous()

    def commit_restore(self, staged: Path, entries: Iterable[Path], kept: str, known: str) -> None:
        """Make the next `roll_back` install flushed data, and keep `entries` under the name `kept`.

        A power failure leaves either the old data, or the new data with the transactions `known`.
        """
        self._link({*entries} - {*self._cache_files()}, staged / kept)
        write_file(staged / self._replaced.name, known.encode())
        write_file(staged / self._uncopied.name, b"")
        # Galera would take the data for that of a member which has stopped at the backup.
        write_file(staged / self._standalone.name, b"")
        self._discard_previous()
        staged.rename(self._previous)
        self._untouched.unlink(missing_ok=True)
        sync_directory(self._path)
        write_file(self._joining, b"")

    def replaced_transactions(self) -> str:
        """Return the transactions of restored data that has not begun its history yet, or ""."""
        return self._replaced.read_text() if self._replaced.exists() else ""

    def awaits_copy(self) -> bool:
        """Return whether the data is restored, and must be copied before a commit (rule M29).

        Neither a state transfer nor a backup includes the file.
        """
        return self._uncopied.exists()

    def end_wait_for_copy(self) -> None:
        """Record that the restored data may get commits."""
        self.remove(self._uncopied.name)

    def remove(self, pattern: str) -> None:
        """Delete the files that match a pattern."""
        for path in self._path.glob(pattern):
            path.unlink()
            sync_directory(self._path)

    def _link(self, entries: Iterable[Path], directory: Path) -> None:
        directory.mkdir(0o700, exist_ok=True)
        for path in entries:
            target = directory / path.name
            if os.path.lexists(target) or not os.access(path, os.R_OK | os.W_OK):
                continue  # Linux refuses a link to a file of root, which is not the server's data.
            if path.is_symlink():
                target.symlink_to(path.readlink())
            elif path.is_mount():
                raise OSError(
                    f"{path} is a mount point, so its data cannot be kept during a full copy; "
                    f"move its files to the file system of {self._path}"
                )
            elif path.is_dir():
                self._link(path.iterdir(), target)
            elif path.name == self._saved.name:  # Galera overwrites it before a transfer.
                write_file(target, path.read_bytes())
            else:
                target.hardlink_to(path)
        sync_directory(directory)

    def _discard_previous(self) -> None:
        with suppress(FileNotFoundError):
            shutil.rmtree(self._previous)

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
        """Make new data durable, mark it as complete, and only then delete the previous data."""
        if not self._joining.exists():
            return
        if self.is_incomplete():
            sync_tree(self._path, skipped=("lost+found", PREVIOUS, WORK))
        for marker in (self._joining, self._untouched):
            marker.unlink(missing_ok=True)
            sync_directory(self._path)
        self._discard_previous()

    def newest_component(self, history: str) -> int:
        """Return the highest number that `record_component` has got for a history, or -1."""
        with suppress(FileNotFoundError):
            start = GaleraPosition.find("{}:{}", self._component.read_text(errors="replace"))
            return start.number if start and start.history == history else -1
        return -1

    def record_component(self, start: GaleraPosition) -> None:
        """Remember where a primary component began, to recognize an older one from a dump."""
        if start.number > self.newest_component(start.history):
            write_file(self._component, str(start).encode())

    def has_run_standalone(self) -> bool:
        """Return whether a server has run without hamgr, and may have unreplicated changes.

        Every server creates this file, but hamgr's `master_info_file` gives it another name.
        """
        return self._standalone.exists()

    def forget_standalone(self) -> None:
        """Record that the cluster's history includes the changes of the standalone server."""
        self.remove(self._standalone.name)
        self.remove(self._replaced.name)

    def saved_position(self) -> GaleraPosition:
        """Return the position at the last clean shutdown. Its number is -1 after a crash."""
        with suppress(FileNotFoundError):
            text = self._saved.read_text(errors="replace")
            return GaleraPosition.find(r"uuid:\s*{}\s*seqno:\s*{}", text) or GaleraPosition()
        return GaleraPosition()

    def permit_bootstrap(self, position: GaleraPosition) -> None:
        """Mark the data as safe to bootstrap, so that Galera may found a cluster at `position`.

        An empty position begins a new history.
        """
        text = f"version: 2.1\nuuid: {position.history}\nseqno: {position.number}\n"
        write_file(self._saved, f"{text}safe_to_bootstrap: 1\n".encode())

    def discard_cache(self) -> None:
        """Delete the cache of recent transactions, which Galera flushes only at a shutdown."""
        for path in self._cache_files():
            path.unlink(missing_ok=True)

    def cache_mb(self) -> int:
        """Return the `gcache.size` with which the cache was created, or 0 if there is none."""
        return self._cache.stat().st_size >> 20 if self._cache.exists() else 0

    def _cache_files(self) -> list[Path]:
        return [self._cache, *self._path.glob("gcache.page.*")]

    def incomplete_tables(self) -> set[str]:
        """Return the system tables that have a definition, but lack their rows or indexes.

        mariadb-backup 11.8 has reported success for a state transfer that lacked such files.
        """
        return {
            f"mysql.{path.stem}"
            for path in self._path.glob("mysql/[!#]*.frm")
            if not (path.with_suffix(".MAD").exists() and path.with_suffix(".MAI").exists())
            and _ARIA_DEFINITION.match(path.read_bytes())
        }

    def make_tablespaces_synchronous(self) -> list[Path]:
        """Make each write to InnoDB's data files durable when it completes (rule M32).

        A new table inherits that from its schema's directory, so the tables are listed only for a
        new schema. The data directory itself must not get the attribute, because it would slow down
        the binary log and a state transfer. Returns the files and schemas that refuse it.
        """
        refused = []
        for path in self._path.iterdir():
            is_schema = not path.name.startswith(".") and path.is_dir()
            if is_schema or _SHARED_TABLESPACE.fullmatch(path.name):
                try:
                    if not is_synchronous(path):
                        _make_synchronous(path)
                except FileNotFoundError:
                    continue  # A table was dropped meanwhile. The next call repeats its schema.
                except OSError:
                    if not is_schema or any(path.glob("*.ibd")):  # Unlike lost+found.
                        refused.append(path)
        return refused

    def supports_synchronous_files(self) -> bool:
        """Return whether the file system has the attribute of rule M32. Changes no data file."""
        with tempfile.TemporaryFile(dir=self._path) as probe:
            try:
                set_synchronous(f"/proc/self/fd/{probe.fileno()}", is_set=True, follows_link=True)
            except OSError:
                return False
        return True

    def external_tables(self) -> list[str]:
        """Return the tables whose files are elsewhere because of `DATA DIRECTORY`, in order."""
        links = self._path.glob("[!.]*/[!#]*.isl")
        return sorted(f"{link.parent.name}.{link.stem}" for link in links)

    def has_only_transactional_tables(self) -> bool:
        """Return whether the users have no MyISAM or Aria table, which a crash can set back."""
        return all(path.parent.name in ("mysql", "sys") for path in self._path.glob("*/*.M[AY]D"))

    def usage(self) -> Usage:
        """Return the size of the tables, and when a table or a state transfer last changed."""
        size = modified = 0
        for root in (self._path, self._staging):
            with suppress(FileNotFoundError):  # A state transfer moves the files meanwhile.
                for path in (*root.glob("*"), *root.glob("[!.]*/*")):
                    if _TABLE_FILE.fullmatch(path.name) or root is self._staging:
                        with suppress(FileNotFoundError):
                            status = path.stat()
                            size += status.st_blocks * 512
                            modified = max(modified, status.st_mtime_ns)
        return Usage(size, modified)


def _make_synchronous(path: Path) -> None:
    # The directory follows its tables, so that an interrupted call is repeated. The second listing
    # finds a table that was created in between.
    for each in chain(path.glob("*.ibd"), [path], path.glob("*.ibd")):
        set_synchronous(each, is_set=True, follows_link=True)
