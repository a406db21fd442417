"""Keeps a member's stored state in a file that can be updated on a full disk.

The file has two slots of fixed size, which are overwritten in turn. A write that a power failure
interrupts leaves the other slot intact.
"""

import fcntl
import os
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

from msgspec import DecodeError, json

from hamgr.databases.promotion.model import Position, Stored
from hamgr.files import make_directory, write_file
from hamgr.model.types import NodeName

SLOT_BYTES = 16384
SECTOR_BYTES = 512
T = TypeVar("T")


class PositionFile:
    """An open file with the positions that the members' logs have reached (rule R10).

    Positions change all the time, and an outdated one is still true. They are therefore not in the
    state file, for whose writes the member must wait. Each has its own sector, so that an
    interrupted write cannot mix two values.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the file, and read its intact sectors into `reached`. Raises OSError."""
        if not path.exists():
            write_file(path, b" " * SLOT_BYTES)
        content = path.read_bytes()
        self.reached: dict[NodeName, Position] = {}
        for at in range(0, len(content), SECTOR_BYTES):
            sector = content[at : at + SECTOR_BYTES]
            with suppress(DecodeError, UnicodeDecodeError):
                self.reached |= json.decode(sector, type=dict[NodeName, Position])
        self._file = os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def write(self, reached: dict[NodeName, Position]) -> None:
        """Make `reached` durable by overwriting the file in place. Raises OSError."""
        sectors = (json.encode({node: at}).ljust(SECTOR_BYTES) for node, at in reached.items())
        os.pwrite(self._file, b"".join(sectors).ljust(os.fstat(self._file).st_size), 0)
        os.fdatasync(self._file)
        self.reached = reached

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)


class SlotFile(Generic[T]):
    """An open, locked state file. It remains usable after the process has changed its user."""

    def __init__(self, path: Path, initial: T, slot_bytes: int) -> None:
        """Open the file or create it with `initial`, and read it into `stored`.

        Raises BlockingIOError if another process has it open, and OSError if it is unusable.
        """
        if not path.exists():
            make_directory(path.parent)
            write_file(path, _encode(0, initial, slot_bytes) * 2)
        self._slot_bytes = slot_bytes
        self._file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            slots = [
                _decode(os.pread(self._file, slot_bytes, at), type(initial))
                for at in (0, slot_bytes)
            ]
            if not any(slots):
                raise OSError(f"{path} is damaged; remove it to let this node rejoin as a replica")
        except OSError:
            os.close(self._file)
            raise
        self._serial, self.stored = max(filter(None, slots), key=lambda slot: slot[0])

    def write(self, stored: T) -> None:
        """Make `stored` durable, unless it is unchanged. Raises OSError."""
        if stored != self.stored:
            serial = self._serial + 1
            size = self._slot_bytes
            os.pwrite(self._file, _encode(serial, stored, size), serial % 2 * size)
            os.fdatasync(self._file)
            self._serial = serial
            self.stored = stored

    def close(self) -> None:
        """Close the file and release its lock."""
        os.close(self._file)


class StateFile(SlotFile[Stored]):
    """The state file of the replication protocol."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, Stored(), SLOT_BYTES)


def _encode(serial: int, stored: object, size: int) -> bytes:
    body = json.encode((serial, stored))
    slot = b"%08x %s" % (zlib.crc32(body), body)
    if len(slot) >= size:
        raise OSError(f"the replication state has {len(slot)} bytes, more than fit into its file")
    return slot.ljust(size - 1) + b"\n"


def _decode(slot: bytes, kind: type[T]) -> tuple[int, T] | None:
    checksum, _, body = slot.rstrip().partition(b" ")
    if checksum != b"%08x" % zlib.crc32(body):
        return None
    return json.decode(body, type=tuple[int, kind])  # type: ignore[valid-type]
