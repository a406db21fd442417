"""Lists the regular files of a tree that another user may be changing, in constant memory."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_REPLACED = (errno.ENOENT, errno.ESTALE, errno.ENOTDIR, errno.ELOOP)


class WalkedFile(NamedTuple):
    """A regular file."""

    path: str
    """The file's path, relative to the top of the tree."""
    status: os.stat_result
    parent: int
    """A descriptor of the file's directory. It is valid only until the next file is requested."""


def walk_files(top: Path) -> Iterator[WalkedFile]:
    """Yield the regular files below `top`, in any order, without following links.

    Raises OSError.
    """
    yield from _below(os.open(top, os.O_DIRECTORY), "")


def walk_subdirectory(top: Path, name: str) -> Iterator[WalkedFile]:
    """Yield the regular files below `top / name`, with paths relative to `top`.

    Raises OSError, also if `name` is a symbolic link.
    """
    yield from _below(os.open(top / name, os.O_DIRECTORY | os.O_NOFOLLOW), f"{name}/")


def _below(directory: int, prefix: str) -> Iterator[WalkedFile]:
    """Yield the regular files below the open `directory`, and then close that descriptor.

    `prefix` is put before each file's relative path.
    """
    try:
        with os.scandir(directory) as entries:
            for entry in entries:
                path = prefix + entry.name
                try:
                    if entry.is_dir(follow_symlinks=False):
                        flags = os.O_DIRECTORY | os.O_NOFOLLOW
                        yield from _below(os.open(entry.name, flags, dir_fd=directory), f"{path}/")
                    elif entry.is_file(follow_symlinks=False):
                        yield WalkedFile(path, entry.stat(follow_symlinks=False), directory)
                except OSError as error:
                    if error.errno not in _REPLACED:
                        raise
    finally:
        os.close(directory)
