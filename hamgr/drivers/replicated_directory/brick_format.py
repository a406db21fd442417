"""Reads and writes files in the format in which GlusterFS stores them in a brick.

Each file has an ID in the attribute `trusted.gfid`, which is equal on all copies, and a *handle* in
`.glusterfs/aa/bb/ID`. A directory's handle is a symbolic link to its parent's handle and its name.
Any other handle is a hard link. Source: xlators/storage/posix in GlusterFS 10.

All functions need root, and raise OSError.
"""

import errno
import itertools
import os
import re
import stat
import struct
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from msgspec import Struct

from hamgr import programs
from hamgr.drivers.replicated_directory.brick_walk import entries, path_of
from hamgr.drivers.replicated_directory.volume import SERVER
from hamgr.files import set_synchronous
from hamgr.programs import Unlimited
from hamgr.read_ahead import read_ahead, request_content

TESTED_VERSIONS = (10,)
"""The major versions of GlusterFS with which tests/integration/files/test_bulk.py has passed."""
ROOT_ID = uuid.UUID(int=1).bytes
ID_ATTRIBUTE = "trusted.gfid"
_HANDLES = ".glusterfs"
_TREE = "tree"
_TIMES_ATTRIBUTE = "trusted.glusterfs.mdata"
_TIMES = struct.Struct("!BQ6q")
"""Version, flags, and the seconds and nanoseconds of the last change, modification and access."""
MARK_PREFIX = "trusted.afr."
ATTRIBUTE_PREFIXES = (ID_ATTRIBUTE, MARK_PREFIX, "trusted.glusterfs.")
"""The names of all attributes that GlusterFS gives to a file begin like this."""
_BLOCK_BYTES = 1 << 20
_UNFLUSHED_BYTES_MAX = 128 << 20
"""A flush of gigabytes would stall the database's commits, on all hosts at once. Each agent could
also take its disk for hung, and suspend its brick."""
_ENTRY_BYTES = 4096
_HANDLES_PER_DIRECTORY = 1000


class BrickEntry(Struct, frozen=True, kw_only=True, array_like=True):
    """A file of any type. Its directory is the latest entry whose `depth` is one less."""

    depth: int
    name: bytes
    mode: int
    owner: tuple[int, int]
    modified: tuple[int, int]
    """Seconds and nanoseconds."""
    link: bytes = b""
    device: int = 0
    attributes: dict[str, bytes] = {}


TreeItem = BrickEntry | bytes
"""A tree is a sequence of entries. Each regular file is followed by the blocks of its content."""


def require_tested_version() -> None:
    """Raise unless this node's GlusterFS is known to use this format, which is private to it."""
    result = programs.attempt((SERVER, "--version"), limit_s=30)
    version = re.match(r"glusterfs (\d+)\.", result.stdout)
    if not version:
        raise OSError(f"`{SERVER} --version` has printed no version")
    if int(version[1]) not in TESTED_VERSIONS:
        raise OSError(f"bulk transfers have not been tested with GlusterFS {version[1]}")


def blocks(descriptor: int) -> Iterator[bytes]:
    """Yield the content of an open file."""
    return iter(partial(os.read, descriptor, _BLOCK_BYTES), b"")


@contextmanager
def pinned(path: str | Path, flags: int = os.O_DIRECTORY) -> Iterator[Path]:
    """Yield a path to a file that no rename can redirect. A final symbolic link is not followed."""
    descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW | flags)
    try:
        yield path_of(descriptor)
    finally:
        os.close(descriptor)


def with_new_ids(items: Iterable[TreeItem]) -> Iterator[TreeItem]:
    """Give the entries of an ordinary tree the attributes that GlusterFS would."""
    numbers = itertools.count()
    prefix = b""
    for item in items:
        if isinstance(item, BrickEntry):
            # Let many handles share a directory. Each change of a brick waits for the disk, and
            # `StagedTree.place` can then add them with one rename.
            if next(numbers) % _HANDLES_PER_DIRECTORY == 0:
                prefix = os.urandom(2)
            item.attributes[ID_ATTRIBUTE] = prefix + uuid.uuid4().bytes[2:]
            item.attributes[_TIMES_ATTRIBUTE] = _TIMES.pack(1, 0, *item.modified * 3)
        yield item


def read_brick(
    brick: Path, skipped: tuple[str, ...], *, has_contents: bool = True
) -> Iterator[TreeItem]:
    """Yield the tree of a brick that is in use, without its marks.

    An entry that is created, renamed or deleted meanwhile can be missing or appear twice. `skipped`
    has the prefixes of names to leave out of the top directory.
    """
    return _read_directory(brick, 0, (_HANDLES, *skipped), has_contents)


