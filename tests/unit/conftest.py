"""Speeds up the import of the unit tests, and keeps them from making this machine a node."""

import gc
from collections.abc import Iterator
from unittest import mock

import pytest

# Rare garbage collection saves a third of the time for importing the tests.
gc.set_threshold(200_000)


@pytest.fixture(autouse=True, scope="session")
def no_real_cluster() -> Iterator[None]:
    """Fail a test in which `app install` or `app adopt` would create a cluster on this machine."""
    refusal = AssertionError("this would write to /etc; pass --run-dir, or replace ensure_cluster")
    with mock.patch("hamgr.cli.first_node.Changes", side_effect=refusal):
        yield
