"""Fixtures for the client tests."""

from tests.support.fake_agent import agent

__all__ = ["agent"]
