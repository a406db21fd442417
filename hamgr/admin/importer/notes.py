"""Locations in the input files, and what an import has to say about them."""

import stat
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from hamgr.model.errors import HamgrError

FILE_BYTES_MAX = 16 << 20


class Location(NamedTuple):
    """A line of an input file, counted from 1. Line 0 stands for the whole file."""

    file: str
    line: int = 0

    def __str__(self) -> str:
        return f"{self.file}:{self.line}" if self.line else self.file


class InputError(HamgrError):
    """An input file is unreadable or malformed, so that nothing can be imported."""

    def __init__(self, location: Location, text: str) -> None:
        super().__init__(printable(f"{location}: {text}"))
        self.location = location


class Kind(StrEnum):
    """What has become of a directive."""

    DROPPED = "dropped"
    """It had an effect, and the result has no equivalent."""
    CHANGED = "changed"
    """It was translated, but hamgr behaves differently."""
    UNNEEDED = "unneeded"
    """It was left out, because it has no purpose in hamgr."""
    SECRET = "secret"
    """Its value must be put into a file."""
    MISSING = "missing"
    """The result needs a value that the input does not have."""
    INVALID = "invalid"
    """`hamgr config check` rejects this line of the result."""
    WARNING = "warning"
    """`hamgr config check` warns about this line of the result."""
    FAILOVER = "failover"
    """How long a group of the result is down after a crash of its holder."""


class Note(NamedTuple):
    """A remark about one directive. It never contains the value of a secret."""

    location: Location
    kind: Kind
    subject: str
    text: str

    def __str__(self) -> str:
        return printable(f"{self.location}: {self.kind}: {self.subject}: {self.text}")


class Notes:
    """Collects notes. A file that several nodes share yields each note once."""

    def __init__(self) -> None:
        self._notes: dict[Note, None] = {}

    def add(self, location: Location, kind: Kind, subject: str, text: str) -> None:
        """Record a note."""
        self._notes[Note(location, kind, subject[:80], text)] = None

    def sorted(self) -> tuple[Note, ...]:
        """Return the notes by file and line."""
        return tuple(sorted(self._notes, key=lambda note: note.location))


def printable(text: str) -> str:
    """Replace control characters, with which input could forge lines or command a terminal."""
    return "".join(char if char.isprintable() else "?" for char in text)


def read_input(path: Path, origin: Location | None = None) -> bytes:
    """Return a file's content. Raises InputError, located at `origin` if another file names it.

    A file that the input names must be regular, because opening a FIFO can block forever.
    """
    location, name = (origin, f"{path} ") if origin else (Location(str(path)), "")
    try:
        if origin and not stat.S_ISREG(path.stat().st_mode):
            raise InputError(location, f"{name}is not a regular file; name another file")
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise InputError(location, f"{name}cannot be read: {error.strerror}") from None
    if len(data) > FILE_BYTES_MAX:
        raise InputError(location, f"{name}is larger than {FILE_BYTES_MAX >> 20} MiB")
    return data
