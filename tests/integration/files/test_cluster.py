"""The files of the small application on installed nodes, after its adoption with backups.

The tests share one cluster, and each leaves it healthy. To keep it between runs:

    python -m tests.integration.app.harness SITE notes --no-install
    HAMGR_SITE=SITE pytest tests/integration/files/test_cluster.py
"""

from collections.abc import Iterator

import pytest

from tests.integration.app.harness import App
from tests.integration.files import adopted

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def adopted_app() -> Iterator[App]:
    with adopted.notes() as app:
        yield app


@pytest.fixture
def app(adopted_app: App) -> Iterator[App]:
    adopted_app.cluster.site.heal()
    adopted_app.cluster.wait_healthy()
    yield adopted_app
    print(adopted_app.cluster.journals())  # noqa: T201 - pytest shows this only for a failed test


def test_each_copy_has_the_adopted_files(app: App) -> None:
    for node in app.cluster.site.nodes:
        uploads = node.file(adopted.BRICK_UPLOADS)
        for name, content in adopted.OLD_FILES.items():
            assert (uploads / name).read_bytes() == content
