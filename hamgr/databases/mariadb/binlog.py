"""Reads a member's binary logs. The functions block, and raise OSError.

All members log the same transactions in the same order, but in different files and, after a state
transfer, with different GTIDs. A *marker* is a transaction with a random name, which identifies the
same point in the log of every member.

Sources: "Binlog Event Header", "GTID_EVENT" and "XID_EVENT" in the MariaDB documentation.
"""

import os
import re
import secrets
import shutil
import struct
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO, NamedTuple

from hamgr.databases.mariadb.options import BINARY_LOG

_MAGIC = b"\xfebin"
_HEADER = struct.Struct("<IB4xI6x")
"""The time, the type and the size of an event."""
_WHOLE_HEADER = struct.Struct("<IBIIIH")
"""The time, the type, the server's ID, the size, the next event's offset, and the flags."""
_CHECKSUM_BYTES = 4
_XID_BYTES = 8
_STOP = 3
_ROTATE = 4
_FORMAT = 15
_COMMIT = 16
_WRITE_ROWS = 23
_GTID = 162
_GTID_FLAGS_OFFSET = 12
_IS_DDL = 32
_MARKER = re.compile(rb"marker-[0-9a-f]{32}")
_MARKER_BYTES_MAX = 128


class LogPosition(NamedTuple):
    """The beginning of a transaction."""

    file: Path
    offset: int


def new_marker() -> str:
    """Return the name for a marker, which must insert a row with it."""
    return f"marker-{secrets.token_hex(16)}"


def files(directory: Path) -> list[Path]:
    """Return the logs in a directory, oldest first."""
    return sorted(directory.glob(f"{BINARY_LOG}.[0-9]*[0-9]"), key=_number)


def markers(directory: Path) -> Iterator[tuple[str, LogPosition]]:
    """Yield the markers after which the logs have every transaction, newest first."""
    following = None
    for file in reversed(files(directory)):
        try:
            status = file.stat()
            found, is_closed = _scan(file, status.st_size, status.st_mtime_ns)
        except FileNotFoundError:  # It has just been purged.
            return
        # Stop at a file that was not closed, or at a gap in the numbers: after a crash or a state
        # transfer, the log can lack or repeat a part of the data.
        if following and not (is_closed and _number(file) + 1 == _number(following)):
            return
        yield from ((name, LogPosition(file, offset)) for name, offset in reversed(found))
        following = file


def locate(directory: Path, marker: str) -> LogPosition | None:
    """Return the position of one of the `markers`."""
    return next((at for name, at in markers(directory) if name == marker), None)


def collect(first: Path, last: Path, target: Path) -> int:
    """Put a range of logs into a directory, where no purge removes them. Return their size."""
    for number in range(_number(first), _number(last) + 1):
        _link_or_copy(first.with_suffix(f".{number:06}"), target)
    return sum(each.stat().st_size for each in files(target))


def collect_remaining(first: Path, last: Path, target: Path) -> None:
    """Like `collect`, but omit the logs that have been purged."""
    for file in files(last.parent):
        if _number(first) <= _number(file) <= _number(last):
            with suppress(FileNotFoundError):
                _link_or_copy(file, target)


def position_of_data(reported: LogPosition, recovered: int) -> LogPosition | None:
    """Return where the logs continue a copy of the data, or None if they do not reach back to it.

    `recovered` is Galera's number of the copy's last transaction, and each commit in the log has
    its number as the XID. Schema changes have none, so `reported`, the position that the server
    gave for the copy, stands if it has the same commits before it.
    """
    omits_commit = False
    for path in reversed(files(reported.file.parent)):
        for end, number in reversed([*_commits(path)]):
            is_before = (_number(path), end) <= (_number(reported.file), reported.offset)
            if number <= recovered:
                return reported if is_before and not omits_commit else LogPosition(path, end)
            omits_commit |= is_before
    return None


def first_since(start: LogPosition, logs: Sequence[Path], at: int) -> LogPosition | None:
    """Return the first transaction from `start` on whose time is not before a Unix time.

    That time is the whole second in which one of its statements began on the writer. The earlier
    transactions in the log have thus begun before `at`, and no later one was acknowledged before.
    """
    for path in logs:
        with open(path, "rb") as file:
            first = start.offset if path == start.file else len(_MAGIC)
            for offset, time, kind, _ in _events(file, first):
                if kind == _GTID and time >= at:
                    return LogPosition(path, offset)
    return None


