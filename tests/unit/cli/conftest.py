"""Fixtures for the command tests."""

import pytest

from hamgr.cli import screen
from tests.support.fake_agent import agent

__all__ = ["agent"]


@pytest.fixture
def interactive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make commands treat standard input as a terminal."""
    monkeypatch.setattr(screen, "is_interactive", lambda: True)
