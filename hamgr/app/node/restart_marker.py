"""The file that marks a running unit whose settings have changed since its start."""

import os
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from hamgr.files import write_file


def update_marker(marker: Path, before: Mapping[str, str], after: Mapping[str, str]) -> None:
    """Create the marker, or remove it if the files are again those with which the unit started.

    `before` and `after` have the hash of each file, by path. Raises OSError.
    """
    # A stopped unit has no directory for the marker, and needs none.
    with suppress(FileNotFoundError):
        origin = _origin(marker, after)
        if os.path.lexists(origin):
            origin.unlink()
            marker.unlink()
        elif not os.path.lexists(marker):
            write_file(marker, b"", durable=False)
            if before != after:
                write_file(_origin(marker, before), b"", durable=False)


def _origin(marker: Path, hashes: Mapping[str, str]) -> Path:
    # The digest is in the name, so that root reads no file that the application could replace.
    digest = sha256(repr(sorted(hashes.items())).encode()).hexdigest()
    return marker.with_suffix(f".{digest[:16]}")
