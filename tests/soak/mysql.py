"""The `mysql` driver for the soak test: the shipped example on small data disks."""

from contextlib import AbstractContextManager

from tests.soak.database import Database, Options
from tests.support.databases.cluster import running_cluster


def running(options: Options) -> AbstractContextManager[Database]:
    """Return a cluster that has a primary and the writers' table. There is only one mode."""
    return running_cluster("mysql", interval_ms=options.interval_ms)
