"""Fixtures and hooks shared by the integration suites."""

from collections.abc import Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.lab.lab import Lab

if TYPE_CHECKING:
    from tests.integration.lab.harness import Harness
    from tests.support.server_units import ServerHost

pytest.register_assert_rewrite("tests.integration.lab.harness")

SUITE_TIMEOUTS_S = {
    "field": 280,
    "host": 1800,
    "monitoring": 600,
    "operations": 900,
    "security": 280,
}
"""The default timeout of a test in the suites that need time to start a lab on a busy machine."""


@pytest.fixture(scope="session", autouse=True)
def _base_directory(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Choose the parent of `tmp_path` before a module points `tempfile` to its own directory."""
    tmp_path_factory.getbasetemp()


@pytest.fixture
def harness(lab: Lab) -> "Iterator[Harness]":
    """The module's lab, ready for the next fault; everything is healed afterwards."""
    from tests.integration.lab.harness import healing_harness

    with healing_harness(lab) as found:
        yield found


@pytest.fixture(scope="module")
def server_units() -> "Iterator[ServerHost]":
    """A systemd for the servers of drivers that run without an agent."""
    from tests.support.server_units import ServerHost

    with ServerHost() as host:
        host.boot()
        yield host


@pytest.fixture
def server_host(server_units: "ServerHost") -> "Iterator[ServerHost]":
    """`server_units` with power cuts. Request it before the fixtures that create the data."""
    with server_units.on_disk():
        yield server_units


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give each test without a timeout of its own the timeout of its suite."""
    for suite, seconds in SUITE_TIMEOUTS_S.items():
        directory = Path(__file__).parent / suite
        for item in items:
            if directory in item.path.parents and not item.get_closest_marker("timeout"):
                item.add_marker(pytest.mark.timeout(seconds))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Report a skipped integration test as failed, so that a missing component is noticed.

    A failure in a shared lab gets the end of each agent's log, which is removed with the lab.
    """
    report = yield
    lab = getattr(item, "funcargs", {}).get("lab")
    if report.failed and isinstance(lab, Lab):
        report.sections += [
            (f"agent on {name}", node.tail("agent")) for name, node in lab.nodes.items()
        ]
    if report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"integration tests must not be skipped: {report.longrepr}"
    return report
