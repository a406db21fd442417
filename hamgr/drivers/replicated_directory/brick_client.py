"""The program that asks the bricks whether the local copy has missed a write (see `local_copy`).

Usage: python brick_client.py OWN_DIRECTORY OWN_VOLFILE OTHER_VOLFILE...

Each file connects to one brick, and has the name under which the others mark that brick. Status 0
means that the copy is current; otherwise the standard error says why it may not be. This is a
program of its own because calls of libgfapi cannot be interrupted, and its threads never end.
"""

import ctypes
import errno
import os
import queue
import stat
import struct
import sys
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from ctypes import c_int, c_int64, c_size_t, c_ssize_t, c_void_p
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Any, NamedTuple, Protocol

_CONNECT_S = 10.0
_LAST_CONNECT_S = 1.0
"""How long the third brick is awaited. The answer is safe without it."""
_PASSES_MAX = 64
_THREADS = 16
"""While a node is down, the index lists each changed file, and each costs two round trips."""
_ID_BYTES = 16
_MARK_BYTES = 12
_PAGE_BYTES = 4096
_READ_BYTES = 1 << 18
_STAT_BYTES_MAX = 512
_NAME_OFFSET = 19
"""The position of `d_name` in `struct dirent64`, on all architectures."""
DELETED = (errno.ENOENT, errno.ESTALE)


@contextmanager
def unless_deleted() -> Iterator[None]:
    """Ignore only the errors which mean that the file has just been deleted."""
    try:
        yield
    except OSError as error:
        if error.errno not in DELETED:
            raise


class Mark(NamedTuple):
    """The numbers of changes of a file that one copy has missed."""

    data: int = 0
    """For a directory, any other value than 0 makes GlusterFS compare all names."""
    metadata: int = 0
    entries: int = 0

    @classmethod
    def decode(cls, value: bytes) -> "Mark":
        """Return the mark in the value of an extended attribute."""
        return cls(*struct.unpack("!3I", value))


class BacklogEntry(NamedTuple):
    """A file or directory of which some copy has missed a change."""

    id: uuid.UUID
    is_directory: bool
    is_marked: bool
    """The copy in question is one of those."""


class MarkSource(Protocol):
    """A brick that answers. The methods raise OSError."""

    name: str

    def index(self) -> Iterator[uuid.UUID]:
        """Yield the files and directories of which some copy has missed a change."""

    def entry(self, copy: str, file: uuid.UUID) -> BacklogEntry | None:
        """Return a file with its mark for a copy, or None if it has been deleted."""

    def has(self, file: uuid.UUID) -> bool:
        """Return whether a file or directory exists on the brick, whatever its content."""


def currency_obstacle(own: MarkSource, others: Sequence[MarkSource]) -> str:
    """Return why `own` may lack a write that was acknowledged before the call, or ""."""
    if not others:
        return "no other copy answers"
    # A single other copy must itself be current: a new disk has lost its predecessor's marks.
    if len(others) == 1 and _has_marked(own, others[0]):
        return f"only {others[0].name} answers, which has missed writes"
    for other in others:
        if _has_marked(other, own):
            return f"{other.name} has writes that {own.name} has missed"
    return ""


def _has_marked(brick: MarkSource, copy: MarkSource) -> bool:
    """Read the index until a pass finds no directory that has to be read.

    Healing a directory moves its mark to the entries that the copy lacks. If that happens between
    the listing and the reading of the mark, a single pass sees no mark at all. An entry that the
    copy had before its mark was read can receive no such mark, so the later passes omit it. They
    are therefore short. In a long one, users would always create another directory.
    """
    settled: set[uuid.UUID] = set()

    def read(file: uuid.UUID) -> BacklogEntry | None:
        if copy.has(file):
            settled.add(file)
        return brick.entry(copy.name, file)

    for _ in range(_PASSES_MAX):
        has_read_directory = False
        unsettled = (file for file in brick.index() if file not in settled)
        for entry in _read_in_parallel(read, unsettled):
            if entry.is_marked:
                return True
            has_read_directory |= entry.is_directory
        if not has_read_directory:
            return False
    return True


def _read_in_parallel(
    read: Callable[[uuid.UUID], BacklogEntry | None], files: Iterator[uuid.UUID]
) -> Iterator[BacklogEntry]:
    with ThreadPoolExecutor(_THREADS) as pool:
        while batch := [*islice(files, _THREADS * 16)]:
            yield from filter(None, pool.map(read, batch))


