"""Keeps restored or upgraded data on the primary alone (rule R14)."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest

from hamgr.model.database.summary import BLOCKED
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.writer import Writer
from tests.soak.database import Database

_STAGING = "$(echo /var/lib/postgresql/*/main).hamgr-new"


@contextmanager
def copies_failing(replicas: Sequence[Node]) -> Iterator[None]:
    """Occupy the staging directory with files that the database's user cannot remove."""
    for node in replicas:
        node.run(f"mkdir -p {_STAGING}/obstacle/obstacle")
    try:
        yield
    finally:
        for node in replicas:
            node.run(f"rm -rf {_STAGING}")


def awaits_copy(cluster: Database, node: Node) -> bool:
    member = cluster.member(node)
    return member.get("state") == "primary" and BLOCKED in member.get("details", {})


def assert_no_commit(writer: Writer) -> None:
    """Watch for longer than `replica_timeout`, and than the repository waits for a replica."""
    since = time.monotonic_ns()
    with pytest.raises(TimeoutError):
        wait_for(lambda: writer.has_written_since(since), "a commit", within_s=25)
