"""Situations that users of other cluster managers reported, reproduced with real agents.

A module either defines a `lab` fixture with `support.field_lab` and uses the `harness` fixture, or
starts a lab in each test.
"""

from pathlib import Path

import pytest

pytest.register_assert_rewrite("tests.integration.field.support")
TIMEOUT_S = 280


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Allow each test of this suite the time to start a lab on a busy machine."""
    for item in items:
        if Path(__file__).parent in item.path.parents and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(TIMEOUT_S))
