"""Keeps the state that `hamgr web` publishes, so that the other nodes can read it (rule 1.9)."""

import time

from msgspec.structs import replace

from hamgr.control import WebState
from hamgr.model.types import SECOND, Duration

FRESH_FOR: Duration = 8 * SECOND
"""A web process that publishes nothing for this long counts as stopped."""


class PublishedWebState:
    """The latest `WebState`. It never reaches the engine."""

    def __init__(self) -> None:
        self._state = WebState()
        self._fresh_until = 0

    def publish(self, state: WebState) -> None:
        """Replace the state."""
        self._state = state
        self._fresh_until = time.monotonic_ns() + FRESH_FOR

    def current(self) -> WebState:
        """Return the state. Only the record outlasts the web process, for its next run."""
        if time.monotonic_ns() < self._fresh_until:
            return replace(self._state, is_running=True)
        return replace(self._state, is_running=False, can_send=False, anomalies=(), entries=())
