"""Runs other programs, outside the agent's event loop."""
