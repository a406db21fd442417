"""Lets root visit the users' entries in a copy that is in use. The functions raise OSError."""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

_INTERNAL = (".glusterfs", ".hamgr-")


@contextmanager
def opened(root: Path, path: Path) -> Iterator[int]:
    """Yield an O_PATH descriptor. The application owns the names, so no link is followed."""
    descriptor = os.open(root, os.O_PATH)
    try:
        for name in path.parts:
            parent = descriptor
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
            os.close(parent)  # `entries` would otherwise need the square of its depth.
        yield descriptor
    finally:
        os.close(descriptor)


def path_of(descriptor: int) -> Path:
    """Return a path to an open entry, which no rename can redirect."""
    return Path(f"/proc/self/fd/{descriptor}")


def entries(brick: Path, directory: Path, skipped: tuple[str, ...] = _INTERNAL) -> Iterator[Path]:
    """Yield the relative paths below a directory, without holding a list of them.

    `skipped` has the prefixes of names to leave out of the top directory.
    """
    with (
        suppress(FileNotFoundError, NotADirectoryError),
        opened(brick, directory) as descriptor,
        os.scandir(path_of(descriptor)) as children,
    ):
        for entry in children:
            if directory.parts or not entry.name.startswith(skipped):
                yield directory / entry.name
                if entry.is_dir(follow_symlinks=False):
                    yield from entries(brick, directory / entry.name)


def write_paths(file: IO[bytes], paths: Iterable[Path]) -> None:
    """Write paths, each followed by a null byte."""
    file.writelines(bytes(path) + b"\0" for path in paths)


def read_paths(file: IO[bytes]) -> Iterator[Path]:
    """Yield the paths that `write_paths` has written, without holding a list of them."""
    rest = b""
    while block := file.read(1 << 16):
        *paths, rest = (rest + block).split(b"\0")
        yield from (Path(os.fsdecode(each)) for each in paths)