def has_schema_change(start: LogPosition) -> bool:
    """Return whether a schema change has been logged from a position on."""
    for path in files(start.file.parent):
        if _number(path) >= _number(start.file):
            with open(path, "rb") as file:
                first = start.offset if path == start.file else len(_MAGIC)
                for _, _, kind, _ in _events(file, first):
                    if kind == _GTID and _is_schema_change(file):
                        return True
    return False


def truncate(directory: Path, end: LogPosition) -> list[Path]:
    """Remove everything from a position on from restored logs, and return the remaining ones."""
    os.truncate(end.file, end.offset)
    for file in files(directory):
        if _number(file) > _number(end.file):
            file.unlink()
    return files(directory)


def close_if_complete(path: Path, recovered: int) -> None:
    """End the log of a crashed server as a shutdown does, if it agrees with the recovered data.

    `recovered` is Galera's number of the data's last transaction. Each commit in the log has that
    number as its XID. The next log continues a closed one, so the backups have no gap.
    """
    with open(path, "r+b") as file:
        if not (event := _last_event(file)):
            return
        time, kind, server, _, end, _ = _WHOLE_HEADER.unpack_from(event)
        if kind != _COMMIT or int.from_bytes(event[_HEADER.size :], "little") != recovered:
            return
        size = _HEADER.size + _CHECKSUM_BYTES
        stop = _WHOLE_HEADER.pack(time, _STOP, server, size, (end + size) % 2**32, 0)
        file.seek(0, os.SEEK_END)
        file.write(stop + _checksum(stop))
        file.flush()
        os.fsync(file.fileno())


def _link_or_copy(file: Path, directory: Path) -> None:
    try:
        (directory / file.name).hardlink_to(file)
    except OSError:  # The directory is on another file system.
        shutil.copyfile(file, directory / file.name)


def _is_schema_change(file: BinaryIO) -> bool:
    """Read the flags of the GTID event at whose body the file is."""
    file.seek(_GTID_FLAGS_OFFSET, os.SEEK_CUR)
    return bool(int.from_bytes(file.read(1)) & _IS_DDL)


def _commits(path: Path) -> Iterator[tuple[int, int]]:
    """Yield the end and the XID of each complete transaction that changes only rows."""
    is_schema_change = False
    with open(path, "rb") as file:
        for offset, _, kind, size in _events(file, len(_MAGIC)):
            if kind == _GTID:
                is_schema_change = _is_schema_change(file)
            elif kind == _COMMIT and not is_schema_change:
                xid = file.read(_XID_BYTES)
                if len(xid) == _XID_BYTES:
                    yield offset + size, int.from_bytes(xid, "little")


def _last_event(file: BinaryIO) -> bytes:
    """Return the last event without its checksum, or nothing if any part of the file is torn."""
    length = os.fstat(file.fileno()).st_size
    event = b""
    end = 0
    for offset, _, kind, size in _events(file, len(_MAGIC)):
        end = offset + size
        if end > length:
            return b""
        file.seek(offset)
        event = file.read(size - _CHECKSUM_BYTES)
        # The first event's checksum omits the flag that marks a log as being in use.
        if kind != _FORMAT and file.read(_CHECKSUM_BYTES) != _checksum(event):
            return b""
    return event if end == length else b""


def _checksum(event: bytes) -> bytes:
    return zlib.crc32(event).to_bytes(_CHECKSUM_BYTES, "little")


def _number(file: Path) -> int:
    return int(file.suffix[1:])


@lru_cache(maxsize=4096)
def _scan(path: Path, *_version: int) -> tuple[list[tuple[str, int]], bool]:
    """Return the markers of a file, and whether the server has closed it."""
    found = []
    begin = 0
    kind = 0
    with open(path, "rb") as file:
        for offset, _, kind, size in _events(file, len(_MAGIC)):
            if kind == _GTID:
                begin = offset
            elif kind == _WRITE_ROWS and size <= _MARKER_BYTES_MAX:
                names = _MARKER.findall(file.read(size - _HEADER.size))
                found += [(name.decode(), begin) for name in names]
    return found, kind in (_STOP, _ROTATE)


def _events(file: BinaryIO, offset: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield the offset and the header of each event. The file is then at the event's body."""
    file.seek(offset)
    while True:
        header = file.read(_HEADER.size)
        if len(header) != _HEADER.size:
            return
        time, kind, size = _HEADER.unpack(header)
        if size < _HEADER.size:  # A power failure has torn the end of the file.
            return
        yield offset, time, kind, size
        offset = file.seek(offset + size)
