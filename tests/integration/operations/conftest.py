"""An installed PostgreSQL cluster, and a client that writes while an operator works on it."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.operations.cluster import OperatedCluster
from tests.integration.postgresql.writer import Writer
from tests.soak.database import running


@pytest.fixture(scope="module")
def installed() -> Iterator[OperatedCluster]:
    """Three nodes with the group `crm`, its VIP, and the synchronously replicated service `db`."""
    with running(OperatedCluster) as cluster:
        cluster.wait_healthy()
        yield cluster


@pytest.fixture
def cluster(
    installed: OperatedCluster, request: pytest.FixtureRequest
) -> Iterator[OperatedCluster]:
    """The healthy cluster. It must become healthy again when the test's faults have ended."""
    try:
        with installed.single_holder():
            yield installed
            installed.site.heal()
            installed.wait_healthy()
    finally:
        print(installed.journals())  # noqa: T201 - pytest shows this only for a failed test
        if target := os.environ.get("HAMGR_TEST_LOGS"):
            installed.save_journals(Path(target, request.module.__name__))


@pytest.fixture
def writer(cluster: OperatedCluster) -> Iterator[Writer]:
    """A client that writes through the VIP. Afterwards, the primary must have all its commits."""
    client = cluster.write()
    try:
        cluster.wait_written(client)
        yield client
        cluster.site.heal()
        cluster.assert_nothing_lost(client)
    finally:
        client.stop()
