"""The directory of one restore among the shared files. It has all that another node needs.

- `new` has the staged entries. It becomes empty when all changes have been made.
- `plan` has a `PlanHeader` and the changes, one on a line. It shows that `new` was complete.
- `old` gets the replaced entries, under their paths. Until the first change it is named `prepared`,
  and from then on the plan is fixed.

The application can change all of it, so root follows none of its links, and reads only a plan that
it owns. The methods raise HamgrError or OSError.
"""

import os
import pwd
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import IO

from msgspec import Struct, json

from hamgr.adapters.restic import ResticSnapshot
from hamgr.app.node.file_changes import (
    EntryChange,
    FileChange,
    FileExchange,
    opened_below,
    remove_entry,
    status_of,
)
from hamgr.app.node.file_comparison import CHANGE_DECODER
from hamgr.app.node.progress import ProgressSink, TaskMeter
from hamgr.app.node.repository import OPERATION_PREFIX, RETURNED
from hamgr.app.secrets import AppError
from hamgr.files import write_file

_PLAN = "plan"
_PARTIAL_PLAN = "plan.partial"
_PREPARED = "prepared"
_UNFINISHED = ".hamgr-unfinished"
"""This file in `new` tells the backup job of remaining changes that have no staged entry."""


class PendingScan(Struct, frozen=True, kw_only=True):
    """What is needed to complete a plan that was made while users were served."""

    lists: str
    """The name of the comparison's file, which only one node has."""
    copy_id: str
    snapshots: tuple[ResticSnapshot | None, ResticSnapshot | None, ResticSnapshot | None]
    """Those of the `RestorePoint`."""


class PlanHeader(Struct, frozen=True):
    """The first line of a plan."""

    caveat: str = ""
    pending: PendingScan | None = None


class RestoreDirectory:
    """One such directory, which need not exist."""

    def __init__(self, path: Path, user: pwd.struct_passwd) -> None:
        self._path = path
        self._user = user
        self.new = path / "new"
        self.old = path / "old"

    def opened(self, path: bytes = b"", *, creates: bool = False) -> AbstractContextManager[int]:
        """Open this directory, or one in it."""
        path = os.path.join(os.fsencode(self._path.name), path)
        return opened_below(self._path.parent, path, self._user if creates else None)

    def header(self) -> PlanHeader | None:
        """Return the plan's header, or None without a plan."""
        with suppress(FileNotFoundError), self._plan() as plan:
            return json.decode(plan.readline(), type=PlanHeader)
        return None

    def has_begun(self) -> bool:
        """Return whether any change can have been made."""
        with suppress(FileNotFoundError), self.opened(b"old"):
            return True
        return False

    def prepare(self, changes: Iterable[FileChange]) -> None:
        """Create the parents of what will be replaced, so that users need not wait for that."""
        with self.opened(_PREPARED.encode(), creates=True) as prepared:
            for change in changes:
                parent, name = os.path.split(change.path)
                with opened_below(prepared, parent, self._user) as directory:
                    # Remove the parents of earlier changes that this one includes. They would be
                    # taken for the replaced entry.
                    if isinstance(change, EntryChange):
                        remove_entry(directory, os.fsdecode(name))

    def write_plan(self, header: PlanHeader, changes: Iterable[FileChange]) -> None:
        """Store the changes, which have been prepared and staged."""
        write_file(self.new / _UNFINISHED, b"")
        with self.opened() as own:
            descriptor = os.open(
                _PARTIAL_PLAN, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=own
            )
            with open(descriptor, "wb") as file:
                file.writelines(json.encode(each) + b"\n" for each in chain([header], changes))
                file.flush()
                os.fsync(descriptor)
            _rename(own, _PARTIAL_PLAN, _PLAN)

    def withdraw_plan(self) -> None:
        """Remove the plan, before the staged entries are changed."""
        with self.opened() as own:
            remove_entry(own, _PLAN)
            os.fsync(own)

    def apply(self, operation_id: str, progress: ProgressSink | None = None) -> None:
        """Make the plan's changes, or the remaining ones."""
        with self.opened() as own:
            if not self.has_begun():
                write_file(self._path / f"{OPERATION_PREFIX}{operation_id}", b"")
                _rename(own, _PREPARED, "old")
        with self._exchange() as exchange:
            exchange.apply(self._changes(progress))
            # The backup job takes the change time of `old` for the time of the restore.
            os.utime(exchange.old)
            # Besides _UNFINISHED, `new` can have entries for changes that the scan has withdrawn.
            for name in os.listdir(exchange.new):
                remove_entry(exchange.new, name)
            os.fsync(exchange.new)

    def undo(self, progress: ProgressSink | None = None) -> None:
        """Undo all or a part of `apply`."""
        if not self.has_begun():
            return
        with self._exchange() as exchange:
            exchange.undo(self._changes(progress))
        # The backup job takes `old` for a finished restore, which excuses a loss of files.
        with self.opened() as own:
            remove_entry(own, RETURNED)
            _rename(own, "old", RETURNED)

    def is_prepared(self) -> bool:
        """Return whether `apply` can begin. After `undo`, users can have changed the files."""
        with self.opened() as own:
            return status_of(own, _PREPARED) is not None

    def discard(self) -> None:
        """Remove what has been staged, and keep what has been replaced."""
        with suppress(FileNotFoundError, NotADirectoryError), self.opened() as own:
            self.withdraw_plan()
            for name in (_PARTIAL_PLAN, _PREPARED, "new"):
                remove_entry(own, name)
        with suppress(OSError):
            self._path.rmdir()

    @contextmanager
    def _exchange(self) -> Iterator[FileExchange]:
        with (
            opened_below(self._path.parent) as present,
            self.opened(b"new") as new,
            self.opened(b"old") as old,
        ):
            yield FileExchange(present, new, old)

    def _changes(self, progress: ProgressSink | None) -> Iterator[FileChange]:
        meter = TaskMeter(progress, "files")
        with self._plan() as plan:
            total = sum(1 for _ in plan) - 1
            plan.seek(0)
            plan.readline()
            for done, line in enumerate(plan):
                meter.update(done, total)
                yield CHANGE_DECODER.decode(line)
        meter.finish()

    @contextmanager
    def _plan(self) -> Iterator[IO[bytes]]:
        with self.opened() as own:
            descriptor = os.open(_PLAN, os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=own)
        with open(descriptor, "rb") as file:
            if os.fstat(descriptor).st_uid != os.geteuid():
                raise AppError(
                    f"{self._path / _PLAN} does not belong to root",
                    "repeat the command; on NFS, export the directory with no_root_squash",
                )
            yield file


def _rename(directory: int, source: str, target: str) -> None:
    os.rename(source, target, src_dir_fd=directory, dst_dir_fd=directory)
    os.fsync(directory)
