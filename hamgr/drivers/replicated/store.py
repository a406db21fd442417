"""Keeps a member's stored state in a file that can be updated on a full disk.

The file has two slots of fixed size, which are overwritten in turn. A write that a power failure
interrupts leaves the other slot intact.
"""

import fcntl
import os
import zlib
from pathlib import Path

from msgspec import DecodeError, json

from hamgr.files import make_directory, write_file
from hamgr.replication.model import NO_POSITION, Position, Stored

SLOT_BYTES = 16384
SECTOR_BYTES = 512


class PositionFile:
    """An open file with a position that the member's log has reached (rule R10).

    The position changes all the time, and an outdated one is still true. It is therefore not in
    the state file, for whose writes the member must wait.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the file, and read `position` unless it is damaged. Raises OSError."""
        if not path.exists():
            write_file(path, json.encode(NO_POSITION).ljust(SECTOR_BYTES))
        self._file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            self.position = json.decode(os.pread(self._file, SECTOR_BYTES, 0), type=Position)
        except DecodeError:
            self.position = NO_POSITION
        except OSError:
            os.close(self._file)
            raise

    def write(self, position: Position) -> None:
        """Make `position` durable by overwriting one sector. Raises OSError."""
        os.pwrite(self._file, json.encode(position).ljust(SECTOR_BYTES), 0)
        os.fdatasync(self._file)
        self.position = position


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
