"""The changes that a restore makes to the shared files, and how they are made and undone.

Root makes them, because a directory can be read-only, or belong to another user. It opens one
component of a path at a time, and follows no link. A path is relative to the shared files, and is
in bytes because a name need not be text. The functions raise OSError.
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


class Permissions(Struct, frozen=True):
    """The permission bits and the owner's ID of a directory."""

    mode: int
    owner: int


class EntryChange(Struct, frozen=True, tag=True):
    """A change that moves the live entry at `path` aside, with all its contents.

    A plan never has another change below that path.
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
            shutil.rmtree(name, dir_fd=directory)
        else:
            os.unlink(name, dir_fd=directory)


def copy_entry(
    source: Path, directory: int, name: str, owner: pwd.struct_passwd, count: Callable[[], None]
) -> None:
    """Copy the file, link or tree `source` to `name` in the open `directory`, owned by `owner`.

    Only root may have access to `source`. `count` is called once for each entry. The caller must
    sync `directory`.
    """
    status = source.lstat()
    times = (status.st_atime_ns, status.st_mtime_ns)

    def finish(descriptor: int) -> None:
        os.fchmod(descriptor, stat.S_IMODE(status.st_mode))
        os.utime(descriptor, ns=times)
        os.fsync(descriptor)

    if stat.S_ISLNK(status.st_mode):
        text = os.readlink(source)
        # Create the link as the user. If root created it, the user could rename it before the
        # chown. It would then remain root's, and hamgr trusts and follows links that root owns.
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

    The fields are descriptors of the directories with the live (`present`), restored (`new`) and
    replaced (`old`) entries. The directory in which an entry is found shows how far its change has
    come. After an interruption, any node can therefore call either `apply` or `undo`.
    """

    present: int
    new: int
    old: int
    """Receives the replaced entries. The parent directories of their paths must already exist in
    it."""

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
        """Undo those changes that have been made."""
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
