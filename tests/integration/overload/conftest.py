"""Adds the state of the cluster to the report of a failed test."""

from collections.abc import Generator
from contextlib import suppress

import pytest

from tests.integration.app.harness import App
from tests.lab.spec import LabError

pytest.register_assert_rewrite("tests.integration.overload.cluster")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    app = getattr(item, "funcargs", {}).get("formed")
    if report.failed and isinstance(app, App):
        for node in app.cluster.site.nodes:
            with suppress(LabError):  # The node may be off.
                status = node.attempt("timeout 20 hamgr status 2>&1").stdout
                report.sections.append((f"status on {node}", status))
            for selection in ("--identifier=hamgr", "--identifier=haproxy", "--unit=hamgr-app-*"):
                with suppress(LabError):  # No unit may match.
                    lines = node.journal("--lines=25", selection)
                    report.sections.append((f"journal of {node}, {selection}", lines))
    return report