def _read_directory(
    directory: Path, depth: int, skipped: tuple[str, ...], has_contents: bool
) -> Iterator[TreeItem]:
    with os.scandir(directory) as found:
        children = read_ahead(found, lambda each: request_content(each.path))
        for child in children if has_contents else found:
            if not child.name.startswith(skipped):
                with suppress(FileNotFoundError), pinned(child.path, 0) as path:
                    yield from _read_entry(path, child.name, depth, has_contents)


def _read_entry(path: Path, name: str, depth: int, has_contents: bool) -> Iterator[TreeItem]:
    attributes = read_attributes(path)
    if ID_ATTRIBUTE not in attributes:  # The brick is just creating the file.
        return
    status = path.stat()
    yield describe(path, name, depth, status, attributes)
    if stat.S_ISDIR(status.st_mode):
        yield from _read_directory(path, depth + 1, (), has_contents)
    elif stat.S_ISREG(status.st_mode) and has_contents:
        yield from content(path)


def content(path: Path) -> Iterator[bytes]:
    """Yield the blocks of a regular file that is `pinned`."""
    descriptor = os.open(path, os.O_NOATIME)
    try:
        yield from blocks(descriptor)
    finally:
        os.close(descriptor)


def describe(
    path: Path, name: str, depth: int, status: os.stat_result, attributes: dict[str, bytes]
) -> BrickEntry:
    """Return the entry for a file that is `pinned`."""
    is_link = stat.S_ISLNK(status.st_mode)
    return BrickEntry(
        depth=depth,
        name=os.fsencode(name),
        mode=status.st_mode,
        owner=(status.st_uid, status.st_gid),
        modified=divmod(status.st_mtime_ns, 10**9),
        link=os.readlink(b"", dir_fd=int(path.name)) if is_link else b"",
        device=status.st_rdev,
        attributes=attributes,
    )


def read_attributes(path: Path) -> dict[str, bytes]:
    """Return the extended attributes of a file that is `pinned`, without its marks."""
    attributes = {}
    for name in os.listxattr(path):
        try:
            if not name.startswith(MARK_PREFIX):
                attributes[name] = os.getxattr(path, name)
        except OSError as error:
            if error.errno != errno.ENODATA:  # A rename removes an attribute.
                raise
    return attributes


def has_entries(brick: Path, count: int) -> bool:
    """Return whether a brick has at least `count` files and directories. It reads no more."""
    handles = (brick / _HANDLES).glob("??/??/*")
    return any(itertools.islice(handles, count, count + 1))


def sync_file_system(path: Path) -> None:
    """Flush a whole file system, which is far faster than flushing many files one by one."""
    result = programs.run(("sync", "--file-system", path), limit_s=Unlimited.GROWS_WITH_DATA)
    if not result.ok:
        raise OSError(result.reason)


class StagedTree:
    """A tree with its handles, in an empty directory beside the brick that only root can enter."""

    def __init__(
        self, directory: Path, parent_id: bytes, on_step: Callable[[], None] = lambda: None
    ) -> None:
        """`parent_id` is the ID of the brick's directory that is to get the entries of depth 0.

        `on_step` is called for each entry in the work that follows the last item.
        """
        self._on_step = on_step
        self._directory = directory
        self._tree = directory / _TREE
        self._handles = directory / "handles"
        self._parent_id = parent_id
        self._unfinished: list[tuple[bytes, BrickEntry]] = []
        """The latest entry and the directories above it, with their paths."""

    def write(self, items: Iterable[TreeItem]) -> None:
        """Write all files durably, with one flush for thousands of them."""
        set_synchronous(self._directory, is_set=False)
        self._tree.mkdir()
        self._handles.mkdir()
        is_created = False
        unflushed = 0
        for item in items:
            if isinstance(item, BrickEntry):
                self._finish(item.depth)
                has_parent = item.depth == len(self._unfinished)
                is_created = has_parent and self._create(item)
            elif is_created:
                _append(*self._unfinished[-1], item)
            unflushed += len(item) if isinstance(item, bytes) else _ENTRY_BYTES
            if unflushed >= _UNFLUSHED_BYTES_MAX:
                sync_file_system(self._directory)
                unflushed = 0
        self._finish(0)
        # Set the attribute last: with it, even the removal of an incomplete tree would be slow.
        _make_synchronous(self._tree, self._on_step)
        for directory in itertools.chain(self._handles.glob("*"), self._handles.glob("*/*")):
            set_synchronous(directory, is_set=True)
        sync_file_system(self._directory)

    def place(self, brick: Path, parent: Path) -> None:
        """Move the tree into a brick's empty directory `parent`, which no client may be using."""
        if os.listdir(parent) not in ([], [_HANDLES]):
            raise OSError(f"{brick} already has files in the place of the new ones")
        _merge(self._handles, brick / _HANDLES, self._on_step)
        _merge(self._tree, parent, self._on_step)
        sync_file_system(brick)

    def _create(self, entry: BrickEntry) -> bool:
        """Create an entry. Return False if its content is to be skipped."""
        if b"/" in entry.name:
            raise PermissionError("the received tree has a path in the place of a name")
        parent = bytes(self._tree)
        parent_id = self._parent_id
        if self._unfinished:
            parent, above = self._unfinished[-1]
            if not stat.S_ISDIR(above.mode):
                raise NotADirectoryError("the received tree is out of order")
            parent_id = above.attributes[ID_ATTRIBUTE]
        path = os.path.join(parent, entry.name)
        handle = os.path.join(bytes(self._handles), _handle(entry.attributes[ID_ATTRIBUTE]))
        # A rename during the reading can repeat a name or a directory. Keep the first, because a
        # brick can hold neither twice. The rename has left marks, so healing corrects the place.
        if os.path.lexists(path):
            return False
        if os.path.lexists(handle):
            if not stat.S_ISDIR(entry.mode):
                os.link(handle, path, follow_symlinks=False)
            return False
        os.makedirs(os.path.dirname(handle), 0o700, exist_ok=True)
        create_entry(path, entry)
        if stat.S_ISDIR(entry.mode):
            os.symlink(os.path.join(b"../..", _handle(parent_id), entry.name), handle)
        else:
            os.link(path, handle, follow_symlinks=False)
        self._unfinished.append((path, entry))
        return True

    def _finish(self, depth: int) -> None:
        """Set the metadata of the entries from `depth` on, whose content is complete."""
        while len(self._unfinished) > depth:
            set_metadata(*self._unfinished.pop())


