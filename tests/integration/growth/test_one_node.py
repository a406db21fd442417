"""One command makes a fresh machine a complete installation, which needs no more care than it."""

from collections.abc import Iterator

import pytest

from tests.integration.app.harness import LOCAL_BACKUP, App, fresh_machines
from tests.integration.app.products import PRODUCTS

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module", params=["notes", "wordpress"])
def app(request: pytest.FixtureRequest) -> Iterator[App]:
    with fresh_machines(PRODUCTS[request.param]) as cluster:
        cluster.app.install(LOCAL_BACKUP)
        cluster.wait_healthy()
        yield cluster.app


@pytest.mark.parametrize(
    "app", [pytest.param("notes", marks=pytest.mark.affected), "wordpress"], indirect=True
)
def test_power_cut_loses_nothing_and_needs_no_command(app: App):
    with app.judged():
        app.cluster.site.power_off()
