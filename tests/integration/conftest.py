"""Fixtures and hooks shared by the integration suites."""

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from hamgr.lab.lab import Lab
    from tests.integration.lab.harness import Harness

pytest.register_assert_rewrite("tests.integration.lab.harness")


@pytest.fixture
def harness(lab: "Lab") -> "Iterator[Harness]":
    """The module's lab, ready for the next fault; everything is healed afterwards."""
    from tests.integration.lab.harness import healing_harness

    with healing_harness(lab) as found:
        yield found


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Report a skipped integration test as failed, so that a missing component is noticed."""
    report = yield
    if report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"integration tests must not be skipped: {report.longrepr}"
    return report
