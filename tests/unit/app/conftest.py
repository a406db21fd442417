"""The application's procedures run against the same engines as the other operations."""

from tests.unit.admin.operations.conftest import start

__all__ = ["start"]
