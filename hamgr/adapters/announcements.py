"""Tells the local agent that `hamgr app configure` is at work.

That command is no operation, so the cluster has no record of it. It holds a lock on a file in
memory instead. The kernel releases the lock however the command ends, so that a command that was
killed suppresses no alert.
"""

import fcntl
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

from msgspec import DecodeError, json

from hamgr.model.types import GroupName
from hamgr.ports import AnnouncedWork

DIRECTORY = Path("/run/hamgr-announcements")


@contextmanager
def announced(app: str, within_s: float, stopped: tuple[GroupName, ...] = ()) -> Iterator[None]:
    """Announce work on an application for the block, but for at most `within_s`. Raises OSError."""
    announcement = AnnouncedWork(app=app, stopped=stopped)
    DIRECTORY.mkdir(0o700, exist_ok=True)
    with NamedTemporaryFile(dir=DIRECTORY, buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(json.encode((announcement, time.monotonic() + within_s)))
        yield


def current() -> Iterator[AnnouncedWork]:
    """Yield the announcements of the commands that still run, and are within their time."""
    for path in DIRECTORY.glob("*"):
        with suppress(OSError, DecodeError), path.open("rb") as file:
            announcement, until = json.decode(file.read(), type=tuple[AnnouncedWork, float])
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                if time.monotonic() < until:
                    yield announcement
