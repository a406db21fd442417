"""What happens to a host over the years: upgrades, full file systems and failing processes.

A test uses one of the fixtures `crm`, `postgresql` and `mariadb`. Each is a healthy, installed
cluster, and must become healthy again after the test.
"""

from collections.abc import Iterator

import pytest

from tests.integration.host.clusters import Clusters
from tests.integration.host.example_crm import ExampleCrm
from tests.integration.mariadb.cluster import Galera
from tests.integration.operations.cluster import OperatedCluster

_FIXTURES = ("postgresql", "crm", "mariadb")


@pytest.fixture(scope="session")
def clusters() -> Iterator[Clusters]:
    with Clusters() as shared:
        yield shared


@pytest.fixture
def postgresql(clusters: Clusters) -> Iterator[OperatedCluster]:
    """etc/examples/postgresql.toml. `write` starts a client."""
    with clusters.healthy(OperatedCluster) as cluster:
        yield cluster


@pytest.fixture
def crm(clusters: Clusters) -> Iterator[ExampleCrm]:
    """The example CRM with PostgreSQL, PgBouncer, HAProxy and backups. `judged` runs its users."""
    with clusters.healthy(ExampleCrm) as cluster:
        yield cluster


@pytest.fixture
def mariadb(clusters: Clusters) -> Iterator[Galera]:
    """etc/examples/mariadb.toml under writing clients, none of whose commits may be lost."""
    with clusters.healthy(Galera) as cluster:
        yield cluster
        if not clusters.is_interrupted:
            cluster.site.heal()
            cluster.assert_recovered()


def pytest_keyboard_interrupt() -> None:
    """Remove the cluster at once."""
    Clusters.is_interrupted = True


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the tests of each cluster together, so that it is formed once."""
    places = [index for index, item in enumerate(items) if item.path.parent.name == "host"]
    ordered = sorted(
        (items[index] for index in places),
        key=lambda item: [name not in getattr(item, "fixturenames", ()) for name in _FIXTURES],
    )
    for index, item in zip(places, ordered, strict=True):
        items[index] = item
