"""The changes that a restore makes to the shared files, and how they are made and undone.

This code runs as root, because a directory can be read-only or belong to another user. It opens
paths one component at a time, and follows no link. Paths are relative to the top of the shared
files. They are bytes, because a file name need not be valid UTF-8. The functions raise OSError.
"""

import hashlib
import os
import pwd
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

from msgspec import Struct

from hamgr.app.node.mirror import as_user
from hamgr.files import remove_tree


class Permissions(Struct, frozen=True):
    """The permission bits and the owner's ID of a directory."""

    mode: int
    owner: int


class EntryChange(Struct, frozen=True, tag=True):
    """A step of a restore that removes or replaces the file, link or directory at `path`.

    The live entry is moved aside with all its contents, so a restore never has another change below
    `path`.
    """

    path: bytes
    is_staged: bool
    """Whether a restored entry takes the place of the live entry. If not, the path is only
    removed."""

    @property
    def staged_name(self) -> str:
        """The name of the restored entry in the staging directory.

        A nested path is hashed to a flat name, so that no parent directories have to be created.
        """
        is_nested = b"/" in self.path
        return hashlib.sha256(self.path).hexdigest() if is_nested else os.fsdecode(self.path)


class PermissionChange(Struct, frozen=True, tag=True):
    """A change of the mode and owner of a directory that is not itself replaced."""

    path: bytes
    former: Permissions
    restored: Permissions


FileChange = EntryChange | PermissionChange


@contextmanager
def opened_below(
    top: int | Path, path: bytes = b"", creator: pwd.struct_passwd | None = None
) -> Iterator[int]:
    """Open the directory `path` below `top` without following links, and yield its descriptor.

    If `creator` is given, missing directories on the way are created as that user.
    """
    with ExitStack() as stack:
        if isinstance(top, Path):
            top = os.open(top, os.O_DIRECTORY)
            stack.callback(os.close, top)
        for name in filter(None, path.split(b"/")):
            if name == b"..":
                raise PermissionError(f"{path!r} leaves the shared files")
            if creator and not status_of(top, name):
                # Create the directory as the user. If root created it and then changed its owner,
                # the user could swap in one of root's directories between the two steps, and so
                # come to own it.
                with as_user(creator):
                    os.mkdir(name, 0o700, dir_fd=top)
                os.fsync(top)
            top = os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=top)
            stack.callback(os.close, top)
        yield top


def status_of(directory: int, name: bytes | str) -> os.stat_result | None:
    """Return the status of a directory's entry, or None if it is missing."""
    try:
        return os.lstat(name, dir_fd=directory)
    except FileNotFoundError:
        return None


def remove_entry(directory: int, name: str) -> None:
    """Delete an entry of any type, if it exists."""
    if status := status_of(directory, name):
        if stat.S_ISDIR(status.st_mode):
            remove_tree(name, dir_fd=directory)
        else:
            os.unlink(name, dir_fd=directory)


def copy_entry(
    source: Path, directory: int, name: str, owner: pwd.struct_passwd, count: Callable[[], None]
) -> None:
    """Copy the file, link or tree `source` to `name` in the open `directory`, owned by `owner`.

    `source` must be inaccessible to all users but root. `count` is called once for each entry. The
    caller must sync `directory`.
    """
    status = source.lstat()
    times = (status.st_atime_ns, status.st_mtime_ns)

    def finish(descriptor: int) -> None:
        os.fchmod(descriptor, stat.S_IMODE(status.st_mode))
        os.utime(descriptor, ns=times)
        os.fsync(descriptor)

    if stat.S_ISLNK(status.st_mode):
        text = os.readlink(source)
        # Create the link as `owner`, because hamgr trusts and follows links that root owns. If root
        # created the link and then called chown, `owner` could rename it in between, and it would
        # remain root's.
        with as_user(owner):
            os.symlink(text, name, dir_fd=directory)
            os.utime(name, ns=times, dir_fd=directory, follow_symlinks=False)
    elif stat.S_ISDIR(status.st_mode):
        with opened_below(directory, os.fsencode(name), owner) as copy, os.scandir(source) as found:
            for entry in found:
                copy_entry(Path(entry), copy, entry.name, owner, count)
            finish(copy)
    elif stat.S_ISREG(status.st_mode):
        copy = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory)
        with open(copy, "wb") as writer, source.open("rb") as reader:
            os.fchown(copy, owner.pw_uid, owner.pw_gid)
            shutil.copyfileobj(reader, writer, 1 << 20)
            writer.flush()
            finish(copy)
    count()


@dataclass(frozen=True)
class FileExchange:
    """Swaps live entries with restored entries, while the application is stopped.

    The fields are directory descriptors: `present` has the live entries, `new` the restored
    entries, and `old` the replaced entries. An entry's location shows whether it has been swapped
    yet. After an interruption, any node can therefore call either `apply` or `undo`.
    """

    present: int
    new: int
    old: int
    """The directory to which replaced entries are moved, under their original paths. The caller
    must create their parent directories in it."""

    def apply(self, changes: Iterable[FileChange]) -> None:
        """Move live entries to `old`, put restored entries in their place, and set permissions."""
        for change, name, present, old in self._located(changes):
            if isinstance(change, PermissionChange):
                _set_permissions(present, name, change.restored)
            elif not self._is_in_place(change):
                if not status_of(old, name):
                    with suppress(FileNotFoundError):
                        os.rename(name, name, src_dir_fd=present, dst_dir_fd=old)
                if change.is_staged:
                    os.rename(change.staged_name, name, src_dir_fd=self.new, dst_dir_fd=present)

    def undo(self, changes: Iterable[FileChange]) -> None:
        """Reverse `apply`, skipping the changes that it has not made."""
        for change, name, present, old in self._located(changes):
            if isinstance(change, PermissionChange):
                _set_permissions(present, name, change.former)
                continue
            if self._is_in_place(change):
                os.rename(name, change.staged_name, src_dir_fd=present, dst_dir_fd=self.new)
            if status_of(old, name):
                os.rename(name, name, src_dir_fd=old, dst_dir_fd=present)

    def _is_in_place(self, change: EntryChange) -> bool:
        return change.is_staged and not status_of(self.new, change.staged_name)

    def _located(
        self, changes: Iterable[FileChange]
    ) -> Iterator[tuple[FileChange, bytes, int, int]]:
        """Yield each change, its base name, and descriptors of its parent in `present` and `old`.

        Each parent directory is synced after its changes.
        """
        for parent, group in groupby(changes, lambda each: os.path.dirname(each.path)):
            with (
                opened_below(self.present, parent) as present,
                opened_below(self.old, parent) as old,
            ):
                for change in group:
                    yield change, os.path.basename(change.path), present, old
                os.fsync(old)
                os.fsync(present)
        os.fsync(self.new)


def _set_permissions(parent: int, name: bytes, permissions: Permissions) -> None:
    with opened_below(parent, name) as directory:
        os.fchown(directory, permissions.owner, -1)
        os.fchmod(directory, permissions.mode)
        os.fsync(directory)
