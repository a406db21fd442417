"""Lists the files in a WAL directory. All functions block, and raise OSError."""

import re
import sys
from contextlib import suppress
from pathlib import Path

from hamgr.databases.postgresql.programs import WAL_FILE, wal_file_offset

_ARCHIVABLE = re.compile(r"[0-9A-F]{8}\.history|[0-9A-F]{24}(\.partial|\.\w{8}\.backup)?")


def archivable(directory: Path) -> list[Path]:
    """Return the WAL, history and backup history files. A missing directory has none."""
    with suppress(FileNotFoundError):
        return [file for file in directory.iterdir() if _ARCHIVABLE.fullmatch(file.name)]
    return []


def is_written(file: Path) -> bool:
    """Return whether a WAL file is in use. A recycled file has another address in its header."""
    with open(file, "rb") as segment:
        address = int.from_bytes(segment.read(16)[8:], sys.byteorder)
    return address == wal_file_offset(file.name, file.stat().st_size) != 0


def written(directory: Path) -> list[str]:
    """Return the names of the WAL files that are in use, ordered by timeline and offset."""
    names = []
    for file in archivable(directory):
        with suppress(FileNotFoundError):
            if WAL_FILE.fullmatch(file.name) and is_written(file):
                names.append(file.name)
    return sorted(names)
