"""One lab with `hamgr web` on every node, shared by the tests of this suite."""

from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.register_assert_rewrite("tests.integration.monitoring.web_lab")

from tests.integration.monitoring.web_lab import WebLab, web_lab  # noqa: E402

TIMEOUT_S = 600


@pytest.fixture(scope="module")
def shared_lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebLab]:
    with web_lab(tmp_path_factory.mktemp("web")) as started:
        yield started


@pytest.fixture
def web(shared_lab: WebLab) -> WebLab:
    """The module's lab, healed from the faults of earlier tests."""
    shared_lab.heal()
    return shared_lab


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if Path(__file__).parent in item.path.parents and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(TIMEOUT_S))
