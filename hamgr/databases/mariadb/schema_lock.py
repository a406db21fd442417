"""Keeps hamgr's own schema changes and its backups from running at the same time.

While mariadb-backup holds its lock, Galera refuses a schema change instead of delaying it. That
would fail an application's installation or migration.

`wsrep_mode = BF_ABORT_MARIABACKUP` is no alternative. With version 10.11.19, the schema change then
waits for the backup, whose next stage waits for the schema change.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_LOCKED = "mysql"
"""A private subdirectory. Any local user could lock the data directory, and block the backups."""


@contextmanager
def schema_lock(data_directory: Path) -> Iterator[None]:
    """Wait for the lock of this node's server, and hold it in the block. Raises OSError."""
    descriptor = os.open(data_directory / _LOCKED, os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def with_schema_lock(data_directory: Path) -> tuple[str, ...]:
    """Return the prefix with which a command waits for that lock, and holds it until it exits."""
    return ("flock", "--no-fork", str(data_directory / _LOCKED))
