"""Lets root visit the users' entries in a copy that is in use. The functions raise OSError."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

_INTERNAL = (".glusterfs", ".hamgr-")


@contextmanager
def opened(root: Path, path: Path) -> Iterator[int]:
    """Yield an O_PATH descriptor. The application owns the names, so no link is followed."""
    with ExitStack() as stack:
        descriptor = os.open(root, os.O_PATH)
        stack.callback(os.close, descriptor)
        for name in path.parts:
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=descriptor)
            stack.callback(os.close, descriptor)
        yield descriptor


def path_of(descriptor: int) -> Path:
    """Return a path to an open entry, which no rename can redirect."""
    return Path(f"/proc/self/fd/{descriptor}")


def entries(brick: Path, directory: Path) -> Iterator[Path]:
    """Yield the relative paths below a directory, without holding a list of them."""
    with (
        suppress(FileNotFoundError, NotADirectoryError),
        opened(brick, directory) as descriptor,
        os.scandir(path_of(descriptor)) as children,
    ):
        for entry in children:
            if directory.parts or not entry.name.startswith(_INTERNAL):
                yield directory / entry.name
                if entry.is_dir(follow_symlinks=False):
                    yield from entries(brick, directory / entry.name)
