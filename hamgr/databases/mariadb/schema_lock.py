"""Keeps hamgr's own schema changes and its backups from running at the same time.

While mariadb-backup holds its lock, Galera refuses a schema change instead of delaying it. That
would fail an application's installation or migration. Users can be waiting for that change, so a
backup watches `is_schema_lock_awaited`, and gives way.

`wsrep_mode = BF_ABORT_MARIABACKUP` is no alternative. With version 10.11.19, the schema change then
waits for the backup, whose next stage waits for the schema change.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from hamgr.databases.mariadb.directory import WORK

_LOCKED = "mysql"
"""A private subdirectory. Any local user could lock the data directory, and block the backups."""
_AWAITED = WORK
"""Another one, which is locked during the wait for the first. Each backup begins by creating it."""


@contextmanager
def schema_lock(data_directory: Path) -> Iterator[None]:
    """Wait for the lock of this node's server, and hold it in the block. Raises OSError."""
    with ExitStack() as held:
        with ExitStack() as waiting:
            with suppress(FileNotFoundError):
                waiting.enter_context(_flock(data_directory / _AWAITED, fcntl.LOCK_SH))
            held.enter_context(_flock(data_directory / _LOCKED, fcntl.LOCK_EX))
        yield


def is_schema_lock_awaited(data_directory: Path) -> bool:
    """Return whether a process waits in `schema_lock`. Raises OSError."""
    try:
        with _flock(data_directory / _AWAITED, fcntl.LOCK_EX | fcntl.LOCK_NB):
            return False
    except BlockingIOError:
        return True


def with_schema_lock(data_directory: Path) -> tuple[str, ...]:
    """Return the prefix with which a command waits for that lock, and holds it until it exits."""
    return ("flock", "--no-fork", str(data_directory / _LOCKED))


@contextmanager
def _flock(directory: Path, operation: int) -> Iterator[None]:
    descriptor = os.open(directory, os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, operation)
        yield
    finally:
        os.close(descriptor)
