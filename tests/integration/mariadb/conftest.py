"""The tests of a module share the cluster `installed`."""

from collections.abc import Iterator

import pytest

from tests.integration.mariadb.cluster import Galera
from tests.soak.database import running


@pytest.fixture(scope="module")
def installed() -> Iterator[Galera]:
    with running(Galera) as cluster:
        founder = cluster.members[0].journal("-t", "mariadbd")
        assert "view_id(NON_PRIM" not in founder, "the joining members have split the cluster"
        yield cluster


@pytest.fixture
def cluster(installed: Galera) -> Iterator[Galera]:
    try:
        with installed.recovering():
            yield installed
    finally:
        print(installed.journals())  # noqa: T201 - pytest shows this only for a failed test
