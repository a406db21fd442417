"""Keeps a member's stored state in a file that can be updated on a full disk.

The file has two slots of fixed size, which are overwritten in turn. A write that a power failure
interrupts leaves the other slot intact.
"""

import fcntl
import os
import zlib
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, json

from hamgr.files import make_directory, write_file
from hamgr.model.types import NodeName
from hamgr.replication.model import Position, Stored

SLOT_BYTES = 16384
SECTOR_BYTES = 512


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


class StateFile:
    """An open, locked state file. It remains usable after the process has changed its user."""

    def __init__(self, path: Path) -> None:
        """Open or create the file, and read it into `stored`.

        Raises BlockingIOError if another process has it open, and OSError if it is unusable.
        """
        if not path.exists():
            make_directory(path.parent)
            write_file(path, _encode(0, Stored()) * 2)
        self._file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            slots = [_decode(os.pread(self._file, SLOT_BYTES, at)) for at in (0, SLOT_BYTES)]
            if not any(slots):
                raise OSError(f"{path} is damaged; remove it to let this node rejoin as a replica")
        except OSError:
            os.close(self._file)
            raise
        self._serial, self.stored = max(filter(None, slots), key=lambda slot: slot[0])

    def write(self, stored: Stored) -> None:
        """Make `stored` durable, unless it is unchanged. Raises OSError."""
        if stored != self.stored:
            serial = self._serial + 1
            os.pwrite(self._file, _encode(serial, stored), serial % 2 * SLOT_BYTES)
            os.fdatasync(self._file)
            self._serial, self.stored = serial, stored

    def close(self) -> None:
        """Close the file and release its lock."""
        os.close(self._file)


def _encode(serial: int, stored: Stored) -> bytes:
    body = json.encode((serial, stored))
    slot = b"%08x %s" % (zlib.crc32(body), body)
    if len(slot) >= SLOT_BYTES:
        raise OSError(f"the replication state has {len(slot)} bytes, more than fit into its file")
    return slot.ljust(SLOT_BYTES - 1) + b"\n"


def _decode(slot: bytes) -> tuple[int, Stored] | None:
    checksum, _, body = slot.rstrip().partition(b" ")
    if checksum != b"%08x" % zlib.crc32(body):
        return None
    return json.decode(body, type=tuple[int, Stored])
