"""The installed cluster that the modules of this suite share."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from tests.soak.run import Run


@pytest.fixture(scope="session")
def shared_run() -> "Iterator[Run]":
    """A cluster with poolers, under the writers of the soak test. Tests use `run` or `last_run`."""
    from tests.integration.postgresql.pooled import Pooled
    from tests.soak.run import started

    with started(Pooled) as run:
        yield run


@pytest.fixture
def run(shared_run: "Run") -> "Iterator[Run]":
    """The shared cluster. After the test, it must recover, with every commit on every member."""
    earlier = shared_run.findings()
    yield shared_run
    print(shared_run.database.journals())  # noqa: T201 - pytest shows this only for a failed test
    shared_run.database.site.heal()
    shared_run.check_all_members()
    assert shared_run.findings() == earlier, shared_run.cases()


@pytest.fixture
def last_run(shared_run: "Run") -> "Run":
    """The shared cluster, for the one test that damages it for good."""
    return shared_run


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the shared cluster's tests last, because it would take CPU time from later clusters."""

    def rank(item: pytest.Item) -> tuple[bool, bool]:
        fixtures = getattr(item, "fixturenames", ())
        return "shared_run" in fixtures, "last_run" in fixtures

    items.sort(key=rank)