def _file_ids(names: Iterable[str]) -> Iterator[uuid.UUID]:
    return (uuid.UUID(name) for name in names if not name.startswith((".", "xattrop-")))


class OwnMarks:
    """The marks of the local brick, read from `Volume.directory`."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self._directory = directory

    def index(self) -> Iterator[uuid.UUID]:
        """See `MarkSource`."""
        with os.scandir(self._directory / "indices/xattrop") as index:
            yield from _file_ids(each.name for each in index)

    def entry(self, copy: str, file: uuid.UUID) -> BacklogEntry | None:
        """See `MarkSource`."""
        with suppress(FileNotFoundError):
            return self._entry(copy, file)
        return None

    def has(self, file: uuid.UUID) -> bool:
        """See `MarkSource`."""
        return os.path.lexists(self._handle(file))

    def _handle(self, file: uuid.UUID) -> Path:
        return self._directory / f"brick/.glusterfs/{file.hex[:2]}/{file.hex[2:4]}/{file}"

    def _entry(self, copy: str, file: uuid.UUID) -> BacklogEntry:
        handle = self._handle(file)
        status = handle.lstat()
        # A directory's handle is a symbolic link. A user's own link has a second name.
        is_directory = stat.S_ISLNK(status.st_mode) and status.st_nlink == 1
        key = f"trusted.afr.{copy}"
        has_key = key in os.listxattr(handle, follow_symlinks=is_directory)
        is_marked = has_key and any(os.getxattr(handle, key, follow_symlinks=is_directory))
        return BacklogEntry(file, is_directory, is_marked)


class BrickClient:
    """A connection to one brick. The methods raise OSError."""

    def __init__(self, volfile: Path) -> None:
        self.name = volfile.name
        self._library = ctypes.CDLL("libgfapi.so.0", use_errno=True)
        self._volume = self._pointer("glfs_new", self.name.encode())
        self._number("glfs_set_volfile", self._volume, bytes(volfile))
        self._number("glfs_set_logging", self._volume, os.devnull.encode(), 0)
        self._index = ctypes.create_string_buffer(_ID_BYTES)

    def connect(self) -> None:
        """Wait for the brick, and learn the ID under which it shows its index as a directory."""
        self._number("glfs_init", self._volume)
        key = b"glusterfs.xattrop_index_gfid"
        size = c_size_t(_ID_BYTES)
        self._number("glfs_getxattr", self._volume, b"/", key, self._index, size, kind=c_ssize_t)

    def backlog(self, copy: str) -> Iterator[BacklogEntry]:
        """Yield the entries of the brick's index, with their marks for a copy."""
        return _read_in_parallel(partial(self.entry, copy), self.index())

    def index(self) -> Iterator[uuid.UUID]:
        """See `MarkSource`."""
        return _file_ids(name for name, _ in self._listing(self._index.raw, None))

    def entry(self, copy: str, file: uuid.UUID) -> BacklogEntry | None:
        """See `MarkSource`."""
        with unless_deleted(), self._opened(file.bytes) as handle:
            return BacklogEntry(file, self._is_directory(handle), any(self._mark(handle, copy)))
        return None

    def has(self, file: uuid.UUID) -> bool:
        """See `MarkSource`."""
        with unless_deleted(), self._opened(file.bytes):
            return True
        return False

    def mark(self, file: uuid.UUID, copy: str) -> Mark:
        """Return the mark of a file or directory for a copy."""
        with self._opened(file.bytes) as handle:
            return self._mark(handle, copy)

    def entries(self, directory: uuid.UUID) -> Iterator[tuple[str, int]]:
        """Yield the names in a directory, each with an inode number that is equal on all copies."""
        # Unless it is asked for each file's status, the brick returns the numbers of its own disk.
        return self._listing(directory.bytes, ctypes.create_string_buffer(_STAT_BYTES_MAX))

    def names(self, directory: uuid.UUID) -> Iterator[str]:
        """Yield the names in a directory. This is faster than `entries`."""
        return (name for name, _ in self._listing(directory.bytes, None))

    def content(self, file: uuid.UUID, expected_bytes: int) -> Iterator[bytes]:
        """Yield the whole content of a regular file. `expected_bytes` only sizes the blocks."""
        block_bytes = min(expected_bytes + _PAGE_BYTES, _READ_BYTES)
        block = ctypes.create_string_buffer(block_bytes)
        with self._opened(file.bytes) as handle:
            read = partial(self._number, "glfs_h_anonymous_read", self._volume, handle, block)
            for offset in count(0, block_bytes):
                size = read(c_size_t(block_bytes), c_int64(offset), kind=c_ssize_t)
                yield ctypes.string_at(block, size)
                if size < block_bytes:
                    return

    def _listing(self, directory: bytes, status: object) -> Iterator[tuple[str, int]]:
        with self._opened(directory) as handle:
            listing = self._pointer("glfs_h_opendir", self._volume, handle)
            entry = ctypes.create_string_buffer(_NAME_OFFSET + 512)
            found = c_void_p()
            try:
                while True:
                    self._number("glfs_readdirplus_r", listing, status, entry, ctypes.byref(found))
                    if not found.value:
                        break
                    name = os.fsdecode(ctypes.string_at(ctypes.addressof(entry) + _NAME_OFFSET))
                    if name not in (".", ".."):
                        yield name, ctypes.c_uint64.from_buffer(entry).value
            finally:
                self._number("glfs_closedir", listing)

    def _is_directory(self, handle: c_void_p) -> bool:
        """Try to open it, because the layout of `struct stat` depends on the architecture."""
        try:
            self._number("glfs_closedir", self._pointer("glfs_h_opendir", self._volume, handle))
        except NotADirectoryError:
            return False
        return True

    def _mark(self, handle: c_void_p, copy: str) -> Mark:
        mark = ctypes.create_string_buffer(_MARK_BYTES)
        key = f"trusted.afr.{copy}".encode()
        size = c_size_t(_MARK_BYTES)
        try:
            self._number("glfs_h_getxattrs", self._volume, handle, key, mark, size)
        except OSError as error:
            if error.errno != errno.ENODATA:
                raise
        return Mark.decode(mark.raw)

    @contextmanager
    def _opened(self, file: bytes) -> Iterator[c_void_p]:
        handle = self._pointer("glfs_h_create_from_handle", self._volume, file, _ID_BYTES, None)
        try:
            yield handle
        finally:
            self._number("glfs_h_close", handle)

    def _pointer(self, name: str, *arguments: object) -> c_void_p:
        function = getattr(self._library, name)
        function.restype = c_void_p
        if not (result := function(*arguments)):
            raise self._error()
        return c_void_p(result)

    def _number(self, name: str, *arguments: object, kind: Any = c_int) -> int:
        function = getattr(self._library, name)
        function.restype = kind
        if (result := int(function(*arguments))) < 0:
            raise self._error()
        return result

    def _error(self) -> OSError:
        return OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), self.name)


