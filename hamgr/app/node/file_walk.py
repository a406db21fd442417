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
    """Relative to the top of the tree."""
    status: os.stat_result
    parent: int
    """A descriptor of its directory, which is valid until the walk continues."""


def walk_files(top: Path) -> Iterator[WalkedFile]:
    """Yield the files in no order. Follow no link below `top`. Raises OSError."""
    yield from _below(os.open(top, os.O_DIRECTORY), "")


def walk_subdirectory(top: Path, name: str) -> Iterator[WalkedFile]:
    """Like `walk_files`, for one entry of `top`, which must not be a link."""
    yield from _below(os.open(top / name, os.O_DIRECTORY | os.O_NOFOLLOW), f"{name}/")


def _below(directory: int, prefix: str) -> Iterator[WalkedFile]:
    """Close the descriptor at the end."""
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
