"""The working directory of a restore. It is shared, so that any node can continue the restore.

The subdirectory `new` has the *staged* entries: restored files and directories that wait to be
moved into place. It is empty once all changes have been made.

The file `plan` has a `PlanHeader` and then one change on each line. It is written only when `new`
is complete.

The subdirectory `old` receives the replaced entries, under their original paths. It is created as
`prepared`, and renamed to `old` just before the first change. From then on, the plan is final.

The application can modify this directory, so root follows no link in it, and reads the plan only if
root owns that file. The methods raise HamgrError or OSError.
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
"""A marker file that keeps the subdirectory `new` from being empty until the restore has finished.
The backup job takes an empty `new` for a finished restore. Without the marker, a restore that only
deletes files or changes permissions would look finished from the start."""


class PendingScan(Struct, frozen=True, kw_only=True):
    """The inputs of the final scan, for a plan that was made while the application was running.

    The final scan runs once the application has stopped. It finds the files that have changed since
    the plan was made.
    """

    lists: str
    """The name of the SQLite file with the comparison's results, on the node that made the plan."""
    copy_id: str
    snapshots: tuple[ResticSnapshot | None, ResticSnapshot | None, ResticSnapshot | None]
    """The snapshots `base`, `older` and `newer` of the `RestorePoint` that is being restored."""
    code_sources: dict[str, str] | None = None
    """That point's `code_sources`, so that users need not wait while they are chosen again."""


class PlanHeader(Struct, frozen=True):
    """The first line of a plan."""

    caveat: str = ""
    pending: PendingScan | None = None


class RestoreDirectory:
    """Access to the working directory of one restore. The directory need not exist yet."""

    def __init__(self, path: Path, user: pwd.struct_passwd) -> None:
        self._path = path
        self._user = user
        self.new = path / "new"
        self.old = path / "old"

    def opened(self, path: bytes = b"", *, creates: bool = False) -> AbstractContextManager[int]:
        """Open the restore's directory, or its subdirectory `path`, as a file descriptor.

        With `creates`, missing directories are created for the application's user.
        """
        path = os.path.join(os.fsencode(self._path.name), path)
        return opened_below(self._path.parent, path, self._user if creates else None)

    def header(self) -> PlanHeader | None:
        """Return the plan's header, or None without a plan."""
        with suppress(FileNotFoundError), self._plan() as plan:
            return json.decode(plan.readline(), type=PlanHeader)
        return None

    def has_begun(self) -> bool:
        """Return whether `apply` has begun, so that live files may already have been replaced."""
        # Read the directory. A lookup could still find `old` in the kernel's cache of names after
        # another node's `undo` has renamed it.
        with suppress(FileNotFoundError), self.opened() as own:
            return "old" in os.listdir(own)
        return False

    def prepare(self, changes: Iterable[FileChange]) -> None:
        """Create the directories into which `apply` will move the replaced entries.

        Creating them in advance shortens the time for which the application is stopped.
        """
        with self.opened(_PREPARED.encode(), creates=True) as prepared:
            for change in changes:
                parent, name = os.path.split(change.path)
                with opened_below(prepared, parent, self._user) as directory:
                    # An earlier call may have created a directory at this path, for changes below
                    # it. Remove it, or `apply` would conclude that the live entry has already been
                    # moved here.
                    if isinstance(change, EntryChange):
                        remove_entry(directory, os.fsdecode(name))

    def write_plan(self, header: PlanHeader, changes: Iterable[FileChange]) -> None:
        """Write the plan file atomically.

        Call this after staging the entries and after `prepare`.
        """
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
        """Delete the plan file, so that it cannot be applied while the staged entries change."""
        with self.opened() as own:
            remove_entry(own, _PLAN)
            os.fsync(own)

    def apply(self, operation_id: str, progress: ProgressSink | None = None) -> None:
        """Make the planned changes to the live files, or continue them after an interruption."""
        with self.opened() as own:
            if not self.has_begun():
                write_file(self._path / f"{OPERATION_PREFIX}{operation_id}", b"")
                _rename(own, _PREPARED, "old")
        with self._exchange() as exchange:
            exchange.apply(self._changes(progress))
            # Touch `old`: the backup job reads its change time to learn when the restore happened.
            os.utime(exchange.old)
            # Empty the subdirectory `new`, which marks the restore as finished. It still contains
            # the file _UNFINISHED, and any restored files that turned out not to be needed.
            for name in os.listdir(exchange.new):
                remove_entry(exchange.new, name)
            os.fsync(exchange.new)

    def undo(self, progress: ProgressSink | None = None) -> None:
        """Move the replaced entries back into place, even if `apply` was interrupted."""
        if not self.has_begun():
            return
        with self._exchange() as exchange:
            exchange.undo(self._changes(progress))
        # Rename the subdirectory `old`, so that the backup job does not count this restore as
        # finished. After a finished restore, the job accepts a drop in the number of files, and
        # would overlook a real loss.
        with self.opened() as own:
            remove_entry(own, RETURNED)
            _rename(own, "old", RETURNED)

    def is_prepared(self) -> bool:
        """Return whether the directory `prepared` exists, without which `apply` cannot begin.

        It is missing after `undo`. The restore must then be planned again, because users may have
        changed the files since.
        """
        with self.opened() as own:
            return status_of(own, _PREPARED) is not None

    def discard(self) -> None:
        """Delete the plan and the staged entries, but keep the replaced files in `old`."""
        with suppress(FileNotFoundError, NotADirectoryError), self.opened() as own:
            self.withdraw_plan()
            remove_entry(own, _PARTIAL_PLAN)
            remove_entry(own, _PREPARED)
            if status_of(own, "old") is None:
                remove_entry(own, "new")
            else:
                # Keep the marker of a half-applied restore. Without it, the backup job would take
                # the restore for finished, and would not report that files have been lost.
                with self.opened(b"new") as new:
                    for name in {*os.listdir(new)} - {_UNFINISHED}:
                        remove_entry(new, name)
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
