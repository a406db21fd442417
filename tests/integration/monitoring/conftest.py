"""One lab with `hamgr web` on every node, shared by the tests of this suite."""

from collections.abc import Iterator

import pytest

pytest.register_assert_rewrite("tests.integration.monitoring.web_lab")

from tests.integration.monitoring.web_lab import WebLab, web_lab  # noqa: E402


@pytest.fixture(scope="module")
def shared_lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebLab]:
    with web_lab(tmp_path_factory.mktemp("web")) as started:
        yield started


@pytest.fixture
def web(shared_lab: WebLab) -> WebLab:
    """The module's lab, healed from the faults of earlier tests."""
    shared_lab.heal()
    return shared_lab
