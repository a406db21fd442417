"""PostgreSQL for the soak test: the shipped example on small data disks."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.integration.postgresql.cluster import SMALL, example, prepared_cluster
from tests.soak.database import Database, Options

DISK_MB = 500
WAL_FILE_MB = 1
"""Each promotion copies a WAL file. Hundreds of copies of the default size would fill the disk."""


@contextmanager
def running(options: Options) -> Iterator[Database]:
    """Yield a cluster that has a primary and the writers' table."""
    with prepared_cluster(
        "soak",
        example(f'{SMALL}replication = "{options.mode}"\n'),
        disk_mb=DISK_MB,
        interval_ms=options.interval_ms,
        initdb=(f"--wal-segsize={WAL_FILE_MB}",),
    ) as cluster:
        cluster.start()
        cluster.create_schema()
        yield cluster
