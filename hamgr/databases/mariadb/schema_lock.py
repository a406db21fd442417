"""Keeps hamgr's own schema changes and its backups from running at the same time.

While mariadb-backup holds its lock, Galera refuses a schema change instead of delaying it. That
would fail an application's installation or migration.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def schema_lock(data_directory: Path) -> Iterator[None]:
    """Wait for the lock of this node's server, and hold it in the block. Raises OSError."""
    descriptor = os.open(data_directory, os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def with_schema_lock(data_directory: Path) -> tuple[str, ...]:
    """Return the prefix with which a command waits for that lock, and holds it until it exits."""
    return ("flock", "--no-fork", str(data_directory))
