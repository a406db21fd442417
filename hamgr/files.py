"""Writes files and directories so that they survive a power failure.

A new or renamed file is durable only when both it and its directory have been synced (fsync(2)).
All functions raise OSError, except those for the reserve. They wait for the disk, so the agent's
event loop must not call them, except with `durable=False` for a file in memory.
"""

import errno
import fcntl
import os
import shutil
import stat
import struct
from collections.abc import Container, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

_LINKS_MAX = 40
"""The kernel's limit for one path; see path_resolution(7)."""
RESERVE = ".hamgr-reserve"
"""A file that keeps space for the other files in and below its directory."""
START_BYTES = 64 << 10
"""The space in /run that systemd and a server need for a start."""
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
# See ioctl_iflags(2).
_GET_FLAGS = 0x80086601
_SET_FLAGS = 0x40086602
_SYNCHRONOUS = 0x8


def write_file(
    path: Path, content: bytes, mode: int = 0o600, *, replace: bool = True, durable: bool = True
) -> None:
    """Create or replace a file atomically. Its directory must exist, and the umask does not apply.

    A symbolic link at `path` is replaced, not followed. Without `replace`, an existing file raises
    FileExistsError. `durable=False` is for files that are written again after every boot. On a
    full file system, the space is taken from the nearest reserve.
    """
    size = (len(content) // _PAGE_BYTES + 1) * _PAGE_BYTES
    released = 0
    while True:
        try:
            _write_file(path, content, mode, replace, durable)
            break
        except OSError as error:
            # Whatever has filled the file system may take the released space first.
            is_full = error.errno == errno.ENOSPC and released < 4 * size
            if not (is_full and _resize_reserve(path.parent, -size)):
                raise
            released += size
    for _ in range(0, released, _PAGE_BYTES):  # Take back what the former content has used.
        _resize_reserve(path.parent, _PAGE_BYTES)


def reserve_space(directory: Path, size: int) -> None:
    """Give a directory in memory a reserve of `size` bytes, if there is room for it."""
    with suppress(OSError):
        file = directory / RESERVE
        if not file.exists() or file.stat().st_size < size:
            with _opened(str(file), os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW) as reserve:
                os.posix_fallocate(reserve, 0, size)


def exclude_from_reserve(directory: Path) -> None:
    """Keep periodic work in a directory from using up the reserve that a failover needs."""
    with suppress(OSError):
        (directory / RESERVE).touch(0o600)


def make_room_for_start(directory: Path) -> None:
    """Release a part of the nearest reserve if other programs could not write their files."""
    with suppress(OSError, StopIteration):
        space = os.statvfs(next(filter(Path.exists, (directory, *directory.parents))))
        if space.f_bavail * space.f_frsize < START_BYTES:
            _resize_reserve(directory, -START_BYTES)


def _resize_reserve(directory: Path, change: int) -> bool:
    """Change the size of the nearest reserve that this user owns. Return whether it has changed."""
    flags = os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    for parent in (directory, *directory.parents):
        with suppress(OSError), _opened(str(parent / RESERVE), flags) as reserve:
            if (status := os.fstat(reserve)).st_uid == os.geteuid() and status.st_nlink == 1:
                if change > 0:
                    os.posix_fallocate(reserve, status.st_size, change)
                else:
                    os.ftruncate(reserve, max(0, status.st_size + change))
                return change > 0 or status.st_size > 0
    return False


def _write_file(path: Path, content: bytes, mode: int, replace: bool, durable: bool) -> None:
    # The name is hidden, so that no `include *` in a server's configuration matches it.
    temporary = f".{path.name}.{os.urandom(6).hex()}"
    with directory_of(path) as directory:
        descriptor = os.open(
            temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory
        )
        try:
            with open(descriptor, "wb") as file:
                file.write(content)
                file.flush()
                os.fchmod(descriptor, mode)
                if durable:
                    os.fsync(descriptor)
            if replace:
                os.replace(temporary, path.name, src_dir_fd=directory, dst_dir_fd=directory)
            else:
                os.link(
                    temporary,
                    path.name,
                    src_dir_fd=directory,
                    dst_dir_fd=directory,
                    follow_symlinks=False,
                )
        finally:
            with suppress(OSError):
                os.unlink(temporary, dir_fd=directory)
        if durable:
            _sync(".", os.O_DIRECTORY, directory)


def make_directory(path: Path, mode: int = 0o700) -> None:
    """Create a directory durably, unless it exists. Missing parents get mode 0755.

    The umask does not apply.
    """
    if path.is_dir():
        return
    make_directory(path.parent, 0o755)
    with directory_of(path) as parent:
        with suppress(FileExistsError):  # Another worker may create it at the same time.
            os.mkdir(path.name, mode, dir_fd=parent)
        with _opened(path.name, os.O_DIRECTORY | os.O_NOFOLLOW, parent) as created:
            os.fchmod(created, mode)
            os.fsync(created)
        _sync(".", os.O_DIRECTORY, parent)


def is_mount_point(path: str | Path) -> bool:
    """Like `os.path.ismount`, but also true for a bind mount within one file system."""
    if os.path.ismount(path):
        return True
    table = os.fsdecode(Path("/proc/thread-self/mountinfo").read_bytes())
    is_listed = any(line.split(" ")[4:5] == [str(path)] for line in table.split("\n"))
    return is_listed and os.path.isdir(path)


def is_synchronous(path: Path) -> bool:
    """Return whether a file or directory has the attribute of `set_synchronous`."""
    with _opened(str(path), os.O_RDONLY) as descriptor:
        return bool(_flags(descriptor) & _SYNCHRONOUS)


def set_synchronous(path: Path | str, *, is_set: bool, follows_link: bool = False) -> None:
    """Do what `chattr +S` or `chattr -S` does.

    With the attribute, each write is durable when it completes. New entries of a directory get it
    too.
    """
    descriptor = os.open(path, os.O_RDONLY if follows_link else os.O_NOFOLLOW)
    try:
        flags = _flags(descriptor)
        flags = flags | _SYNCHRONOUS if is_set else flags & ~_SYNCHRONOUS
        fcntl.ioctl(descriptor, _SET_FLAGS, struct.pack("I", flags))
    finally:
        os.close(descriptor)


def _flags(descriptor: int) -> int:
    return int(struct.unpack("I", fcntl.ioctl(descriptor, _GET_FLAGS, bytes(4)))[0])


def sync_directory(path: Path) -> None:
    """Make the entries of a directory durable."""
    _sync(str(path), os.O_DIRECTORY)


def sync_tree(path: Path, skipped: Container[str] = ()) -> None:
    """Make a directory and everything in it durable. Symbolic links in it are not followed.

    `skipped` has names in the directory itself, such as a lost+found that only root can read.
    """
    with os.scandir(path) as entries:
        for entry in (each for each in entries if each.name not in skipped):
            with suppress(FileNotFoundError):
                if entry.is_dir(follow_symlinks=False):
                    sync_tree(Path(entry))
                elif entry.is_file(follow_symlinks=False):
                    _sync(entry.path, os.O_NOFOLLOW | os.O_NONBLOCK)
    sync_directory(path)


def remove_tree(
    path: str | Path, *, ignore_errors: bool = False, dir_fd: int | None = None
) -> None:
    """Like `shutil.rmtree`, which would need 160 MiB for a million files in one directory."""
    # Leave the errors to rmtree, and also any entry that a listing skips because of the deletions.
    with suppress(OSError):
        _remove_files(str(path), dir_fd)
    shutil.rmtree(path, ignore_errors=ignore_errors, dir_fd=dir_fd)


def _remove_files(name: str, parent: int | None) -> None:
    with (
        _opened(name, os.O_DIRECTORY | os.O_NOFOLLOW, parent) as directory,
        os.scandir(directory) as entries,
    ):
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                _remove_files(entry.name, directory)
            else:
                os.unlink(entry.name, dir_fd=directory)


def _sync(name: str, flags: int, directory: int | None = None) -> None:
    with _opened(name, flags, directory) as descriptor:
        os.fsync(descriptor)


@contextmanager
def _opened(name: str, flags: int, directory: int | None = None) -> Iterator[int]:
    descriptor = os.open(name, flags, 0o600, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def directory_of(path: Path) -> Iterator[int]:
    """Yield a descriptor of the parent directory, and name `path` in every error.

    Root follows only its own symbolic links, so that no other user can redirect a write.
    """
    try:
        with ExitStack() as stack:
            parent = None
            links = 0
            names = list(path.absolute().parent.parts)
            while names:
                name = names.pop(0)
                child = stack.enter_context(_opened(name, os.O_PATH | os.O_NOFOLLOW, parent))
                status = os.fstat(child)
                if not stat.S_ISLNK(status.st_mode):
                    parent = child
                    continue
                if status.st_uid and not os.geteuid():
                    raise OSError(
                        errno.ELOOP,
                        f"{name} is another user's symbolic link; use the path of its target",
                    )
                if (links := links + 1) > _LINKS_MAX:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
                names[:0] = Path(os.readlink("", dir_fd=child)).parts
            assert parent is not None
            yield parent
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