def remove_placed_handles(directory: Path, brick: Path) -> None:
    """Undo an interrupted `StagedTree.place` for the entries that are still in `directory`."""
    tree = directory / _TREE
    for path in entries(tree, Path(), ()):
        # An entry lacks its ID if the staging was interrupted, and its handle if that is unplaced.
        with suppress(OSError):
            identity = os.getxattr(tree / path, ID_ATTRIBUTE, follow_symlinks=False)
            (brick / _HANDLES / handle_name(uuid.UUID(bytes=identity))).unlink()


def create_entry(path: bytes, entry: BrickEntry) -> None:
    """Create an empty file of the entry's type."""
    if stat.S_ISDIR(entry.mode):
        os.mkdir(path)
    elif stat.S_ISLNK(entry.mode):
        os.symlink(entry.link, path)
    else:
        os.mknod(path, entry.mode, entry.device)


def set_metadata(path: bytes, entry: BrickEntry) -> None:
    """Give a file of the entry's type its owner, mode, attributes and time."""
    os.lchown(path, *entry.owner)
    if not stat.S_ISLNK(entry.mode):
        os.chmod(path, stat.S_IMODE(entry.mode))
    for name, value in entry.attributes.items():
        os.setxattr(path, name, value, follow_symlinks=False)
    seconds, nanoseconds = entry.modified
    modified_ns = seconds * 10**9 + nanoseconds
    os.utime(path, ns=(modified_ns, modified_ns), follow_symlinks=False)


def handle_name(identity: uuid.UUID | str) -> str:
    """Return the path of a file's handle, relative to `.glusterfs`."""
    text = str(identity)
    return f"{text[:2]}/{text[2:4]}/{text}"


def _handle(identity: bytes) -> bytes:
    return handle_name(uuid.UUID(bytes=identity)).encode()


def _append(path: bytes, entry: BrickEntry, block: bytes) -> None:
    if not stat.S_ISREG(entry.mode):
        raise PermissionError("the received tree has content for an entry that is not a file")
    with open(path, "ab") as file:
        if block == bytes(len(block)):  # Keep a sparse file from filling the disk.
            file.truncate(file.tell() + len(block))
        else:
            file.write(block)


def _make_synchronous(directory: Path | str, on_step: Callable[[], None]) -> None:
    with os.scandir(directory) as children:
        for child in children:
            on_step()
            is_directory = child.is_dir(follow_symlinks=False)
            if is_directory:
                _make_synchronous(child.path, on_step)
            if is_directory or child.is_file(follow_symlinks=False):
                set_synchronous(child.path, is_set=True)


def _merge(source: Path, target: Path, on_step: Callable[[], None]) -> None:
    """Move the entries. Existing directories stay, because a running brick keeps them open."""
    with os.scandir(source) as children:
        for child in children:
            on_step()
            if os.path.lexists(target / child.name):
                _merge(Path(child), target / child.name, on_step)
            else:
                os.rename(child, target / child.name)