def connect_all(
    own: BrickClient, others: Sequence[BrickClient], last_s: float = _CONNECT_S
) -> list[BrickClient]:
    """Return the bricks that answer. Once two have, the last gets `last_s` seconds.

    They are connected in parallel, so that a node without power costs little time.
    """
    results = queue.Queue[BrickClient | None]()

    def connect(brick: BrickClient) -> None:
        try:
            brick.connect()
            results.put(brick)
        except OSError:
            results.put(None)

    for each in (own, *others):
        threading.Thread(target=connect, args=[each], daemon=True).start()
    found: list[BrickClient] = []
    with suppress(queue.Empty):
        for _ in (own, *others):
            suffices = own in found and len(found) > 1
            if brick := results.get(timeout=last_s if suffices else _CONNECT_S):
                found.append(brick)
    return found


def _ask(directory: str, *volfiles: str) -> str:
    try:
        own, *others = (BrickClient(Path(each)) for each in volfiles)
        answering = connect_all(own, others, _LAST_CONNECT_S)
        # Require the local brick to run: until it starts, the others may not have marked what it
        # has lost by a return to a snapshot (see `copies`).
        if own not in answering:
            return f"{own.name} does not run"
        marks = OwnMarks(own.name, Path(directory))
        return currency_obstacle(marks, [each for each in others if each in answering])
    except OSError as error:
        return f"the copies cannot be asked: {error}"


if __name__ == "__main__":
    obstacle = _ask(*sys.argv[1:])
    os.write(sys.stderr.fileno(), obstacle.encode())
    os._exit(1 if obstacle else 0)  # The library's threads could crash during an ordinary exit.
